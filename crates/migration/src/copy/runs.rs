//! Run-length encodes the tombstones of a large deletion, so that its log entry stays small.
//!
//! A revision must fit in one log entry, and members hold several copies of an entry while they write and
//! send it. However, members already store the keys that the revision deletes, and a range delete or lease
//! expiry deletes keys in sorted order. So each tombstone after the first is replaced by the number of stored
//! keys to skip:
//!
//! ```text
//!  keys      a   b   c   d   e   f
//!  deleted   ●   ●   ●       ●          the tombstone of a, then: keep 0, delete 2, keep 1, delete 1
//! ```
//!
//! Any other record stays as it is, so the encoding never changes what a batch means.

use std::collections::HashSet;

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::FollowCopy;
use kvd_api::pb::mvccpb::KeyValue;
use kvd_mvcc::{RevKey, Revision, Store};
use kvd_state::error::Result;
use prost::Message;

use crate::histories::key_of;

/// The protocol level that introduced run-length encoded deletions.
pub(super) const RUN_LENGTH_PROTOCOL_LEVEL: u32 = 5;
/// The most surviving keys that a run may skip. It bounds the search for the next deleted key.
const SKIPPED_KEYS_MAX: u32 = 1024;

/// Returns the encoded `KeyValue` of a tombstone, which contains only the key.
pub(super) fn tombstone(key: Bytes) -> Bytes {
    KeyValue { key, ..KeyValue::default() }.encode_to_vec().into()
}

/// Run-length encodes the deletions in one batch, incrementally as the batch grows.
#[derive(Default)]
pub(super) struct DeletionEncoder {
    /// The number of records at the start of the batch that have already been processed.
    processed_record_count: usize,
    /// The revision and key of the last record, if that record was a tombstone.
    last_deleted: Option<(Revision, Bytes)>,
    /// The keys that this batch puts. A run of encoded deletions must not include or skip over them, because
    /// a put may erase a key's history.
    put_keys: HashSet<Bytes>,
}

impl DeletionEncoder {
    /// Run-length encodes the tombstones that were added to `batch` since the last call. Returns the
    /// approximate number of bytes saved.
    ///
    /// Fails if `store` cannot be read at the revision before the batch.
    pub(super) fn encode(&mut self, batch: &mut FollowCopy, store: &Store) -> Result<usize> {
        let mut saved_bytes = 0;
        for record in batch.records.split_off(self.processed_record_count) {
            let position = RevKey::decode(&record.key)?;
            let key = key_of(&(position, record.pair.clone()))?;
            let previous_deletion = self.last_deleted.take();
            if !position.is_tombstone() {
                self.put_keys.insert(key);
                batch.records.push(record);
                continue;
            }
            let revision = position.revision();
            // A tombstone can join a run only if it directly follows another one in the same revision.
            let skipped_key_count = match previous_deletion {
                Some((last, last_key))
                    if last == Revision::new(revision.main, revision.sub - 1)
                        && record.pair == tombstone(key.clone()) =>
                {
                    self.count_keys_between(store, batch.after, &last_key, &key)?
                }
                _ => None,
            };
            match (skipped_key_count, batch.records.last_mut()) {
                (Some(skipped_key_count), Some(first)) => {
                    saved_bytes += record.encoded_len();
                    match first.runs.last_mut() {
                        Some(deleted) if skipped_key_count == 0 && *deleted < u32::MAX => {
                            *deleted += 1
                        }
                        _ => {
                            first.runs.extend([skipped_key_count, 1]);
                            saved_bytes -= size_of::<[u32; 2]>();
                        }
                    }
                }
                _ => batch.records.push(record),
            }
            self.last_deleted = Some((revision, key));
        }
        self.processed_record_count = batch.records.len();
        Ok(saved_bytes)
    }

    /// Counts the keys strictly between `from` and `to` at `revision`. Returns `None` if `to` does not exist
    /// or is too far away, or if this batch puts a key in that range.
    fn count_keys_between(
        &self,
        store: &Store,
        revision: i64,
        from: &[u8],
        to: &[u8],
    ) -> Result<Option<u32>> {
        let mut count = 0;
        let mut distance = None;
        store.visit_keys_after(from, revision, |key| {
            if self.put_keys.contains(key) {
                return false;
            }
            distance = (key == to).then_some(count);
            count += 1;
            key < to && count <= SKIPPED_KEYS_MAX
        })?;
        Ok(distance)
    }
}

#[cfg(test)]
mod tests {
    use kvd_api::pb::kvdcommandpb::CopiedRecord;
    use kvd_mvcc::{Options, Position, copied_record};

    use super::*;

    fn name(number: u32) -> Bytes {
        format!("k{number:04}").into()
    }

    /// A put that does not continue the history of its key, as after a compaction.
    fn put(main: i64, sub: i64, number: u32) -> CopiedRecord {
        let pair = KeyValue {
            key: name(number),
            create_revision: main,
            mod_revision: main,
            version: 1,
            ..KeyValue::default()
        };
        copied_record(Revision::new(main, sub).key(), pair.encode_to_vec().into())
    }

    #[test]
    fn an_encoded_batch_is_small_and_writes_the_same_records() {
        let dir = tempfile::tempdir().expect("a directory");
        let (store, mut writer) = kvd_mvcc::open(dir.path(), Options::default()).expect("opens");
        let keys: Vec<_> = (0..4000).map(|number| put(2, number.into(), number)).collect();
        writer.copy(&keys, false).expect("copies");

        let deleted = (10..100) // across a key that is put
            .chain((100..200).step_by(3))
            .chain(3000..3010) // far away
            .chain(0..5) // backwards
            .chain([5000, 5001]); // missing
        let tombstones = (0..).zip(deleted).map(|(sub, number)| {
            copied_record(Revision::new(9, sub).tombstone_key(), tombstone(name(number)))
        });
        let next_revision = copied_record(Revision::new(10, 0).tombstone_key(), tombstone(name(6)));
        let records: Vec<_> = [put(5, 0, 50), put(5, 1, 102)]
            .into_iter()
            .chain(tombstones)
            .chain([next_revision])
            .collect();

        let mut batch = FollowCopy { after: 2, ..FollowCopy::default() };
        let mut encoder = DeletionEncoder::default();
        for chunk in records.chunks(25) {
            batch.records.extend_from_slice(chunk);
            encoder.encode(&mut batch, &store).expect("folds");
        }
        assert_eq!(batch.records.len(), 10, "{batch:?}");
        writer.copy(&batch.records, true).expect("copies");
        writer.commit(Position::default());
        let mut content = store.content().expect("has content");
        let written: Vec<_> = std::iter::from_fn(|| Some(content.next_records().expect("reads")))
            .take_while(|page| !page.is_empty())
            .flatten()
            .map(|(key, pair)| copied_record(key, pair))
            .collect();
        assert_eq!(written[keys.len()..], records);
    }
}
