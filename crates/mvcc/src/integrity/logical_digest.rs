//! The logical digest: equal on all members at the same log index, so that a wrong apply is found.
//!
//! | Part | Covers | Kept by |
//! |---|---|---|
//! | `keys` | each existing key with its revision, lease and size | the index, at each change |
//! | `tables` | members, alarms, leases, users, roles, quotas and rate limits | the ledger, at each change |
//! | `history` | all records above the compacted revision, with their values | the segments' slots |
//!
//! Each part is a sum of hashes over the state, so a start, a restore or a snapshot arrives at the same
//! number. The progress of a compaction and the times of revisions do not count. Members exchange these
//! numbers, so their definition must not change without another message.

use std::collections::VecDeque;

use parking_lot::Mutex;

use crate::backend::schema::Table;
use crate::error::Result;
use crate::index::key_index::KeyState;
use crate::parts::StoreParts;
use crate::revision::Revision;
use crate::store::Store;
use crate::write::Writer;

/// Number of log entries whose digest is remembered. A member asks for a recent one.
const MARKS_MAX: usize = 4096;

/// The digest of the replicated state after a log entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LogicalDigest {
    /// The current revision.
    pub revision: i64,
    /// The compacted revision, or -1.
    pub compacted: i64,
    /// The sum over the existing keys.
    pub keys: u64,
    /// The sum over the small tables.
    pub tables: u64,
    /// The sum over the records above the compacted revision.
    pub history: u64,
}

/// The last log indexes, each with its digest except for `history`.
#[derive(Debug, Default)]
pub(crate) struct Marks(Mutex<VecDeque<(u64, LogicalDigest)>>);

impl Marks {
    pub(crate) fn clear(&self) {
        self.0.lock().clear();
    }

    fn get(&self, index: u64) -> Option<LogicalDigest> {
        let marks = self.0.lock();
        let place = marks.binary_search_by_key(&index, |(index, _)| *index);
        place.ok().map(|place| marks[place].1)
    }
}

impl StoreParts {
    /// Remembers the current state as that after the log entry `index`.
    pub(crate) fn mark(&self, index: u64) {
        let digest = LogicalDigest {
            revision: self.index.current(),
            compacted: self.index.compacted(),
            keys: self.index.digest(),
            tables: self.ledger.digest(),
            history: 0,
        };
        let mut marks = self.marks.0.lock();
        if marks.len() == MARKS_MAX {
            marks.pop_front();
        }
        marks.push_back((index, digest));
    }
}

impl Writer {
    /// Notes that all changes of the log entry `index` are made, for [`Store::logical_digest`].
    pub fn end_entry(&mut self, index: u64) {
        self.parts().mark(index);
    }
}

impl Store {
    /// Returns the digest after the log entry `index`. Returns `None` unless that entry is one of the last
    /// that were applied, and no compaction has followed. Sums the checksums of recent records, so call it
    /// from a thread that may block.
    ///
    /// Errors: only faults of this member.
    pub fn logical_digest(&self, index: u64) -> Result<Option<LogicalDigest>> {
        let parts = self.parts();
        let Some(mark) = parts.marks.get(index) else {
            return Ok(None);
        };
        let from = Revision::new(mark.compacted + 1, 0);
        let history = parts.records.sum(from, Revision::new(mark.revision, i64::MAX));
        // Without this, a compaction or a snapshot may have changed the records during the sum.
        let is_current = parts.index.compacted_after_install() == mark.compacted
            && parts.marks.get(index).is_some();
        Ok(is_current.then_some(LogicalDigest { history, ..mark }))
    }
}

/// Returns the change of the sum `keys` if a key's state and lease go from `before` to `after`.
pub(crate) fn key_change(
    key: &[u8],
    before: Option<(KeyState, i64)>,
    after: Option<(KeyState, i64)>,
) -> u64 {
    let name = u64::from(crc32c::crc32c(key));
    let hash = |(state, lease): (KeyState, i64)| {
        let size = u64::from(state.length) << 32 | name;
        let numbers = [state.modified.main, state.modified.sub, lease];
        let numbers = numbers.into_iter().map(i64::cast_unsigned);
        numbers.fold(mix(size), |hash, number| mix(hash ^ number))
    };
    after.map_or(0, hash).wrapping_sub(before.map_or(0, hash))
}

/// Returns the part of a table's entry in the sum `tables`.
pub(crate) fn entry_hash(table: Table, key: &[u8], value: &[u8]) -> u64 {
    let value = match table {
        // These have the progress of compaction, times, and state that older releases store differently.
        Table::Meta | Table::Cluster => return 0,
        // Members that came from etcd differ in the remaining times of leases and the salts of passwords.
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
