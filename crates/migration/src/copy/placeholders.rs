//! Placeholders for the keys that a snapshot deletes in its compacted revision.
//!
//! A compaction keeps the tombstones of its own revision, but not the puts before them. The copy then lacks
//! their keys, so it cannot [fold](super::runs) them, and a large deletion would become one huge log entry.
//! So the keys are first put without values, spread over the compacted revisions. Clients cannot read the
//! copy yet, and its compaction removes the placeholders again.

use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_bbolt::Cursor;
use kvd_mvcc::{RangeOptions, RevKey, Store};
use kvd_state::error::Result;
use prost::Message;

use super::batches::{BATCH_BYTES, FOLD_BYTES};
use crate::histories::key_of;

/// Approximate number of bytes that a record takes in a batch, besides its key.
const RECORD_OVERHEAD: usize = 24;

pub(super) struct Placeholders<'a> {
    records: Cursor<'a>,
    store: &'a Store,
    compacted: i64,
    /// The revision for the next placeholders. There are no more once it reaches `compacted`.
    revision: i64,
    bytes_per_revision: usize,
}

impl<'a> Placeholders<'a> {
    /// Plans the placeholders for the revisions between the last one of `store` and `compacted`. `open`
    /// returns the snapshot's records. Returns `None` if the deletion is small, or if there is no such
    /// revision.
    pub(super) fn plan(
        open: impl Fn() -> Result<Cursor<'a>>,
        store: &'a Store,
        compacted: i64,
    ) -> Result<Option<Placeholders<'a>>> {
        let revision = store.current_revision() + 1;
        let Ok(revision_count @ 1..) = usize::try_from(compacted - revision) else {
            return Ok(None);
        };
        let mut records = open()?;
        let mut bytes = 0;
        while let Some(key) = next_deleted(&mut records, compacted)? {
            bytes += RECORD_OVERHEAD + key.len();
        }
        if bytes < FOLD_BYTES {
            return Ok(None);
        }
        let bytes_per_revision = bytes.div_ceil(revision_count).max(BATCH_BYTES);
        Ok(Some(Placeholders { records: open()?, store, compacted, revision, bytes_per_revision }))
    }

    /// Returns a revision below `end` and its encoded placeholders, or `None` if no more belong there.
    pub(super) fn next_before(&mut self, end: i64) -> Result<Option<(i64, Vec<Bytes>)>> {
        let revision = self.revision;
        if revision >= end.min(self.compacted) {
            return Ok(None);
        }
        self.revision += 1;
        let count_only = RangeOptions { count_only: true, ..RangeOptions::default() };
        let mut pairs = Vec::new();
        let mut bytes = 0;
        while bytes < self.bytes_per_revision {
            let Some(key) = next_deleted(&mut self.records, self.compacted)? else {
                self.revision = self.compacted;
                break;
            };
            // The key may exist already, in an older copy or as a placeholder from an interrupted attempt.
            if self.store.range(&key, b"", &count_only)?.count == 0 {
                bytes += RECORD_OVERHEAD + key.len();
                let pair = KeyValue {
                    key,
                    create_revision: revision,
                    mod_revision: revision,
                    version: 1,
                    ..KeyValue::default()
                };
                pairs.push(pair.encode_to_vec().into());
            }
        }
        Ok(Some((revision, pairs)))
    }
}

/// Returns the next key that `records` delete in `revision`.
fn next_deleted(records: &mut Cursor<'_>, revision: i64) -> Result<Option<Bytes>> {
    while let Some((position, pair)) = records.next_pair()? {
        let position = RevKey::decode(&position)?;
        if position.revision().main > revision {
            break;
        }
        if position.revision().main == revision && position.is_tombstone() {
            return key_of(&(position, pair)).map(Some);
        }
    }
    Ok(None)
}
