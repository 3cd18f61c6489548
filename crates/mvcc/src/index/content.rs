//! The content of the index, which its lock protects.

use super::meters::Meters;
use super::{KeyRange, Previous, RangeEnd};
use crate::error::{Error, Result};
use crate::index::key_index::{KeyIndex, KeyState, RecordId};
use crate::index::key_tree::{CountLimits, Key, KeySlot, KeyTree};
use crate::integrity::logical_digest::key_change;
use crate::revision::Revision;

/// The index's content.
#[derive(Debug)]
pub(crate) struct IndexContent {
    pub(super) keys: KeyTree,
    pub(super) current: i64,
    pub(super) compacted: i64,
    pub(super) digest: u64,
    pub(super) meters: Meters,
    /// Records that no key refers to, because the revisions after them were compacted before they were
    /// loaded or copied. The next compaction removes them.
    pub(super) orphans: Vec<RecordId>,
}

impl Default for IndexContent {
    fn default() -> Self {
        IndexContent {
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
    /// Adds a put from a record. Records must come in order of revision.
    pub(crate) fn restore_put(&mut self, key: &[u8], key_state: KeyState, lease: i64) {
        let revision = key_state.modified;
        let previous = self.keys.change(key, revision.main, |place| match place {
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

    /// Adds a tombstone from a record. Records must come in order of revision.
    pub(crate) fn restore_tombstone(&mut self, key: &[u8], revision: Revision) {
        let previous = self.keys.change(key, revision.main, |place| match place {
            KeySlot::Taken(entry) => entry.restore_tombstone(revision, &mut self.orphans),
            KeySlot::Free(vacancy) => {
                vacancy.insert(KeyIndex::from_tombstone(revision));
                None
            }
        });
        self.note(key, previous, None);
        self.current = revision.main;
    }

    /// Removes the orphans up to revision `at`, and returns them.
    pub(super) fn take_orphans(&mut self, at: i64) -> Vec<RecordId> {
        let mut due = std::mem::take(&mut self.orphans);
        self.orphans = due.extract_if(.., |it| it.revision().main > at).collect();
        due
    }

    /// Returns the lease of a key, or 0 if it has none or does not exist.
    pub(crate) fn lease(&self, key: &[u8]) -> i64 {
        let latest = self.keys.get(key).and_then(KeyIndex::latest);
        latest.map_or(0, |(_, lease)| lease)
    }

    /// Raises the current revision to at least `revision`, even if all its records are compacted.
    pub(crate) fn raise_current(&mut self, revision: i64) {
        self.current = self.current.max(revision);
    }

    /// Sets the compacted revision.
    pub(crate) fn set_compacted(&mut self, revision: i64) {
        self.compacted = revision;
        self.meters.compact(revision);
    }

    /// The newest revision.
    pub(crate) fn current(&self) -> i64 {
        self.current
    }

    /// The compacted revision, or -1 if there is none.
    pub(crate) fn compacted(&self) -> i64 {
        self.compacted
    }

    pub(super) fn check(&self, requested: i64) -> Result<()> {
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
        let previous = self.keys.change(key, revision.main, |place| match place {
            KeySlot::Taken(entry) => entry.tombstone(revision),
            KeySlot::Free(_) => None,
        });
        self.note(key, previous, None);
        previous
    }

    /// Updates the digest and the meters after a change of `key`.
    pub(super) fn note(&mut self, key: &[u8], before: Previous, after: Previous) {
        self.digest = self.digest.wrapping_add(key_change(key, before, after));
        if !self.meters.is_empty() {
            self.meters.note(key, before, after);
        }
    }

    /// Visits up to `most` entries of `range` after `resume`, until `each` returns false. Returns the
    /// last one's key if there may be more.
    pub(super) fn slice(
        &self,
        range: KeyRange<'_>,
        resume: Option<&[u8]>,
        most: usize,
        each: impl FnMut(&[u8], &KeyIndex) -> bool,
    ) -> Option<Key> {
        self.slice_at(range, resume, None, most, each)
    }

    /// The same, but skips runs of keys that were deleted at or before the revision `at`.
    pub(super) fn slice_at(
        &self,
        range: KeyRange<'_>,
        resume: Option<&[u8]>,
        at: Option<i64>,
        most: usize,
        mut each: impl FnMut(&[u8], &KeyIndex) -> bool,
    ) -> Option<Key> {
        if let RangeEnd::Single = range.end {
            if let Some(entry) = self.keys.get(range.key) {
                each(range.key, entry);
            }
            return None;
        }
        let mut left = most;
        let mut last = None;
        self.keys.visit(range.span(resume)?, at, |key, entry| {
            left -= 1;
            let goes_on = each(key, entry) && left > 0;
            if !goes_on {
                last = Some(key.clone());
            }
            goes_on
        });
        last
    }

    /// Counts the keys of `range` after `resume` that exist at revision `at`. Returns also the key to
    /// resume after if a limit has ended the count.
    pub(super) fn count(
        &self,
        range: KeyRange<'_>,
        resume: Option<&[u8]>,
        at: i64,
        most: CountLimits,
    ) -> (i64, Option<Key>) {
        match (range.end, range.span(resume)) {
            (RangeEnd::Single, _) => {
                let entry = self.keys.get(range.key);
                let exists = entry.is_some_and(|entry| entry.get(at).is_some());
                (i64::from(exists), None)
            }
            (_, Some(span)) => self.keys.count(span, at, most),
            (_, None) => (0, None),
        }
    }
}
