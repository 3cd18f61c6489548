//! Placeholders for the keys that a snapshot deletes in its compacted revision.
//!
//! A compaction keeps the tombstones of the compacted revision, but removes the puts of those keys.
//! [Run-length encoding](super::runs) works only for keys that the copy contains, so a large deletion would
//! become one huge log entry. To avoid that, the keys are first inserted with empty values, spread over the
//! revisions before the compacted one. Clients cannot read the copy yet, and compacting it removes these
//! placeholders.

use bytes::Bytes;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_bbolt::Cursor;
use kvd_mvcc::{RangeOptions, RevKey, Store};
use kvd_state::error::Result;
use prost::Message;

use super::batches::{BATCH_BYTES, ENCODING_THRESHOLD_BYTES};
use crate::histories::key_of;

/// Approximate number of bytes that a record takes in a batch, besides its key.
const RECORD_OVERHEAD_BYTES: usize = 24;

pub(super) struct Placeholders<'a> {
    records: Cursor<'a>,
    store: &'a Store,
    compacted: i64,
    /// The revision at which the next placeholders are inserted. It equals `compacted` once all have been
    /// produced.
    revision: i64,
    bytes_per_revision: usize,
}

impl<'a> Placeholders<'a> {
    /// Prepares to insert placeholders for the keys that the snapshot deletes in revision `compacted`. They
    /// are spread over the unused revisions between the store's current revision and `compacted`.
    /// `open_records` opens a cursor over the snapshot's records.
    ///
    /// Returns `None` if the deletion is too small to need placeholders, or there is no unused revision.
    pub(super) fn plan(
        open_records: impl Fn() -> Result<Cursor<'a>>,
        store: &'a Store,
        compacted: i64,
    ) -> Result<Option<Placeholders<'a>>> {
        let revision = store.current_revision() + 1;
        let Ok(revision_count @ 1..) = usize::try_from(compacted - revision) else {
            return Ok(None);
        };
        let mut records = open_records()?;
        let mut total_bytes = 0;
        while let Some(key) = next_deleted_key(&mut records, compacted)? {
            total_bytes += RECORD_OVERHEAD_BYTES + key.len();
        }
        if total_bytes < ENCODING_THRESHOLD_BYTES {
            return Ok(None);
        }
        let bytes_per_revision = total_bytes.div_ceil(revision_count).max(BATCH_BYTES);
        Ok(Some(Placeholders {
            records: open_records()?,
            store,
            compacted,
            revision,
            bytes_per_revision,
        }))
    }

    /// Returns the next revision and the encoded placeholders to insert at it. Returns `None` if no
    /// placeholders are left, or that revision is not below `end_revision`.
    pub(super) fn next_before(&mut self, end_revision: i64) -> Result<Option<(i64, Vec<Bytes>)>> {
        let revision = self.revision;
        if revision >= end_revision.min(self.compacted) {
            return Ok(None);
        }
        self.revision += 1;
        let count_options = RangeOptions { count_only: true, ..RangeOptions::default() };
        let mut pairs = Vec::new();
        let mut total_bytes = 0;
        while total_bytes < self.bytes_per_revision {
            let Some(key) = next_deleted_key(&mut self.records, self.compacted)? else {
                self.revision = self.compacted;
                break;
            };
            // The key may exist already, in an older copy or as a placeholder from an interrupted attempt.
            if self.store.range(&key, b"", &count_options)?.count == 0 {
                total_bytes += RECORD_OVERHEAD_BYTES + key.len();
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
fn next_deleted_key(records: &mut Cursor<'_>, revision: i64) -> Result<Option<Bytes>> {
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
