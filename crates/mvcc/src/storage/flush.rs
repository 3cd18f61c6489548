//! The flush thread: writes applied changes to the store's [files](crate::storage::generation), after the log
//! has made them durable.
//!
//! It writes when a [`CHUNK`] of changes is waiting, when the flush interval has passed, or on request. It
//! commits, which makes the writes durable, after [`Options::flush_bytes`](crate::Options::flush_bytes) or
//! [`Options::flush_interval`](crate::Options::flush_interval), and only at the end of a flush unit.
//!
//! A commit writes far more bytes than a few small changes contain, which wears out flash storage. So while
//! changes only [trickle in](Tail::trickle), the commit is delayed by up to [`TRICKLE_INTERVALS`] intervals,
//! but never by more than one interval after the last change.
//!
//! After each flush, the log may be purged up to the position of the flush *before* it. If the last flush
//! turns out to be damaged, the log still has its changes.
//!
//! Any error stops the thread. It is reported once, and nothing is retried or written afterwards: after a
//! failed write the content of the disk is unknown, but the log has everything.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::error::{Error, Result, catch_panic};
use crate::storage::pipeline::{Control, WriteBack};
use crate::storage::tail::{ChunkLimit, Tail};

/// Limits on how much the flush thread writes in one step.
const CHUNK: ChunkLimit = ChunkLimit { changes: 4000, bytes: 1 << 20 };
/// The flush thread starts writing without being asked once this many changes, or bytes, are waiting.
const WRITE_CHANGES: usize = 1000;
const WRITE_BYTES: usize = 1 << 20;
/// While only a few small changes arrive, syncing them to disk is delayed by at most this many flush
/// intervals. The delay reduces wear on flash storage.
const TRICKLE_INTERVALS: u32 = 10;

enum Task {
    Write,
    Flush,
    End,
    /// Another thread has failed the store, so nothing more may be written.
    Abort,
}

impl WriteBack {
    /// Calls `change` on the queue of unwritten changes. If it returns true, meaning that it queued something
    /// that is ready to write, wakes the flush thread when necessary.
    pub(crate) fn change_and_wake(&self, change: impl FnOnce(&mut Tail) -> bool) {
        let wake = {
            let mut tail = self.tail.write();
            let idle = tail.closed_count() == tail.written_count();
            let due = is_due(&tail);
            change(&mut tail) && (idle || (!due && is_due(&tail)))
        };
        if wake {
            drop(self.control.lock()); // avoids a lost wake-up between its check and its wait
            self.wake.notify_all();
        }
    }

    /// Returns true if the committed but unwritten changes exceed their memory limit.
    pub(crate) fn is_full(&self) -> bool {
        self.tail.read().closed_bytes() > self.options.unflushed_bytes_max
    }

    /// Blocks until the unwritten changes are within their memory limit, or the flush thread has stopped.
    pub(crate) fn wait_for_room(&self) {
        if self.is_full() {
            let mut control = self.control.lock();
            while control.failure.is_none() && !control.ended && self.is_full() {
                self.progress.wait(&mut control);
            }
        }
    }

    /// Blocks until all changes committed so far are durable.
    pub(crate) fn flush(&self) -> Result<()> {
        let count = self.tail.read().closed_count();
        let mut control = self.control.lock();
        control.flush_wanted = control.flush_wanted.max(count);
        self.wake.notify_all();
        self.wait(control, |control| control.durable_count >= count)
    }

    /// Blocks until all changes committed so far are written to the segments, though not necessarily synced.
    pub(crate) fn write_out(&self) -> Result<()> {
        let count = self.tail.read().closed_count();
        let mut control = self.control.lock();
        control.write_wanted = control.write_wanted.max(count);
        self.wake.notify_all();
        self.wait(control, |_| self.tail.read().written_count() >= count)
    }

    /// Forces a durable commit, even if no data has changed, and waits for it.
    pub(crate) fn commit_now(&self) -> Result<()> {
        self.tail.write().close_empty();
        self.flush()
    }

    fn wait(
        &self,
        mut control: parking_lot::MutexGuard<'_, Control>,
        done: impl Fn(&Control) -> bool,
    ) -> Result<()> {
        loop {
            if done(&control) {
                return Ok(());
            }
            if let Some(message) = &control.failure {
                return Err(Error::Failed { message: message.clone() });
            }
            if control.ended {
                return Err(Error::Closed);
            }
            self.progress.wait(&mut control);
        }
    }

    pub(crate) fn run_flush_thread(&self) {
        if let Err(error) = catch_panic("flush", || self.write_and_flush()) {
            self.fail(&error);
        }
        self.control.lock().ended = true;
        self.progress.notify_all();
    }

    fn write_and_flush(&self) -> Result<()> {
        // When this thread first noticed a change that is not yet durable.
        let mut since = None;
        loop {
            match self.next_task(&mut since) {
                Task::Write => self.write_closed()?,
                Task::Flush => {
                    self.write_closed()?;
                    self.commit()?;
                    since = None;
                }
                Task::Abort => return Ok(()),
                Task::End => {
                    self.write_closed()?;
                    return self.commit();
                }
            }
        }
    }

    fn next_task(&self, since: &mut Option<Instant>) -> Task {
        let mut control = self.control.lock();
        loop {
            let tail = self.tail.read();
            let written = tail.written_count();
            let due = is_due(&tail);
            let waiting = tail.closed_count() > written;
            let has_written_part = tail.has_written_part();
            drop(tail);
            if control.failure.is_some() {
                return Task::Abort;
            }
            if control.closing {
                return Task::End;
            }
            if has_written_part && !waiting {
                self.wake.wait(&mut control);
                continue;
            }
            if control.flush_wanted > control.durable_count {
                return Task::Flush;
            }
            if due || control.write_wanted > written {
                return Task::Write;
            }
            if !waiting && written <= control.durable_count {
                *since = None;
                self.wake.wait(&mut control);
                continue;
            }
            let first = *since.get_or_insert_with(Instant::now);
            let trickle =
                if written > control.durable_count { None } else { self.tail.read().trickle() };
            let deadline = flush_deadline(first, trickle, self.options.flush_interval);
            if Instant::now() >= deadline {
                return Task::Flush;
            }
            self.wake.wait_until(&mut control, deadline);
        }
    }

    /// Writes all queued batches to the segment files, and syncs whenever enough bytes have accumulated.
    fn write_closed(&self) -> Result<()> {
        let count = self.tail.read().closed_count();
        while self.tail.read().written_count() < count {
            if self.write_chunk()? {
                self.commit()?;
            }
        }
        Ok(())
    }

    /// Writes the next chunk of changes to the segment files. Returns true if it is time to make them
    /// durable.
    fn write_chunk(&self) -> Result<bool> {
        let mut generation = self.lock_generation()?;
        let Some(chunk) = self.tail.read().chunk(CHUNK) else {
            return Ok(false);
        };
        generation.write(&chunk)?;
        self.update_segment_sizes(&generation);
        for (key, value) in &chunk.records {
            if !key.is_tombstone() {
                self.cache.insert(key.revision(), value.clone());
            }
        }
        let replaced = self.replaced.lock().take();
        for revision in replaced {
            self.cache.remove(&revision);
        }

        self.tail.write().written(&chunk);
        let is_due = chunk.ends_unit()
            && (generation.uncommitted_bytes >= self.options.flush_bytes
                || generation.has_many_pending());
        drop(generation);
        drop(self.control.lock());
        self.progress.notify_all();
        Ok(is_due)
    }

    /// Makes everything written so far durable. Does nothing while an atomic group of changes is partly
    /// written.
    fn commit(&self) -> Result<()> {
        let mut generation = self.lock_generation()?;
        if self.tail.read().has_written_part() {
            return Ok(());
        }
        let count = self.tail.read().written_count();
        let started = Instant::now();
        let before = generation.committed_index();
        if generation.commit()? {
            let took = started.elapsed();
            self.update_sizes(&generation)?;
            self.purgeable.store(before, Ordering::Release);
            if let Some(on_flush) = &self.options.on_flush {
                on_flush(before, took);
            }
        }
        drop(generation);
        {
            let mut control = self.control.lock();
            control.durable_count = control.durable_count.max(count);
        }
        self.progress.notify_all();
        self.request_rewrite()
    }
}

fn is_due(tail: &Tail) -> bool {
    tail.closed_changes() >= WRITE_CHANGES || tail.closed_bytes() >= WRITE_BYTES
}

/// Returns when to sync: one `interval` after `first`, the time of the oldest unsynced change. For a slow
/// stream of small changes, the caller passes the newest one's time as `last`, and the interval counts from
/// there, up to `TRICKLE_INTERVALS` intervals after `first`.
fn flush_deadline(first: Instant, last: Option<Instant>, interval: Duration) -> Instant {
    (last.unwrap_or(first) + interval).min(first + interval * TRICKLE_INTERVALS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_trickle_delays_the_commit_for_a_limited_time() {
        let first = Instant::now();
        let at = |seconds| first + Duration::from_secs(seconds);
        let deadlines = [None, Some(at(3)), Some(at(60))]
            .map(|last| flush_deadline(first, last, Duration::from_secs(1)));
        assert_eq!(deadlines, [at(1), at(4), at(10)]);
    }
}
