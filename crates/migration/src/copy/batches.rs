//! Records of the source cluster on their way to this one's log, in batches of whole revisions.

use std::collections::VecDeque;

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::{CopiedRecord, FollowCopy};
use kvd_mvcc::{RevKey, Revision};
use prost::Message;

/// Bytes after which a batch ends with its revision.
const BATCH_BYTES: usize = 1 << 20;

/// Records that wait for the log.
pub(crate) struct Batches {
    full: VecDeque<FollowCopy>,
    /// The last batch, which still grows.
    open: FollowCopy,
    open_bytes: usize,
    last: Revision,
}

impl Batches {
    /// Starts with the revision after `revision`.
    pub(crate) fn after(revision: i64) -> Batches {
        Batches {
            full: VecDeque::new(),
            open: FollowCopy { after: revision, ..FollowCopy::default() },
            open_bytes: 0,
            last: Revision::new(revision, 0),
        }
    }

    /// Starts with the revision after `revision` too, but everything up to `compacted` is one batch.
    pub(crate) fn with_gap(revision: i64, compacted: i64) -> Batches {
        let mut batches = Batches::after(revision);
        batches.open.compacted = compacted;
        batches
    }

    /// Returns the number of bytes in the open batch, if it is a gap.
    pub(crate) fn gap_bytes(&self) -> usize {
        match self.open.compacted {
            0 => 0,
            _ => self.open_bytes,
        }
    }

    /// Returns the revision of the last record.
    pub(crate) fn last(&self) -> Revision {
        self.last
    }

    /// Returns the number of full batches.
    pub(crate) fn full(&self) -> usize {
        self.full.len()
    }

    /// Adds a record, which must come after the last one.
    pub(crate) fn add(&mut self, key: RevKey, pair: Bytes) {
        let is_done = match self.open.compacted {
            0 => self.open_bytes >= BATCH_BYTES && key.revision().main != self.last.main,
            compacted => key.revision().main > compacted,
        };
        if is_done {
            self.close();
        }
        let record = CopiedRecord { key: Bytes::copy_from_slice(key.as_bytes()), pair };
        self.last = key.revision();
        self.open_bytes += record.encoded_len();
        self.open.records.push(record);
    }

    fn close(&mut self) {
        let next =
            FollowCopy { after: self.last.main.max(self.open.compacted), ..FollowCopy::default() };
        self.full.push_back(std::mem::replace(&mut self.open, next));
        self.open_bytes = 0;
    }

    /// Takes the first full batch, if there is one.
    pub(crate) fn take_full(&mut self) -> Option<FollowCopy> {
        self.full.pop_front()
    }

    /// Takes the next batch, full or not. Returns `None` if nothing waits. No more records of the last
    /// revision may come.
    pub(crate) fn take(&mut self) -> Option<FollowCopy> {
        let has_content = !self.open.records.is_empty() || self.open.compacted > 0;
        if self.full.is_empty() && has_content {
            self.close();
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
