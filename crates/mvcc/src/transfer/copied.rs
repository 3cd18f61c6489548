//! Turns the copied records of a log entry into stored records, one slice at a time.
//!
//! A copied record may stand for millions of tombstones. Its `runs` count the keys that follow its own key
//! in the store, as the store was before the entry:
//!
//! ```text
//!  keys      a   b   c   d   e   f
//!  deleted   ●   ●   ●       ●          the tombstone of a, with the runs [0, 2, 1, 1]
//! ```
//!
//! A copied put may replace the whole history of its key, after which the index cannot tell that the key
//! existed. So the proposer must not let runs cover a key that the same entry has put before them.

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::CopiedRecord;

use crate::error::{Error, Result};
use crate::index::IndexContent;
use crate::index::key_tree::Key;
use crate::read::encode_tombstone;
use crate::revision::{RevKey, Revision};
use crate::watch::record_key;

/// Memory at which a slice is full.
const SLICE_BYTES: usize = if cfg!(test) { 1 << 10 } else { 256 << 10 };

/// Returns a record in the form that [`Writer::copy`](crate::Writer::copy) accepts.
pub fn copied_record(key: RevKey, pair: Bytes) -> CopiedRecord {
    CopiedRecord { key: Bytes::copy_from_slice(key.as_bytes()), pair, runs: Vec::new() }
}

/// Fails with [`Error::Corrupt`] unless all `records` and their runs are in order and above revision `after`.
pub(super) fn check_order(records: &[CopiedRecord], after: i64) -> Result<()> {
    let mut last = Revision::new(after, i64::MAX);
    for record in records {
        let revision = RevKey::decode(&record.key)?.revision();
        let deleted: i64 = record.runs.iter().skip(1).step_by(2).map(|it| i64::from(*it)).sum();
        let sub = revision.sub.checked_add(deleted).filter(|_| revision > last);
        let sub = sub.ok_or_else(|| corrupt("the revisions are out of order"))?;
        last = Revision::new(revision.main, sub);
    }
    Ok(())
}

fn corrupt(problem: &str) -> Error {
    Error::corrupt("copied records", problem)
}

#[derive(Default)]
struct Slice {
    records: Vec<(RevKey, Bytes)>,
    bytes: usize,
}

impl Slice {
    fn add(&mut self, key: RevKey, pair: Bytes) {
        self.bytes += size_of::<(RevKey, Bytes)>() + pair.len();
        self.records.push((key, pair));
    }

    fn has_room(&self) -> bool {
        self.bytes < SLICE_BYTES
    }
}

/// Progress through the runs of one record.
struct Runs<'a> {
    rest: &'a [u32],
    /// Number of keys left to keep, and then to delete, before `rest`.
    to_keep: u32,
    to_delete: u32,
    last_key: Key,
    last_revision: Revision,
}

impl Runs<'_> {
    /// Moves on to the next run if necessary. Returns false if no key is left to delete.
    fn has_more(&mut self) -> bool {
        while self.to_delete == 0 {
            let [to_keep, to_delete, rest @ ..] = self.rest else {
                return false;
            };
            self.to_keep = *to_keep;
            self.to_delete = *to_delete;
            self.rest = rest;
        }
        true
    }

    /// Keeps or deletes the next key.
    fn pass(&mut self, key: &[u8], slice: &mut Slice) {
        if self.to_keep > 0 {
            self.to_keep -= 1;
        } else {
            self.to_delete -= 1;
            self.last_revision.sub += 1;
            slice.add(self.last_revision.tombstone_key(), encode_tombstone(key));
        }
    }
}

/// Yields the stored records that copied records stand for. They must have passed [`check_order`].
pub(super) struct Slices<'a> {
    rest: &'a [CopiedRecord],
    /// The unfinished runs of the record before `rest`.
    runs: Option<Runs<'a>>,
    /// The store's revision before the log entry.
    after: i64,
}

impl<'a> Slices<'a> {
    pub(super) fn new(records: &'a [CopiedRecord], after: i64) -> Self {
        Slices { rest: records, runs: None, after }
    }

    pub(super) fn is_done(&self) -> bool {
        self.rest.is_empty() && self.runs.is_none()
    }

    /// Returns the next records, which may be none although more follow. Visits a limited number of keys.
    ///
    /// Fails with [`Error::Corrupt`] if runs count more keys than there are.
    pub(super) fn next(&mut self, content: &IndexContent) -> Result<Vec<(RevKey, Bytes)>> {
        let mut slice = Slice::default();
        while self.runs.is_none()
            && slice.has_room()
            && let Some((record, rest)) = self.rest.split_first()
        {
            self.rest = rest;
            let key = RevKey::decode(&record.key)?;
            slice.add(key, record.pair.clone());
            self.runs = (!record.runs.is_empty()).then(|| Runs {
                rest: &record.runs,
                to_keep: 0,
                to_delete: 0,
                last_key: record_key(&record.pair).into(),
                last_revision: key.revision(),
            });
        }
        if let Some(mut runs) = self.runs.take()
            && runs.has_more()
        {
            let last_key = std::mem::take(&mut runs.last_key);
            let resume = content.visit_keys_after(&last_key, self.after, |key| {
                runs.pass(key, &mut slice);
                runs.has_more() && slice.has_room()
            });
            if runs.has_more() {
                runs.last_key =
                    resume.ok_or_else(|| corrupt("they delete keys that are missing"))?;
                self.runs = Some(runs);
            }
        }
        Ok(slice.records)
    }
}
