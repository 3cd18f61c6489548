//! A single watcher: its keys and its state.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU8, Ordering};

use bytes::Bytes;

use super::outbox::Outbox;
use crate::revision::RevKey;

/// The end of a watched range.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum End {
    /// The range ends before this key.
    Before(Bytes),
    Unbounded,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Keys {
    One(Bytes),
    Range(Bytes, End),
}

impl Keys {
    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        match self {
            Keys::One(one) => key == one,
            Keys::Range(start, End::Unbounded) => key >= &start[..],
            Keys::Range(start, End::Before(end)) => (&start[..]..&end[..]).contains(&key),
        }
    }
}

/// Whether a watcher has caught up, is reading past events, or is cancelled. Changed only while `Hub::state`
/// is locked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum SyncState {
    Synced = 0,
    Behind = 1,
    Gone = 2,
}

#[derive(Debug)]
pub(crate) struct Watcher {
    /// A unique number, in order of creation, for the life of the store.
    pub(crate) serial: u64,
    /// The ID by which the client knows the watcher, unique within its stream.
    pub(crate) id: i64,
    pub(crate) keys: Keys,
    pub(crate) no_put: bool,
    pub(crate) no_delete: bool,
    /// The requested start revision, or 0 if there was none. Progress is reported from there on.
    pub(crate) start: i64,
    /// The next revision that the watcher needs. It is not advanced while the watcher is synced.
    next: AtomicI64,
    sync_state: AtomicU8,
    pub(crate) outbox: Arc<Outbox>,
}

impl Watcher {
    /// Creates a watcher with no ID, filters or requested start revision. The caller sets those afterwards.
    pub(crate) fn new(serial: u64, keys: Keys, next: i64, outbox: Arc<Outbox>) -> Watcher {
        Watcher {
            serial,
            id: 0,
            keys,
            no_put: false,
            no_delete: false,
            start: 0,
            next: AtomicI64::new(next),
            sync_state: AtomicU8::new(SyncState::Synced as u8),
            outbox,
        }
    }

    pub(crate) fn next(&self) -> i64 {
        self.next.load(Ordering::Acquire)
    }

    pub(crate) fn set_next(&self, revision: i64) {
        self.next.store(revision, Ordering::Release);
    }

    pub(crate) fn sync_state(&self) -> SyncState {
        match self.sync_state.load(Ordering::Acquire) {
            0 => SyncState::Synced,
            1 => SyncState::Behind,
            _ => SyncState::Gone,
        }
    }

    pub(crate) fn set_sync_state(&self, sync_state: SyncState) {
        self.sync_state.store(sync_state as u8, Ordering::Release);
    }

    /// Returns true if the watcher's filters accept the event of this record.
    pub(crate) fn wants(&self, record: RevKey) -> bool {
        if record.is_tombstone() { !self.no_delete } else { !self.no_put }
    }
}
