//! The history of a key with many revisions, as a chain of short [histories](History).
//!
//! A single list would be copied whenever it grows or is compacted, which doubles its memory and holds the
//! index lock for as long. Each part of a chain is complete in itself: every part after the first begins with
//! a put, and no transaction spans two parts. A read therefore needs only the part that covers its revision.

use super::Removed;
use super::history::{Change, Changes, History};
use crate::revision::Revision;

#[derive(Clone, Debug)]
pub(super) struct Chain {
    /// The full parts, oldest first.
    older: Vec<History>,
    pub(super) newest: History,
}

impl Chain {
    pub(super) fn new(newest: History) -> Chain {
        Chain { older: Vec::new(), newest }
    }

    pub(super) fn parts(&self) -> impl DoubleEndedIterator<Item = &History> {
        self.older.iter().chain([&self.newest])
    }

    fn part(&self, number: usize) -> Changes<'_> {
        self.older.get(number).unwrap_or(&self.newest).changes()
    }

    /// Returns the number of the part with the last change before `bound`, or 0 if there is no such change.
    fn number_before(&self, bound: Revision) -> usize {
        let begins_before =
            |part: &History| part.changes().puts.first().is_none_or(|it| it.revision() < bound);
        if begins_before(&self.newest) {
            return self.older.len();
        }
        self.older.partition_point(begins_before).saturating_sub(1)
    }

    pub(super) fn part_before(&self, bound: Revision) -> Changes<'_> {
        self.part(self.number_before(bound))
    }

    pub(super) fn put(&mut self, put: Change, lease: i64) {
        if !self.newest.is_full_before(put) {
            return self.newest.put(put, lease);
        }
        let (created, version) = match self.newest.changes().latest() {
            Some((latest, _)) => (latest.created, latest.version + 1),
            None => (put.main, 1),
        };
        // The copy has no spare capacity.
        self.older.push(History::new(self.newest.changes()));
        self.newest =
            History::new(Changes { puts: &[put], tombstones: &[], created, version, lease });
    }

    pub(super) fn stable_since(&self) -> i64 {
        let newest = self.newest.changes();
        match (newest.latest(), self.part(0).puts.first()) {
            (Some((latest, _)), Some(oldest)) => latest.created.max(oldest.main),
            (Some((latest, _)), None) => latest.created,
            (None, _) => newest.stable_since(),
        }
    }

    pub(super) fn compaction_due(&self) -> i64 {
        let second_begins = self.parts().nth(1).map_or(i64::MAX, |it| it.changes().puts[0].main);
        self.part(0).compaction_due().min(second_begins)
    }

    /// Compacts the parts before the newest. Returns true if any of them remains, in which case the newest
    /// part has nothing to compact.
    pub(super) fn compact_older(&mut self, at: i64, removed: &mut Removed) -> bool {
        let obsolete = self.number_before(Revision::new(at, i64::MAX));
        removed.parts.extend(self.older.drain(..obsolete));
        if let Some(oldest) = self.older.first_mut() {
            match oldest.changes().compact(at, &mut removed.records) {
                Some(rest) => *oldest = History::new(rest),
                None => drop(self.older.remove(0)),
            }
        }
        !self.older.is_empty()
    }
}
