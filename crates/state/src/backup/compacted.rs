//! Finds the backup records that were already compacted at the restore point, so that a restore skips them.
//!
//! A compaction appears in the backup long after the records that it removes, so the backup is read twice.
//! The first pass numbers the records. It needs one byte of memory per record, and somewhat more for each
//! record that has not been compacted yet.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{BuildHasher, RandomState};

use kvd_mvcc::RevKey;

/// Replays a backup's records and compactions, to work out which records a restore can skip.
#[derive(Default)]
pub(super) struct CompactedRecords {
    is_removed: Vec<bool>,
    /// Maps a 128-bit hash of each live key to the index of its latest record in `is_removed`. This is a
    /// B-tree because resizing a hash table could allocate more at once than the memory limit allows.
    latest: BTreeMap<[u64; 2], usize>,
    hashers: [RandomState; 2],
    /// Puts that were later overwritten or deleted. Each item holds the revision that replaced the put, and
    /// the put's sequence number among the backup's records.
    replaced: VecDeque<(i64, usize)>,
    /// The revision of each deletion, and its sequence number among the backup's records.
    tombstones: VecDeque<(i64, usize)>,
}

impl CompactedRecords {
    /// Registers the backup's next put or deletion. `record` is its revision, and `key` is the key it
    /// changed.
    pub(super) fn add(&mut self, record: RevKey, key: &[u8]) {
        let number = self.is_removed.len();
        let revision = record.revision().main;
        let hash = self.hashers.each_ref().map(|hasher| hasher.hash_one(key));
        let previous = if record.is_tombstone() {
            self.tombstones.push_back((revision, number));
            self.latest.remove(&hash)
        } else {
            self.latest.insert(hash, number)
        };
        self.replaced.extend(previous.map(|number| (revision, number)));
        self.is_removed.push(false);
    }

    /// Marks the records that a compaction at `revision` removes. As in the store, tombstones at exactly that
    /// revision stay, because a watch can start there.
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

    /// Returns one flag per put or deletion, in the order in which they were added. True means that
    /// compaction has removed the record, so that a restore can skip it.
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
