//! The defaults and bounds of a prefix quota, and the formatting of its usage.

use crate::pb::kvdpb::{Quota, QuotaUsage};
use kvd_base::go;

/// Maximum length of a quota's prefix, and of the user or address of a rate limit.
pub const LIMIT_NAME_BYTES_MAX: usize = 1_024;
/// By default, a prefix quota limits its uncompacted revisions to this multiple of its byte limit.
const HISTORY_FACTOR: u64 = 4;
/// Lower bound of a prefix quota's default limit on its uncompacted revisions, in bytes.
const HISTORY_BYTES_MIN: u64 = 1_000_000;

impl Quota {
    /// Derives the history limit from the byte limit, unless it is set.
    pub fn fill_default_history(&mut self) {
        let default =
            self.bytes.map(|bytes| bytes.saturating_mul(HISTORY_FACTOR).max(HISTORY_BYTES_MIN));
        self.history_bytes = self.history_bytes.or(default);
    }
}

/// An amount that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// The size of the existing keys and their values.
    Bytes,
    /// The number of existing keys.
    Keys,
    /// The size of the revisions after the last compaction.
    History,
}

/// One limit of a quota, with its usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Level {
    /// What is limited.
    pub resource: Resource,
    /// The current usage, in bytes or keys.
    pub used: u64,
    /// The limit, in the same unit.
    pub limit: u64,
}

impl Level {
    /// Returns the usage in percent of the limit, rounded down. A limit of 0 is full.
    pub fn percent(&self) -> u64 {
        self.used.saturating_mul(100).checked_div(self.limit).unwrap_or(100)
    }

    /// Returns true if at least 90% of the limit is used. An unused limit of 0 forbids keys on purpose.
    pub fn is_nearly_full(&self) -> bool {
        self.used > 0 && self.percent() >= 90
    }
}

/// Writes `200 MB of 200 MB`, `7 of 10 keys` or `1.0 GB of 1.0 GB of history`.
impl std::fmt::Display for Level {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let used = go::size(self.used);
        let limit = go::size(self.limit);
        match self.resource {
            Resource::Bytes => write!(f, "{used} of {limit}"),
            Resource::Keys => write!(f, "{} of {} keys", self.used, self.limit),
            Resource::History => write!(f, "{used} of {limit} of history"),
        }
    }
}

impl QuotaUsage {
    /// Returns the prefix of the quota.
    pub fn prefix(&self) -> &[u8] {
        self.quota.as_ref().map_or(&[], |quota| &quota.prefix)
    }

    /// Returns true if the quota refuses nothing.
    pub fn is_warn_only(&self) -> bool {
        self.quota.as_ref().is_some_and(|quota| quota.warn_only)
    }

    /// Returns the limits that are set.
    pub fn levels(&self) -> Vec<Level> {
        self.quota
            .iter()
            .flat_map(|quota| {
                [
                    (Resource::Bytes, self.bytes, quota.bytes),
                    (Resource::Keys, self.keys, quota.keys),
                    (Resource::History, self.history_bytes, quota.history_bytes),
                ]
            })
            .filter_map(|(resource, used, limit)| {
                limit.map(|limit| Level { resource, used, limit })
            })
            .collect()
    }
}

/// The words by which [`is_oversized_write`] recognises an [`oversized_write`].
const OVERSIZED_WRITE: &str = "of history, but this write needs";

/// Explains the refusal of a write of `bytes` that exceeds the history `limit` of `prefix` all by itself, so
/// that no compaction can make room for it.
pub fn oversized_write(prefix: &[u8], limit: u64, bytes: u64) -> String {
    format!(
        "{} allows {} {OVERSIZED_WRITE} {}; write less, or ask an administrator to raise --history-bytes",
        quoted(prefix),
        go::size(limit),
        go::size(bytes)
    )
}

/// Returns true if the error `message` contains an [`oversized_write`], which includes its remedy.
pub fn is_oversized_write(message: &str) -> bool {
    message.contains(OVERSIZED_WRITE)
}

/// Quotes a prefix, and escapes everything except printable text.
pub fn quoted(prefix: &[u8]) -> String {
    match std::str::from_utf8(prefix) {
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("\"{}\"", prefix.escape_ascii()),
    }
}
