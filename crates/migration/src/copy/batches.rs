//! Groups the source cluster's records into batches of whole revisions. Each batch becomes one log entry.

use std::collections::VecDeque;

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::FollowCopy;
use kvd_mvcc::{RevKey, Revision, Store, copied_record};
use kvd_state::apply;
use kvd_state::error::Result;
use prost::Message;

use super::runs::{self, DeletionEncoder};

/// Once a batch reaches this size, it is closed at the end of the current revision.
pub(super) const BATCH_BYTES: usize = 1 << 20;
/// The deletions in the open batch are [run-length encoded](runs) each time the batch has grown by this many
/// bytes. Ordinary batches are closed before they get this large.
pub(super) const ENCODING_THRESHOLD_BYTES: usize = 2 * BATCH_BYTES;
/// The size limit, before run-length encoding, of the single batch that catches up on revisions which the
/// source has compacted. Reads and writes wait while that batch is applied.
const GAP_BYTES_MAX: usize = 64 << 20;
/// How many copies of a log entry the leader of a three-member cluster holds in memory at once.
const ENTRY_COPIES_IN_MEMORY: usize = 6;
/// Approximate memory that a decoded record takes besides its bytes.
const RECORD_OVERHEAD_BYTES: usize = 200;

/// The records that are waiting to be proposed.
pub(crate) struct Batches {
    full_batches: VecDeque<FollowCopy>,
    /// The batch to which new records are being added.
    open_batch: FollowCopy,
    /// The size of the records in `open_batch`, before their tombstones are run-length encoded.
    open_batch_bytes: usize,
    /// The value of `open_batch_bytes` when the batch's tombstones were last run-length encoded.
    bytes_at_last_encoding: usize,
    /// The number of bytes that run-length encoding has saved in `open_batch`.
    saved_bytes: usize,
    deletion_encoder: DeletionEncoder,
    last: Revision,
}

impl Batches {
    /// Creates an empty queue of batches, for the records after `revision`.
    pub(crate) fn after(revision: i64) -> Batches {
        Batches {
            full_batches: VecDeque::new(),
            open_batch: FollowCopy { after: revision, ..FollowCopy::default() },
            open_batch_bytes: 0,
            bytes_at_last_encoding: 0,
            saved_bytes: 0,
            deletion_encoder: DeletionEncoder::default(),
            last: Revision::new(revision, 0),
        }
    }

    /// Like [`Batches::after`], but puts all revisions up to `compacted` into a single batch.
    pub(crate) fn with_gap(revision: i64, compacted: i64) -> Batches {
        let mut batches = Batches::after(revision);
        batches.open_batch.compacted = compacted;
        batches
    }

    /// Returns true if the open batch spans revisions that the source has compacted (a *gap*), and would take
    /// too long to apply or need more than `memory_bytes_max` bytes of memory.
    pub(crate) fn is_gap_too_large(&self, memory_bytes_max: usize) -> bool {
        let memory_bytes = ENTRY_COPIES_IN_MEMORY * (self.open_batch_bytes - self.saved_bytes)
            + RECORD_OVERHEAD_BYTES * self.open_batch.records.len();
        self.open_batch.compacted > 0
            && (self.open_batch_bytes > GAP_BYTES_MAX || memory_bytes > memory_bytes_max)
    }

    /// Returns the revision of the last record.
    pub(crate) fn last(&self) -> Revision {
        self.last
    }

    pub(crate) fn full_batch_count(&self) -> usize {
        self.full_batches.len()
    }

    /// Adds a record, which must come after the last one.
    pub(crate) fn add(&mut self, key: RevKey, pair: Bytes) {
        let starts_new_batch = match self.open_batch.compacted {
            0 => self.open_batch_bytes >= BATCH_BYTES && key.revision().main != self.last.main,
            compacted => key.revision().main > compacted,
        };
        if starts_new_batch {
            self.close_open_batch();
        }
        let record = copied_record(key, pair);
        self.last = key.revision();
        self.open_batch_bytes += record.encoded_len();
        self.open_batch.records.push(record);
    }

    /// Returns true if the open batch has grown so much that its tombstones should be run-length encoded
    /// before more records are added.
    pub(crate) fn needs_encoding(&self, store: &Store) -> bool {
        self.open_batch_bytes - self.bytes_at_last_encoding >= ENCODING_THRESHOLD_BYTES
            && apply::protocol_level(store) >= runs::RUN_LENGTH_PROTOCOL_LEVEL
    }

    /// Run-length encodes the tombstones in the open batch. Fails unless `store` has applied all earlier
    /// batches.
    pub(crate) fn encode_deletions(&mut self, store: &Store) -> Result<()> {
        self.bytes_at_last_encoding = self.open_batch_bytes;
        self.saved_bytes += self.deletion_encoder.encode(&mut self.open_batch, store)?;
        Ok(())
    }

    fn close_open_batch(&mut self) {
        let next_batch = FollowCopy {
            after: self.last.main.max(self.open_batch.compacted),
            ..FollowCopy::default()
        };
        self.full_batches.push_back(std::mem::replace(&mut self.open_batch, next_batch));
        self.open_batch_bytes = 0;
        self.bytes_at_last_encoding = 0;
        self.saved_bytes = 0;
        self.deletion_encoder = DeletionEncoder::default();
    }

    /// Takes the first full batch, if there is one.
    pub(crate) fn take_full(&mut self) -> Option<FollowCopy> {
        self.full_batches.pop_front()
    }

    /// Takes the next batch, full or not, or returns `None` if there are no records. The caller must have
    /// added all records of the last revision.
    pub(crate) fn take(&mut self) -> Option<FollowCopy> {
        let has_content = !self.open_batch.records.is_empty() || self.open_batch.compacted > 0;
        if self.full_batches.is_empty() && has_content {
            self.close_open_batch();
        }
        self.take_full()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn portions_end_with_a_revision_and_name_the_one_before() {
        let mut batches = Batches::after(7);
        let pair = Bytes::from(vec![0; BATCH_BYTES / 2]);
        for (main, sub) in [(8, 0), (9, 0), (9, 1), (9, 2), (10, 0)] {
            batches.add(Revision::new(main, sub).key(), pair.clone());
        }
        let taken: Vec<_> = std::iter::from_fn(|| batches.take())
            .map(|batch| (batch.after, batch.records.len()))
            .collect();
        assert_eq!(taken, [(7, 4), (9, 1)]);
        batches.add(Revision::new(11, 0).key(), pair.clone());
        assert_eq!(batches.take_full(), None);
        assert_eq!(batches.take().map(|batch| batch.after), Some(10));
    }

    #[test]
    fn a_gap_is_one_portion_also_without_records() {
        let pair = Bytes::from(vec![0; BATCH_BYTES]);
        let mut batches = Batches::with_gap(7, 20);
        for main in [12, 15, 21] {
            batches.add(Revision::new(main, 0).key(), pair.clone());
        }
        let taken: Vec<_> = std::iter::from_fn(|| batches.take())
            .map(|batch| (batch.after, batch.compacted, batch.records.len()))
            .collect();
        assert_eq!(taken, [(7, 20, 2), (20, 0, 1)]);
        let empty = Batches::with_gap(7, 20).take().expect("a gap");
        assert_eq!((empty.after, empty.compacted), (7, 20));
    }
}
