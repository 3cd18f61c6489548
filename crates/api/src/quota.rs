//! The defaults and bounds of a prefix quota, and the formatting of its usage.

use crate::pb::kvdpb::{Quota, QuotaUsage};
use kvd_base::go;

/// Maximum length of a quota's prefix, and of the user or address of a rate limit.
pub const LIMIT_TARGET_BYTES_MAX: usize = 1_024;
/// By default, the uncompacted revisions under a prefix may take up this many times the byte limit of its
/// quota.
const DEFAULT_HISTORY_QUOTA_FACTOR: u64 = 4;
/// The lowest default for a quota's limit on uncompacted revisions, in bytes.
const DEFAULT_HISTORY_QUOTA_BYTES_MIN: u64 = 1_000_000;

impl Quota {
    /// If the limit on uncompacted revisions (`history_bytes`) is not set, derives it from the byte limit.
    pub fn fill_default_history(&mut self) {
        let default = self.bytes.map(|bytes| {
            bytes.saturating_mul(DEFAULT_HISTORY_QUOTA_FACTOR).max(DEFAULT_HISTORY_QUOTA_BYTES_MIN)
        });
        self.history_bytes = self.history_bytes.or(default);
    }
}

/// An amount that a quota limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum QuotaResource {
    /// The size of the existing keys and their values.
    Bytes,
    /// The number of existing keys.
    Keys,
    /// The size of the revisions after the last compaction.
    History,
}

/// One limit of a quota, with its usage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitUsage {
    /// The resource that is limited.
    pub resource: QuotaResource,
    /// The current usage, in bytes or keys.
    pub used: u64,
    /// The limit, in the same unit.
    pub limit: u64,
}

impl LimitUsage {
    /// Returns the usage in percent of the limit, rounded down. Returns 100 if the limit is 0.
    pub fn percent(&self) -> u64 {
        self.used.saturating_mul(100).checked_div(self.limit).unwrap_or(100)
    }

    /// Returns true if at least 90% of the limit is used. Returns false if nothing is used, even with a limit
    /// of 0, which an operator sets on purpose to forbid keys.
    pub fn is_nearly_full(&self) -> bool {
        self.used > 0 && self.percent() >= 90
    }
}

/// Writes `200 MB of 200 MB`, `7 of 10 keys` or `1.0 GB of 1.0 GB of history`.
impl std::fmt::Display for LimitUsage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let used = go::size(self.used);
        let limit = go::size(self.limit);
        match self.resource {
            QuotaResource::Bytes => write!(f, "{used} of {limit}"),
            QuotaResource::Keys => write!(f, "{} of {} keys", self.used, self.limit),
            QuotaResource::History => write!(f, "{used} of {limit} of history"),
        }
    }
}

impl QuotaUsage {
    /// Returns the prefix of the quota.
    pub fn prefix(&self) -> &[u8] {
        self.quota.as_ref().map_or(&[], |quota| &quota.prefix)
    }

    /// Returns true if the quota only logs and counts the writes that exceed it.
    pub fn is_warn_only(&self) -> bool {
        self.quota.as_ref().is_some_and(|quota| quota.warn_only)
    }

    /// Returns each limit that the quota sets, with its current usage.
    pub fn levels(&self) -> Vec<LimitUsage> {
        self.quota
            .iter()
            .flat_map(|quota| {
                [
                    (QuotaResource::Bytes, self.bytes, quota.bytes),
                    (QuotaResource::Keys, self.keys, quota.keys),
                    (QuotaResource::History, self.history_bytes, quota.history_bytes),
                ]
            })
            .filter_map(|(resource, used, limit)| {
                limit.map(|limit| LimitUsage { resource, used, limit })
            })
            .collect()
    }
}

/// The phrase by which [`is_oversized_write`] recognises the error text from [`oversized_write_message`].
const OVERSIZED_WRITE_PHRASE: &str = "of history, but this write needs";

/// Returns the error text for a single write of `bytes` that is larger than `limit`, the quota on the
/// uncompacted revisions of `prefix`. No compaction can make room for such a write.
pub fn oversized_write_message(prefix: &[u8], limit: u64, bytes: u64) -> String {
    format!(
        "{} allows {} {OVERSIZED_WRITE_PHRASE} {}; write less, or ask an administrator to \
         raise --history-bytes",
        quote_prefix(prefix),
        go::size(limit),
        go::size(bytes)
    )
}

/// Returns true if the error `message` says that a single write is larger than a quota's whole limit on
/// uncompacted revisions. Such a message already tells the user what to do.
pub fn is_oversized_write(message: &str) -> bool {
    message.contains(OVERSIZED_WRITE_PHRASE)
}

/// Quotes a prefix, and escapes everything except printable text.
pub fn quote_prefix(prefix: &[u8]) -> String {
    match std::str::from_utf8(prefix) {
        Ok(text) => format!("{text:?}"),
        Err(_) => format!("\"{}\"", prefix.escape_ascii()),
    }
}
