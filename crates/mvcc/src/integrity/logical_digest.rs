//! The logical digest, which is equal on all members at the same log index unless one has applied an entry
//! wrongly. Each member remembers its digests for the most recent entries, so members can compare their data
//! without writing to the log.
//!
//! | Part | Covers | Kept by |
//! |---|---|---|
//! | `keys` | each existing key with its revision, lease and size | the index, at each change |
//! | `tables` | members, alarms, leases, users, roles, quotas and rate limits | the ledger, at each change |
//! | `history` | all records above the compacted revision, with their values | the segments' slots |
//!
//! Each part is a sum of hashes over the state, so a restart, a restore or a snapshot yields the same number.
//! Compaction progress and revision times are excluded. Members exchange these numbers, so changing their
//! definition requires a new peer message.

use std::collections::VecDeque;

use parking_lot::Mutex;

use crate::backend::schema::Table;
use crate::error::Result;
use crate::index::key_index::KeyState;
use crate::parts::StoreParts;
use crate::revision::Revision;
use crate::store::Store;
use crate::write::Writer;

/// Number of recent Raft log entries for which state hashes are kept, so that members can compare them.
const DIGESTS_MAX: usize = 4096;

/// Hashes of the replicated state after a Raft log entry. Members compare them to detect inconsistent data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogicalDigest {
    pub revision: i64,
    /// The compacted revision, or -1.
    pub compacted: i64,
    /// The sum of the hashes of all existing keys.
    pub keys: u64,
    /// The sum of the hashes of the entries in the metadata tables, such as leases and users.
    pub tables: u64,
    /// The sum of the CRCs of the records above the compacted revision.
    pub history: u64,
}

/// The hashes of the replicated state after recent Raft log entries, by log index. `LogicalDigest::history`,
/// the checksum of the uncompacted revisions, is left unset here and computed on request.
#[derive(Debug, Default)]
pub(crate) struct RecentDigests(Mutex<VecDeque<(u64, LogicalDigest)>>);

impl RecentDigests {
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    fn get(&self, index: u64) -> Option<LogicalDigest> {
        let digests = self.0.lock();
        let position = digests.binary_search_by_key(&index, |(index, _)| *index).ok()?;
        Some(digests[position].1)
    }
}

impl StoreParts {
    /// Saves the hashes of the current state under the Raft log `index`, for later comparison with peers.
    pub(crate) fn remember_digest(&self, index: u64) {
        let digest = LogicalDigest {
            revision: self.index.current(),
            compacted: self.index.compacted(),
            keys: self.index.digest(),
            tables: self.ledger.digest(),
            history: 0,
        };
        let mut digests = self.recent_digests.0.lock();
        if digests.len() == DIGESTS_MAX {
            digests.pop_front();
        }
        digests.push_back((index, digest));
    }
}

impl Writer {
    /// Marks Raft log entry `index` as applied, and saves the state's hashes for [`Store::logical_digest`].
    pub fn end_entry(&mut self, index: u64) {
        self.parts().remember_digest(index);
    }
}

impl Store {
    /// Returns the hashes of the state after Raft log entry `index`, or `None` if the entry is too old or a
    /// compaction has followed it. This can be slow, so call it from a thread that may block.
    pub fn logical_digest(&self, index: u64) -> Result<Option<LogicalDigest>> {
        let parts = self.parts();
        let Some(mark) = parts.recent_digests.get(index) else {
            return Ok(None);
        };
        let from = Revision::new(mark.compacted + 1, 0);
        let history = parts.records.sum(from, Revision::new(mark.revision, i64::MAX));
        // Discard the sum if a compaction or a snapshot changed the records while it was computed.
        let is_current = parts.index.compacted_after_install() == mark.compacted
            && parts.recent_digests.get(index).is_some();
        Ok(is_current.then_some(LogicalDigest { history, ..mark }))
    }
}

/// Returns the amount to add to [`LogicalDigest::keys`] when a key changes from `before` to `after`.
pub(crate) fn key_change(
    key: &[u8],
    before: Option<(KeyState, i64)>,
    after: Option<(KeyState, i64)>,
) -> u64 {
    let name = u64::from(crc32c::crc32c(key));
    let hash = |(state, lease): (KeyState, i64)| {
        let size = u64::from(state.length) << 32 | name;
        [state.modified.main, state.modified.sub, lease]
            .into_iter()
            .map(i64::cast_unsigned)
            .fold(mix(size), |hash, number| mix(hash ^ number))
    };
    after.map_or(0, hash).wrapping_sub(before.map_or(0, hash))
}

/// Returns what a table entry contributes to [`LogicalDigest::tables`].
pub(crate) fn entry_hash(table: Table, key: &[u8], value: &[u8]) -> u64 {
    let value = match table {
        // These tables are not hashed, because healthy members may differ in them: they contain compaction
        // progress, revision timestamps, and state that older releases store differently.
        Table::Meta | Table::Cluster => return 0,
        Table::Tokens => return 0,
        // Hash only the keys: members migrated from etcd differ in remaining lease TTLs and password salts.
        Table::Lease | Table::AuthUsers | Table::Members => &[],
        Table::Alarm | Table::MembersRemoved | Table::Auth | Table::AuthRoles => value,
        Table::Quotas | Table::RateLimits => value,
    };
    let crcs = u64::from(crc32c::crc32c(key)) << 32 | u64::from(crc32c::crc32c(value));
    mix(mix(crcs) ^ table as u64)
}

/// Spreads each bit of a number over all bits, so that differences do not cancel in a sum.
fn mix(number: u64) -> u64 {
    // 2^64 divided by the golden ratio.
    let product = u128::from(number) * 0x9e37_79b9_7f4a_7c15;
    (product >> 64) as u64 ^ product as u64
}
