//! The commit index, and the wait of the [next group](crate::proposal::group_commit) for it.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

/// An index that is never committed.
const NOT_AWAITED: u64 = u64::MAX;

/// The entries that are known to be committed.
#[derive(Debug)]
pub(crate) struct CommitIndex {
    /// The index after the last one.
    end: AtomicU64,
    /// The entry that the next group waits for.
    awaited: AtomicU64,
    advanced: Notify,
}

impl CommitIndex {
    pub(crate) fn new(end: u64) -> CommitIndex {
        CommitIndex {
            end: end.into(),
            awaited: NOT_AWAITED.into(),
            advanced: Notify::new(),
        }
    }

    /// Returns true if the entry at `index` is committed.
    pub(crate) fn covers(&self, index: u64) -> bool {
        index < self.end.load(Ordering::Acquire)
    }

    /// Notes that the entries before `end` are committed. Returns the previous end.
    pub(crate) fn advance(&self, end: u64) -> u64 {
        let previous = self.end.fetch_max(end, Ordering::Release);
        self.advanced.notify_one();
        previous
    }

    /// Sets the end during the start. It may go back.
    pub(crate) fn reset(&self, end: u64) {
        self.end.store(end, Ordering::Release);
    }

    /// Waits until the entry at `index` is committed. Only one task may wait.
    pub(crate) async fn wait_for(&self, index: u64) {
        self.awaited.store(index, Ordering::Relaxed);
        let _waiting = Waiting(self);
        while !self.covers(index) {
            self.advanced.notified().await;
        }
    }

    /// Returns true if the wait is over, but its task has not run since.
    pub(crate) fn is_append_due(&self) -> bool {
        self.covers(self.awaited.load(Ordering::Relaxed))
    }
}

/// Ends a wait, also if it is cancelled.
struct Waiting<'a>(&'a CommitIndex);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.awaited.store(NOT_AWAITED, Ordering::Relaxed);
    }
}
