//! The queue of pending compactions, and the table entries that record their progress on disk.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use crate::backend::schema::Table;
use crate::error::Result;
use crate::revision::{RevKey, Revision};
use crate::storage::tables::Tables;

/// Key in [`Table::Meta`] whose value is the revision of the last requested compaction.
pub(crate) const SCHEDULED: &[u8] = b"scheduledCompactRev";
/// Key in [`Table::Meta`]: the revision that the last finished compaction reached.
pub(crate) const FINISHED: &[u8] = b"finishedCompactRev";
/// Key in [`Table::Meta`] that exists while a compaction waits for the continuous backup to upload the
/// revisions that it will remove. Its value is the compaction's revision.
pub(crate) const WAITING: &[u8] = b"waitingCompactRev";
/// Key in [`Table::Meta`]. Its value is the revision of the last compaction that kept a key which was deleted
/// and put again within exactly that revision. etcd has a bug that loses such a key.
pub(crate) const REPLACED: &[u8] = b"replacedCompactRev";

/// How often a blocked compaction checks whether readers or the backup still block it.
pub(crate) const HOLD_POLL: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Job {
    pub(crate) revision: i64,
    pub(crate) previous: i64,
    /// True if the previous compaction had finished when this one was requested. Otherwise the `HashKV` value
    /// that this compaction computes is incomplete.
    pub(crate) previous_finished: bool,
}

/// Encodes the value of [`SCHEDULED`] and [`FINISHED`].
pub(crate) fn encode_revision(revision: i64) -> Bytes {
    Bytes::copy_from_slice(Revision::new(revision, 0).key().as_bytes())
}

pub(crate) fn decode_revision(value: Option<Bytes>) -> Result<Option<i64>> {
    value.map(|value| Ok(RevKey::decode(&value)?.revision().main)).transpose()
}

/// Looks up the `Meta` table entry `name` ([`SCHEDULED`] or [`FINISHED`]), and decodes it as a compaction's
/// revision. Returns `None` if there is no such entry.
pub(crate) fn stored_revision(tables: &Tables, name: &[u8]) -> Result<Option<i64>> {
    decode_revision(tables.get(Table::Meta, name))
}

/// The compactions that are waiting for the compaction thread. Callers can block until one has finished.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    state: Mutex<QueueState>,
    // Signalled at every change of the state.
    changed: Condvar,
    waiters: AtomicUsize,
}

/// While this exists, someone is waiting for the running compaction, so it skips its optional pauses.
pub(crate) struct Waiter<'a>(&'a Queue);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Debug, Default)]
struct QueueState {
    jobs: VecDeque<Job>,
    busy: bool,
    /// Tells the running job to stop early.
    interrupted: bool,
    stopped: bool,
    /// The revision of the newest finished compaction.
    finished: i64,
    failure: Option<String>,
}

impl Queue {
    pub(crate) fn extend(&self, jobs: impl IntoIterator<Item = Job>) {
        self.state.lock().jobs.extend(jobs);
        self.changed.notify_all();
    }

    /// Sets the revision of the last finished compaction, after the store is opened or a snapshot is
    /// installed.
    pub(crate) fn set_finished(&self, revision: i64) {
        self.state.lock().finished = revision;
        self.changed.notify_all();
    }

    /// Registers a caller that waits for the running compaction, which then skips its optional pauses.
    pub(crate) fn add_waiter(&self) -> Waiter<'_> {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        Waiter(self)
    }

    /// Returns true if a caller or a queued compaction is waiting for the running one, which should then
    /// hurry.
    pub(crate) fn is_urgent(&self) -> bool {
        self.waiters.load(Ordering::Relaxed) > 0 || !self.state.lock().jobs.is_empty()
    }

    /// Blocks until the compaction at `revision` has finished, or the store has closed or failed.
    pub(crate) fn wait(&self, revision: i64) {
        let _waiter = self.add_waiter();
        let mut state = self.state.lock();
        while state.finished < revision && !state.stopped && state.failure.is_none() {
            self.changed.wait(&mut state);
        }
    }

    /// Like [`wait`](Queue::wait), but calls `is_held` periodically and gives up once it returns true.
    pub(crate) fn wait_unless(&self, revision: i64, mut is_held: impl FnMut() -> bool) {
        let _waiter = self.add_waiter();
        let mut state = self.state.lock();
        while state.finished < revision && !state.stopped && state.failure.is_none() && !is_held() {
            self.changed.wait_for(&mut state, HOLD_POLL);
        }
    }

    /// Discards the queued compactions, interrupts the running one, and waits until it has stopped. The
    /// caller must not queue any at the same time.
    pub(crate) fn interrupt(&self) {
        let mut state = self.state.lock();
        state.jobs.clear();
        state.interrupted = true;
        self.changed.notify_all();
        while state.busy {
            self.changed.wait(&mut state);
        }
        state.interrupted = false;
    }

    /// Interrupts the running job and makes the compaction thread exit.
    pub(crate) fn stop(&self) {
        let mut state = self.state.lock();
        state.stopped = true;
        state.interrupted = true;
        self.changed.notify_all();
    }

    /// The error that stopped the compaction thread, if any.
    pub(crate) fn failure(&self) -> Option<String> {
        self.state.lock().failure.clone()
    }

    pub(crate) fn next(&self) -> Option<Job> {
        let mut state = self.state.lock();
        loop {
            if state.stopped {
                return None;
            }
            if let Some(job) = state.jobs.pop_front() {
                state.busy = true;
                return Some(job);
            }
            self.changed.wait(&mut state);
        }
    }

    pub(crate) fn done(&self, outcome: std::result::Result<Option<i64>, String>) {
        let mut state = self.state.lock();
        state.busy = false;
        match outcome {
            Ok(revision) => state.finished = state.finished.max(revision.unwrap_or(0)),
            Err(failure) => {
                state.failure.get_or_insert(failure);
                state.stopped = true;
            }
        }
        self.changed.notify_all();
    }

    pub(crate) fn is_idle(&self) -> bool {
        !self.state.lock().busy
    }

    /// Sleeps for `time` or until an interruption. Returns true if it was interrupted.
    pub(crate) fn pause(&self, time: Duration) -> bool {
        let deadline = Instant::now() + time;
        let mut state = self.state.lock();
        while !state.interrupted {
            if self.changed.wait_until(&mut state, deadline).timed_out() {
                return state.interrupted;
            }
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_is_urgent_only_while_a_caller_or_another_job_waits() {
        let queue = Queue::default();
        let job = Job { revision: 2, previous: 1, previous_finished: true };
        queue.extend([job, job]);
        queue.next().expect("the first job");
        assert!(queue.is_urgent());
        queue.next().expect("the second job");
        assert!(!queue.is_urgent());
        let waiter = queue.add_waiter();
        assert!(queue.is_urgent());
        drop(waiter);
        assert!(!queue.is_urgent());
    }
}
