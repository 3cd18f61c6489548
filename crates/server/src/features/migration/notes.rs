//! This member's notes about the requests that it has forwarded, and about the copy.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use kvd_api::pb::etcdserverpb::ResponseHeader;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// Time for which the revision of a forwarded write is remembered, and the most that are.
const FORWARDED_AGE_MAX: Duration = Duration::from_secs(15);
const FORWARDED_MAX: usize = 1 << 18;

/// The part of a migration's state that is not replicated.
#[derive(Debug, Default)]
pub(super) struct Notes {
    /// The highest revision in an answer to a write. Later reads and watches must not miss it.
    pub(super) revision: AtomicI64,
    /// Number of forwarded writes that changed something.
    pub(super) writes: AtomicU64,
    /// The revisions of the last such writes, with the times of their answers.
    forwarded: Mutex<VecDeque<(Instant, i64)>>,
    /// Number of forwarded writes without an answer.
    in_flight: AtomicUsize,
    /// Number of reads that have asked for the source cluster's revision.
    pub(super) reads: AtomicU64,
    /// The number of reads that the last answer is good for, and the answer.
    pub(super) last_answer: tokio::sync::Mutex<(u64, ResponseHeader)>,
    /// The reason why this member, as the leader, cannot copy. Empty while it can.
    pub(super) obstacle: Mutex<String>,
    /// The divergence that this member has found. It counts before the log has it. Empty if there is none.
    pub(super) divergence: Mutex<String>,
    /// The writes that the source cluster took after the cutover, in words. Empty if there are none.
    pub(super) lost_writes: Mutex<String>,
    /// True if the source cluster did not answer the leader's last check after the cutover.
    pub(super) is_source_silent: AtomicBool,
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

    /// Records a forwarded write that has made `revision`.
    pub(super) fn add_forwarded(&self, revision: i64) {
        self.writes.fetch_add(1, Ordering::Relaxed);
        let mut forwarded = self.recent_forwarded();
        forwarded.push_back((Instant::now(), revision));
    }

    /// Returns the revisions of the last forwarded writes.
    pub(super) fn forwarded_revisions(&self) -> Vec<i64> {
        self.recent_forwarded()
            .iter()
            .map(|(_, revision)| *revision)
            .collect()
    }

    /// Forgets the old forwarded writes, and returns the others.
    fn recent_forwarded(&self) -> MutexGuard<'_, VecDeque<(Instant, i64)>> {
        let mut forwarded = self.forwarded.lock();
        let is_old = |(time, _): &(Instant, i64)| time.elapsed() > FORWARDED_AGE_MAX;
        while forwarded.len() >= FORWARDED_MAX || forwarded.front().is_some_and(is_old) {
            forwarded.pop_front();
        }
        forwarded
    }
}
