//! The compactions that wait for their thread, and their keys in the store.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex};

use crate::backend::schema::Table;
use crate::error::Result;
use crate::revision::{RevKey, Revision};
use crate::storage::ledger::Entries;

/// Key in [`Table::Meta`]: the revision that a compaction must reach, encoded as a
/// revision.
pub(crate) const SCHEDULED: &[u8] = b"scheduledCompactRev";
/// Key in [`Table::Meta`]: the revision that the last finished compaction reached.
pub(crate) const FINISHED: &[u8] = b"finishedCompactRev";
/// Key in [`Table::Meta`] while a compaction waits for the backup: its revision. It has
/// removed no records so far.
pub(crate) const WAITING: &[u8] = b"waitingCompactRev";
/// Key in [`Table::Meta`]: the last compaction whose revision had deleted a key and put it again.
pub(crate) const REPLACED: &[u8] = b"replacedCompactRev";

/// Interval at which a job checks if it is still held back.
pub(crate) const HOLD_POLL: Duration = Duration::from_millis(10);

/// One compaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Job {
    /// The new compacted revision.
    pub(crate) revision: i64,
    /// The previous compacted revision.
    pub(crate) previous: i64,
    /// True if the previous compaction had finished. Only then does this one's hash cover all
    /// records that it should.
    pub(crate) previous_finished: bool,
}

/// Encodes the value of [`SCHEDULED`] and [`FINISHED`].
pub(crate) fn encode_revision(revision: i64) -> Bytes {
    Bytes::copy_from_slice(Revision::new(revision, 0).key().as_bytes())
}

/// Decodes a value of [`encode_revision`].
pub(crate) fn decode_revision(value: Option<Bytes>) -> Result<Option<i64>> {
    value.map(|value| Ok(RevKey::decode(&value)?.revision().main)).transpose()
}

/// Returns the revision that `tables` have under [`SCHEDULED`] or [`FINISHED`].
pub(crate) fn stored_revision(tables: &Entries, name: &[u8]) -> Result<Option<i64>> {
    let mut entries = tables.iter();
    let entry = entries.find(|(table, key, _)| *table == Table::Meta && key == name);
    decode_revision(entry.map(|(_, _, value)| value.clone()))
}

/// The waiting jobs. Callers can wait for their end.
#[derive(Debug, Default)]
pub(crate) struct Queue {
    state: Mutex<QueueState>,
    // Signalled at every change of the state.
    changed: Condvar,
    waiters: AtomicUsize,
}

/// Marks the running job as [urgent](Queue::is_urgent) until it is dropped.
pub(crate) struct Waiter<'a>(&'a Queue);

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.0.waiters.fetch_sub(1, Ordering::Relaxed);
    }
}

#[derive(Debug, Default)]
struct QueueState {
    jobs: VecDeque<Job>,
    /// True while a job runs.
    busy: bool,
    /// True if the running job must end early.
    interrupted: bool,
    stopped: bool,
    /// The highest finished revision.
    finished: i64,
    failure: Option<String>,
}

impl Queue {
    /// Adds jobs, in order of revision.
    pub(crate) fn extend(&self, jobs: impl IntoIterator<Item = Job>) {
        self.state.lock().jobs.extend(jobs);
        self.changed.notify_all();
    }

    /// Sets the revision that was finished before the store was opened or replaced.
    pub(crate) fn set_finished(&self, revision: i64) {
        self.state.lock().finished = revision;
        self.changed.notify_all();
    }

    /// Registers a caller that waits for the running job.
    pub(crate) fn add_waiter(&self) -> Waiter<'_> {
        self.waiters.fetch_add(1, Ordering::Relaxed);
        Waiter(self)
    }

    /// Returns true if a caller or another job waits for the running job.
    pub(crate) fn is_urgent(&self) -> bool {
        self.waiters.load(Ordering::Relaxed) > 0 || !self.state.lock().jobs.is_empty()
    }

    /// Blocks until a job has reached `revision`, or the store stops.
    pub(crate) fn wait(&self, revision: i64) {
        let _waiter = self.add_waiter();
        let mut state = self.state.lock();
        while state.finished < revision && !state.stopped && state.failure.is_none() {
            self.changed.wait(&mut state);
        }
    }

    /// Like [`wait`](Queue::wait), but returns early if `is_held` reports that no job can continue.
    pub(crate) fn wait_unless(&self, revision: i64, mut is_held: impl FnMut() -> bool) {
        let _waiter = self.add_waiter();
        let mut state = self.state.lock();
        while state.finished < revision && !state.stopped && state.failure.is_none() && !is_held() {
            self.changed.wait_for(&mut state, HOLD_POLL);
        }
    }

    /// Drops the waiting jobs and interrupts the running one. Returns when no job runs. The caller
    /// must not add jobs at the same time.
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

    /// Ends the thread.
    pub(crate) fn stop(&self) {
        let mut state = self.state.lock();
        state.stopped = true;
        state.interrupted = true;
        self.changed.notify_all();
    }

    /// The error that ended the thread.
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

    /// Returns true if no job runs.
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
