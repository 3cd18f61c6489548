//! Compacts the index, and lists the records that this makes garbage.
//!
//! The [tree](super::key_tree) knows which nodes contain garbage, so the cost is proportional to the garbage
//! rather than to the number of keys. The records are found in key order, but must be removed in revision
//! order so that segments empty one after another. They are therefore sorted in runs, which are then merged.
//! A record takes about 3 bytes in a [`Run`], and has freed at least 16 in the index by then.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::collections::binary_heap::PeekMut;
use std::ops::Bound;

use parking_lot::RwLockWriteGuard;

use super::key_index::{KeyIndex, RecordId, Removed};
use super::key_tree::{CountLimits, Key};
use super::run::Run;
use super::{Index, SLICE};
use crate::revision::RevKey;

/// A compaction sorts the records that it will remove in batches of this size, and merges the batches.
const RUN_RECORDS: usize = 8 * SLICE;
/// Listing this many records holds the index lock for about as long as compacting one more key.
const RECORDS_PER_KEY: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Compacted {
    pub(crate) garbage: Garbage,
    /// True if any key exists at the compacted revision; see [`HashKv::has_keys`](crate::HashKv::has_keys).
    pub(crate) has_keys: bool,
    /// Number of keys that were deleted and put again within the compacted revision.
    pub(crate) replaced_keys: i64,
    /// True if the compaction would remove a value that is still visible. That can only be a bug.
    pub(crate) lacks_value: bool,
}

/// The records that a compaction removes. Iterates over them in revision order.
#[derive(Debug, Default)]
pub(crate) struct Garbage {
    /// Sorted batches of records, which the iterator merges. None is empty.
    runs: BinaryHeap<Reverse<Run>>,
}

impl Garbage {
    /// Moves all `records` into a new run.
    fn add_run(&mut self, records: &mut Vec<RecordId>) {
        if !records.is_empty() {
            records.sort_unstable();
            self.runs.push(Reverse(Run::new(records.drain(..).map(RecordId::to_pair))));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }
}

impl Iterator for Garbage {
    type Item = RevKey;

    fn next(&mut self) -> Option<RevKey> {
        let mut run = self.runs.peek_mut()?;
        let oldest = run.0.pop()?;
        if run.0.peek().is_none() {
            PeekMut::pop(run);
        }
        Some(RecordId::from_pair(oldest).key())
    }
}

impl Compacted {
    /// Compacts one key at revision `at`, and sets `lacks_value` if that would lose the value visible at
    /// `at`. Returns false if the key has no revisions left.
    fn compact_key(&mut self, entry: &mut KeyIndex, at: i64, removed: &mut Removed) -> bool {
        let visible = entry.get(at);
        self.replaced_keys += i64::from(visible.is_some() && entry.keep(at).is_none());
        let first = removed.records.len();
        let remains = entry.compact(at, removed);
        let value = visible.map(|it| it.modified);
        self.lacks_value |= entry.get(at).filter(|_| remains) != visible
            || (removed.records[first..].iter()).any(|record| Some(record.revision()) == value);
        remains
    }
}

impl Index {
    /// Removes the revisions that no read at `at` or later can see. `at` must already be the compacted
    /// revision. Periodically releases the lock and calls `stop`; if that returns true, returns `None`.
    pub(crate) fn compact(&self, at: i64, mut stop: impl FnMut() -> bool) -> Option<Compacted> {
        let mut compacted = Compacted::default();
        let mut removed = Removed::default();
        removed.records = self.state.write().take_orphans(at);
        let mut resume: Option<Key> = None;
        loop {
            if stop() {
                return None;
            }
            let mut state = self.state.write();
            resume = state.keys.compact(at, resume.as_deref(), SLICE / 4, |entry, keys_left| {
                let listed = removed.records.len();
                let remains = compacted.compact_key(entry, at, &mut removed);
                let work = (removed.records.len() - listed) / RECORDS_PER_KEY;
                *keys_left = keys_left.saturating_sub(work);
                remains
            });
            // Otherwise the next slice would take the lock before a waiting thread has woken up.
            RwLockWriteGuard::unlock_fair(state);
            while removed.records.len() >= RUN_RECORDS || removed.list_part() {
                if removed.records.len() >= RUN_RECORDS {
                    compacted.garbage.add_run(&mut removed.records);
                    if stop() {
                        return None;
                    }
                }
            }
            if resume.is_none() {
                break;
            }
        }
        compacted.garbage.add_run(&mut removed.records);
        compacted.has_keys = self.has_more_keys(compacted.replaced_keys, at);
        Some(compacted)
    }

    /// Returns true if more than `count` keys exist at revision `at`.
    fn has_more_keys(&self, mut count: i64, at: i64) -> bool {
        let mut resume: Option<Key> = None;
        loop {
            let start = resume.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
            let limits = CountLimits { counted: count + 1, visited: SLICE };
            let (counted, last) =
                (self.state.read().keys).count((start, Bound::Unbounded), at, limits);
            count -= counted;
            if count < 0 || last.is_none() {
                return count < 0;
            }
            resume = last;
        }
    }
}
