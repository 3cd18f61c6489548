//! Reads a watcher's events of one large revision from the store, a page at a time.

use std::sync::Arc;

use super::event::{Event, record_key};
use super::watcher::{Keys, Watcher};
use crate::backend::Page;
use crate::error::{Error, Result};
use crate::pin::Hold;
use crate::revision::Revision;
use crate::store::Store;

/// Limits the records that are read at once.
const PAGE: Page = Page { pairs: if cfg!(test) { 10 } else { 1024 }, bytes: 128 << 10 };

/// A watcher's events in one revision that is too large for memory, read from the store page by page. A clone
/// reads the same events again.
#[derive(Clone, Debug)]
pub struct StoredEvents {
    keys: Keys,
    no_put: bool,
    no_delete: bool,
    /// The remaining events lie in `next..=last`, possibly among records of other keys.
    next: Revision,
    last: Revision,
    remaining: usize,
}

impl StoredEvents {
    /// Creates a list that covers `count` events of `watcher`, starting at revision `first`. The end of the
    /// list is set only by [`add`](Self::add), so the caller must add at least one more event.
    pub(super) fn new(watcher: &Watcher, first: Revision, count: usize) -> StoredEvents {
        StoredEvents {
            keys: watcher.keys.clone(),
            no_put: watcher.no_put,
            no_delete: watcher.no_delete,
            next: first,
            last: first,
            remaining: count,
        }
    }

    pub(super) fn add(&mut self, revision: Revision) {
        debug_assert_eq!(revision.main, self.last.main);
        self.last = revision;
        self.remaining += 1;
    }

    pub fn revision(&self) -> i64 {
        self.last.main
    }

    pub fn remaining(&self) -> usize {
        self.remaining
    }

    /// Keeps compaction from removing the events, or returns `None` if they are already compacted. Queued
    /// events are not protected before this call, so that a client that stops reading cannot block
    /// compaction.
    pub fn hold(&self, store: &Store) -> Option<Hold> {
        self.hold_from(store, self.revision())
    }

    /// Like [`Self::hold`], but also keeps the values that the events replaced.
    pub fn hold_with_previous(&self, store: &Store) -> Option<Hold> {
        self.hold_from(store, self.revision() - 1)
    }

    fn hold_from(&self, store: &Store, revision: i64) -> Option<Hold> {
        let index = &store.parts().index;
        let hold = index.holds.hold(revision);
        (index.compacted_after_install() <= self.revision()).then_some(hold)
    }

    /// Removes the first events from this list, and returns a list that reads them again. `events` must be
    /// the start of what a clone of this list has read.
    pub fn split_first(&mut self, events: &[Arc<Event>]) -> StoredEvents {
        let mut part = StoredEvents { remaining: events.len(), ..self.clone() };
        if let (Some(first), Some(last)) = (events.first(), events.last()) {
            part.next = first.revision();
            part.last = last.revision();
            self.next = part.last.next().unwrap_or(part.last);
            self.remaining = self.remaining.saturating_sub(events.len());
        }
        part
    }

    /// Reads the next page of events. Returns at least one, unless none remains. May wait for the disk.
    ///
    /// Fails with [`Error::Interrupted`] if a compaction has removed some of the events. Also fails on a
    /// storage error.
    pub fn read(&mut self, store: &Store) -> Result<Vec<Arc<Event>>> {
        let compacted = || Error::Interrupted {
            action: "read the events of a large revision",
            message: "some of the events were compacted: watch again",
        };
        let mut events = Vec::new();
        let mut bytes = 0;
        while events.is_empty() && self.remaining > 0 {
            let page = store.parts().records.scan_within(self.next, self.last, PAGE)?;
            if page.is_empty() {
                return Err(compacted());
            }
            for (record, kv) in page {
                self.next = record.revision().next().ok_or_else(compacted)?;
                let is_ignored = if record.is_tombstone() { self.no_delete } else { self.no_put };
                if !is_ignored && self.keys.contains(record_key(&kv)) {
                    bytes += kv.len();
                    events.push(Arc::new(Event::new(record, kv)));
                }
                if bytes >= PAGE.bytes {
                    break;
                }
            }
        }
        self.remaining = self.remaining.saturating_sub(events.len());
        Ok(events)
    }
}
