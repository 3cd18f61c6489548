//! The content of the index, which its lock protects.

use super::meters::Meters;
use super::{KeyRange, Previous, RangeEnd, SLICE};
use crate::error::{Error, Result};
use crate::index::key_index::{KeyIndex, KeyState, RecordId};
use crate::index::key_tree::{CountLimits, Key, KeySlot, KeyTree};
use crate::integrity::logical_digest::key_change;
use crate::revision::Revision;

#[derive(Debug)]
pub(crate) struct IndexContent {
    /// True for the placeholder that remains if a snapshot cannot be loaded. Reads then fail with
    /// [`Error::Closed`] until the member has stopped, instead of finding an empty store.
    pub(super) is_unreadable: bool,
    pub(super) keys: KeyTree,
    pub(super) current: i64,
    pub(super) compacted: i64,
    pub(super) digest: u64,
    pub(super) meters: Meters,
    /// Obsolete records on disk that no key in the index refers to. They arise when the store is loaded or
    /// copied from partly compacted data. The next compaction removes them.
    pub(super) orphans: Vec<RecordId>,
}

impl Default for IndexContent {
    fn default() -> Self {
        IndexContent {
            is_unreadable: false,
            keys: KeyTree::default(),
            current: 1,
            compacted: -1,
            digest: 0,
            meters: Meters::default(),
            orphans: Vec::new(),
        }
    }
}

impl IndexContent {
    pub(crate) fn unreadable() -> IndexContent {
        IndexContent { is_unreadable: true, ..IndexContent::default() }
    }

    /// Adds a put that was read from a stored record. Records must be added in revision order.
    pub(crate) fn restore_put(&mut self, key: &[u8], key_state: KeyState, lease: i64) {
        let revision = key_state.modified;
        let previous = self.keys.change(key, revision.main, |slot| match slot {
            KeySlot::Taken(entry) => {
                let previous = entry.latest();
                entry.restore(key_state, lease, &mut self.orphans);
                previous
            }
            KeySlot::Free(vacancy) => {
                vacancy.insert(KeyIndex::new(key_state, lease));
                None
            }
        });
        self.note(key, previous, Some((key_state, lease)));
        self.current = key_state.modified.main;
    }

    /// Adds a tombstone that was read from a stored record. Records must be added in revision order.
    pub(crate) fn restore_tombstone(&mut self, key: &[u8], revision: Revision) {
        let previous = self.keys.change(key, revision.main, |slot| match slot {
            KeySlot::Taken(entry) => entry.restore_tombstone(revision, &mut self.orphans),
            KeySlot::Free(vacancy) => {
                vacancy.insert(KeyIndex::from_tombstone(revision));
                None
            }
        });
        self.note(key, previous, None);
        self.current = revision.main;
    }

    /// Removes and returns the obsolete records up to revision `at` that belong to no key's history. A
    /// tombstone at `at` stays like any other, because a watch from that revision must show it.
    pub(super) fn take_orphans(&mut self, at: i64) -> Vec<RecordId> {
        let mut due = std::mem::take(&mut self.orphans);
        self.orphans = due
            .extract_if(.., |it| {
                let main = it.revision().main;
                main > at || main == at && it.key().is_tombstone()
            })
            .collect();
        due
    }

    /// Returns the lease of a key, or 0 if it has none or does not exist.
    pub(crate) fn lease(&self, key: &[u8]) -> i64 {
        self.keys.get(key).and_then(KeyIndex::latest).map_or(0, |(_, lease)| lease)
    }

    /// Raises the current revision to at least `revision`. Needed when compaction has removed the newest
    /// records, so that the remaining ones would give too low a revision.
    pub(crate) fn raise_current(&mut self, revision: i64) {
        self.current = self.current.max(revision);
    }

    /// Hides the records that were added above `revision`, until the current revision is raised again.
    pub(crate) fn hide_after(&mut self, revision: i64) {
        self.current = revision;
    }

    /// Calls `each` with the next keys after `key` that exist at revision `at`, until it returns false or a
    /// slice of the index has been visited. Returns the key to resume after, or `None` at the end.
    pub(crate) fn visit_keys_after(
        &self,
        key: &[u8],
        at: i64,
        mut each: impl FnMut(&[u8]) -> bool,
    ) -> Option<Key> {
        let everything = KeyRange::new(b"", b"\0");
        self.slice_at(everything, Some(key), Some(at), SLICE, |key, entry| {
            entry.get(at).is_none() || each(key)
        })
    }

    pub(crate) fn set_compacted(&mut self, revision: i64) {
        self.compacted = revision;
        self.meters.compact(revision);
    }

    pub(crate) fn current(&self) -> i64 {
        self.current
    }

    /// The compacted revision, or -1 if there is none.
    pub(crate) fn compacted(&self) -> i64 {
        self.compacted
    }

    pub(crate) fn check(&self, requested: i64) -> Result<()> {
        if self.is_unreadable {
            return Err(Error::Closed);
        }
        if requested > self.current {
            return Err(Error::FutureRevision { requested, current: self.current });
        }
        if requested < self.compacted {
            return Err(Error::Compacted { requested, compacted: self.compacted });
        }
        Ok(())
    }

    /// Adds a tombstone. Returns the deleted state, or `None` if the key does not exist.
    pub(super) fn delete(&mut self, key: &[u8], revision: Revision) -> Previous {
        let previous = self.keys.change(key, revision.main, |slot| match slot {
            KeySlot::Taken(entry) => entry.tombstone(revision),
            KeySlot::Free(_) => None,
        });
        self.note(key, previous, None);
        previous
    }

    /// Updates the sum of key hashes and the per-prefix quota counters after `key` has changed.
    pub(super) fn note(&mut self, key: &[u8], before: Previous, after: Previous) {
        self.digest = self.digest.wrapping_add(key_change(key, before, after));
        if !self.meters.is_empty() {
            self.meters.note(key, before, after);
        }
    }

    /// Calls `each` for up to `max` entries of `range` after the key `resume`, until it returns false.
    /// Returns the key to resume after, or `None` at the end of the range.
    pub(super) fn slice(
        &self,
        range: KeyRange<'_>,
        resume: Option<&[u8]>,
        max: usize,
        each: impl FnMut(&[u8], &KeyIndex) -> bool,
    ) -> Option<Key> {
        self.slice_at(range, resume, None, max, each)
    }

    /// Like [`Self::slice`], but may skip subtrees whose keys were all deleted at or before revision `at`.
    pub(super) fn slice_at(
        &self,
        range: KeyRange<'_>,
        resume: Option<&[u8]>,
        at: Option<i64>,
        max: usize,
        mut each: impl FnMut(&[u8], &KeyIndex) -> bool,
    ) -> Option<Key> {
        if let RangeEnd::Single = range.end {
            if let Some(entry) = self.keys.get(range.key) {
                each(range.key, entry);
            }
            return None;
        }
        let mut left = max;
        let mut last = None;
        self.keys.visit(range.span(resume)?, at, |key, entry| {
            left -= 1;
            let should_continue = each(key, entry) && left > 0;
            if !should_continue {
                last = Some(key.clone());
            }
            should_continue
        });
        last
    }

    /// Counts the keys of `range` after the key `resume` that exist at revision `at`. If `limits` stops the
    /// count early, also returns the key to resume after.
    pub(super) fn count(
        &self,
        range: KeyRange<'_>,
        resume: Option<&[u8]>,
        at: i64,
        limits: CountLimits,
    ) -> (i64, Option<Key>) {
        match (range.end, range.span(resume)) {
            (RangeEnd::Single, _) => {
                let exists = self.keys.get(range.key).is_some_and(|entry| entry.get(at).is_some());
                (i64::from(exists), None)
            }
            (_, Some(span)) => self.keys.count(span, at, limits),
            (_, None) => (0, None),
        }
    }
}
