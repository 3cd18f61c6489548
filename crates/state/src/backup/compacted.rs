//! Finds the records of a plan that were compacted at its point, so that a restore does not write them.
//!
//! A compaction comes long after the records that it removes, so the plan is read twice. The first pass
//! numbers the records. It needs a byte of memory for each, and some more for those that the store had.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};

use kvd_mvcc::RevKey;

/// The records that compactions have removed.
#[derive(Default)]
pub(super) struct CompactedRecords {
    is_removed: Vec<bool>,
    /// The number of the last record of each existing key, by a hash of 128 bits. A tree, because a hash
    /// table would grow by more at once than the memory limit allows.
    latest: BTreeMap<[u64; 2], usize>,
    hashers: [RandomState; 2],
    /// The numbers of replaced puts, each after the revision that has replaced it.
    replaced: VecDeque<(i64, usize)>,
    /// The numbers of tombstones, each after its revision.
    tombstones: VecDeque<(i64, usize)>,
}

impl CompactedRecords {
    /// Adds the next record, which changes `key`.
    pub(super) fn add(&mut self, place: RevKey, key: &[u8]) {
        let number = self.is_removed.len();
        let revision = place.revision().main;
        let hash = self.hashers.each_ref().map(|hasher| hasher.hash_one(key));
        let previous = if place.is_tombstone() {
            self.tombstones.push_back((revision, number));
            self.latest.remove(&hash)
        } else {
            self.latest.insert(hash, number)
        };
        self.replaced.extend(previous.map(|number| (revision, number)));
        self.is_removed.push(false);
    }

    /// Compacts at `revision`. As in the store, its own tombstones stay, because a watch can begin there.
    pub(super) fn compact(&mut self, revision: i64) {
        for (records, last) in
            [(&mut self.replaced, revision), (&mut self.tombstones, revision - 1)]
        {
            let count = records.partition_point(|(ended, _)| *ended <= last);
            for (_, number) in records.drain(..count) {
                self.is_removed[number] = true;
            }
        }
    }

    /// Also removes all records that later ones have replaced.
    pub(super) fn keep_latest(&mut self) {
        self.compact(i64::MAX);
    }

    /// Returns a flag for each record, in order, which is true if the record is removed.
    pub(super) fn finish(self) -> Vec<bool> {
        self.is_removed
    }
}

#[cfg(test)]
mod tests {
    use kvd_mvcc::Revision;

    use super::*;

    #[test]
    fn a_compaction_keeps_what_readers_and_watchers_of_its_revision_need() {
        // One record for each revision from 1 on. A capital letter deletes its key.
        let history = "aabBcCa";
        for (revision, expected) in [(1, "aabBcCa"), (4, "-a-BcCa"), (5, "-a--cCa"), (7, "------a")]
        {
            let mut records = CompactedRecords::default();
            for (main, key) in (1..).zip(history.bytes()) {
                let place = RevKey::new(Revision::new(main, 0), key.is_ascii_uppercase());
                records.add(place, &[key.to_ascii_lowercase()]);
            }
            records.compact(revision);
            let flags = history.chars().zip(records.finish());
            let kept = flags.map(|(key, is_removed)| if is_removed { '-' } else { key });
            assert_eq!(String::from_iter(kept), expected);
        }
    }
}
