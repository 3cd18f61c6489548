//! This member's notes about the requests that it has forwarded, and about the copy.

use std::sync::atomic::{AtomicI64, AtomicU64, AtomicUsize, Ordering};

use parking_lot::Mutex;

/// The part of a migration's state that is not replicated.
#[derive(Debug, Default)]
pub(super) struct Notes {
    /// The highest revision in an answer to a write. Later reads and watches must not miss it.
    pub(super) revision: AtomicI64,
    /// Number of forwarded writes that changed something.
    pub(super) writes: AtomicU64,
    /// Number of forwarded writes without an answer.
    in_flight: AtomicUsize,
    /// Number of reads that have asked for the source cluster's revision.
    pub(super) reads: AtomicU64,
    /// The number of reads that the last answer is good for, and the answer.
    pub(super) last_answer: tokio::sync::Mutex<(u64, i64)>,
    /// The reason why this member, as the leader, cannot copy. Empty while it can.
    pub(super) obstacle: Mutex<String>,
    /// The difference between the two clusters that this member has found. Empty if there is none.
    pub(super) difference: Mutex<String>,
}

/// Counts a forwarded write until it is dropped.
pub(super) struct InFlight<'a>(&'a AtomicUsize);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

impl Notes {
    /// Counts a write as forwarded and unanswered.
    pub(super) fn begin_write(&self) -> InFlight<'_> {
        self.in_flight.fetch_add(1, Ordering::AcqRel);
        InFlight(&self.in_flight)
    }

    /// Returns true if a write would fail if the source cluster stopped now.
    pub(super) fn has_writes_in_flight(&self) -> bool {
        self.in_flight.load(Ordering::Acquire) > 0
    }

    /// Returns the reason why the copy is wrong or stuck. It is empty if there is none.
    pub(super) fn trouble(&self) -> String {
        let difference = self.difference.lock().clone();
        match difference.is_empty() {
            true => self.obstacle.lock().clone(),
            false => difference,
        }
    }
}
