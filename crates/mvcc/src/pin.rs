//! Keeps one state of the store readable, so that a long read can run after the transaction that requested
//! it.
//!
//! A compaction rejects new reads below its revision at once, but removes nothing while a [`Hold`] on a lower
//! revision exists. Reads that begin later hold higher revisions, so they never delay it.
//!
//! A [`Pin`] combines a hold with a point in the history, which may be in the middle of a transaction.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use parking_lot::Mutex;

use crate::error::Result;
use crate::index::{HistoryPoint, KeyRange};
use crate::listing::{self, Listing, RangeSize};
use crate::parts::StoreParts;
use crate::read::{self, RangeOptions, RangeResult, View};
use crate::revision::Revision;

/// The revisions that readers are using, and that compaction must therefore not remove yet.
#[derive(Debug, Default)]
pub(crate) struct Holds {
    /// For each revision in use, the number of readers that hold it.
    counts: Mutex<BTreeMap<i64, usize>>,
    /// The revision of the last compaction that has begun to remove data. Written only while `counts` is
    /// locked.
    floor: AtomicI64,
}

impl Holds {
    /// Keeps `revision` from being removed. The caller must check afterwards that it was not already
    /// compacted.
    pub(crate) fn hold(self: &Arc<Self>, revision: i64) -> Hold {
        *self.counts.lock().entry(revision).or_default() += 1;
        Hold(Arc::new(Held { holds: Arc::clone(self), revision }))
    }

    /// Returns true if a reader holds a revision below `revision`, so that a compaction there must wait.
    pub(crate) fn has_below(&self, revision: i64) -> bool {
        self.counts.lock().range(..revision).next().is_some()
    }

    /// Lets a compaction at `revision` begin, unless a reader holds an older revision. Returns false if it
    /// must wait.
    pub(crate) fn admit_compaction(&self, revision: i64) -> bool {
        let counts = self.counts.lock();
        let is_free = counts.range(..revision).next().is_none();
        if is_free {
            self.floor.store(revision, Ordering::Relaxed);
        }
        is_free
    }

    /// Returns the revision of the last compaction that has begun to remove data. Older revisions can no
    /// longer be protected from removal.
    pub(crate) fn floor(&self) -> i64 {
        self.floor.load(Ordering::Relaxed)
    }
}

/// Keeps a revision's records readable: compactions above it remove nothing until this is dropped.
#[derive(Clone)]
pub struct Hold(Arc<Held>);

impl Hold {
    pub fn revision(&self) -> i64 {
        self.0.revision
    }
}

struct Held {
    holds: Arc<Holds>,
    revision: i64,
}

impl Drop for Held {
    fn drop(&mut self) {
        let mut counts = self.holds.counts.lock();
        debug_assert!(
            counts.contains_key(&self.revision),
            "a revision was released while it was held"
        );
        match counts.get_mut(&self.revision) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(counts.remove(&self.revision)),
        }
    }
}

/// A state of the store that stays readable even if it is compacted. Only installing a snapshot invalidates
/// it.
#[derive(Clone)]
pub struct Pin {
    parts: Arc<StoreParts>,
    point: HistoryPoint,
    hold: Hold,
}

impl Pin {
    /// Pins the state just before the change `before`.
    ///
    /// Fails if revision `before.main - 1` is compacted or does not exist yet.
    pub(crate) fn new(parts: &Arc<StoreParts>, before: Revision) -> Result<Pin> {
        let hold = parts.index.holds.hold(before.main - 1);
        Ok(Pin { point: parts.index.point(before)?, parts: Arc::clone(parts), hold })
    }

    /// The last revision that the pinned state includes completely.
    pub fn revision(&self) -> i64 {
        self.point.before.main - 1
    }

    /// Reads like [`Store::range`](crate::Store::range), but ignores the revision in `options`.
    ///
    /// Fails on a storage error, or if a snapshot has replaced the pinned state.
    pub fn range(&self, key: &[u8], end: &[u8], options: &RangeOptions) -> Result<RangeResult> {
        let parts = &self.parts;
        let range = KeyRange::new(key, end);
        read::range(&parts.index, self.view(), range, options, &parts.records)
    }

    /// Lists up to `limit` key-value pairs, or all of them if `limit` is 0, without reading their values.
    ///
    /// Fails if a snapshot has replaced the pinned state.
    pub fn list(&self, key: &[u8], end: &[u8], limit: usize) -> Result<Listing> {
        let range = KeyRange::new(key, end);
        let hold = self.hold.clone();
        listing::list(&self.parts, self.view(), hold, range, limit, 0)
    }

    /// Like [`Store::measure`](crate::Store::measure), for the pinned state. Fails if a snapshot has replaced
    /// it.
    pub fn measure(&self, key: &[u8], end: &[u8], options: &RangeOptions) -> Result<RangeSize> {
        let range = KeyRange::new(key, end);
        listing::measure(&self.parts.index, self.view(), range, options)
    }

    fn view(&self) -> View {
        View::Pinned(self.point)
    }
}

impl fmt::Debug for Pin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the state before {}", self.point.before)
    }
}

impl PartialEq for Pin {
    fn eq(&self, other: &Pin) -> bool {
        self.point.before == other.point.before
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{EngineKind, Options, Position};

    #[test]
    fn a_place_inside_a_transaction_stays_readable_after_a_compaction() {
        let dir = tempfile::tempdir().expect("a directory");
        let options = Options { engine: EngineKind::Memory, ..Options::default() };
        let (store, mut writer) = crate::open(dir.path(), options).expect("opens");
        let all = |pin: &Pin| pin.range(b"a", b"z", &RangeOptions::default()).expect("reads").kvs;
        let mut places = Vec::new();
        for round in 0..3 {
            let mut txn = writer.txn();
            for key in ["a", "b", "c"] {
                let read = txn.range(b"a", b"z", &RangeOptions::default());
                places.push((txn.pin(0).expect("pins"), read.expect("reads").kvs));
                match round {
                    1 => drop(txn.delete_range(key.as_bytes(), b"", false).expect("deletes")),
                    _ => drop(txn.put(key.into(), key.into(), 0).expect("puts")),
                }
            }
        }
        let newest = store.current_revision();
        writer.compact(newest).expect("is new");
        writer.commit(Position::default());
        assert!(store.pin(newest - 1).is_err());
        let later = store.pin(0).expect("pins");
        for (pin, wanted) in places {
            assert_eq!(all(&pin), wanted, "{pin:?}");
        }
        // A later reader does not delay the compaction.
        store.wait_compacted(newest);
        assert_eq!(all(&later).len(), 3);
    }
}
