//! Segment rewrites: reclaim the disk space of compacted records, and replace damaged segments.
//!
//! ```text
//! 1  choose the emptiest segment, and small neighbours
//! 2  copy their live records to a new segment, seal it and sync it
//! 3  put it in their place in memory; readers use it from then on
//! 4  wait for a commit, which changes the manifest and removes the old files
//! ```
//!
//! A crash before the commit leaves the old segments, and the new file is removed later. No reader,
//! writer or compaction waits for a rewrite, and it needs disk space for one segment.
//!
//! The rewrite thread checks for work after each commit, and runs at most half of the time. A defragmentation
//! rewrites every segment that has dead records, without pausing.

mod plan;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::backend::Page;
use crate::error::{Error, Result, catch_panic};
use crate::storage::pipeline::WriteBack;
use crate::storage::records::Records;
use crate::storage::segments::{SegmentSize, Segments};

/// Limits on how much a segment rewrite copies and syncs in one step. A long sync would delay Raft log syncs.
const STEP: Page = Page { pairs: 8192, bytes: 1 << 20 };
/// Time until a rewrite is tried again after it has failed.
const RETRY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Defragmented {
    pub before: u64,
    pub after: u64,
}

/// Whether a rewrite pauses between its steps, as it does in the background, or runs at full speed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    Background,
    Full,
}

impl Records {
    /// Rewrites every segment file that contains compacted records, to reclaim their space immediately.
    ///
    /// Fails with [`Error::NoRoom`] or [`Error::Io`] if a copy cannot be written, which leaves the store
    /// usable, and with [`Error::Superseded`] if a snapshot is about to be installed. Also fails if the store
    /// has closed or failed.
    pub(crate) fn defragment(&self) -> Result<Defragmented> {
        let write_back = &self.write_back;
        let _rebuild = write_back.rebuild_guard();
        write_back.commit_now()?;
        let before = write_back.disk_bytes();
        let segments = write_back.segments();
        let mut sizes = segments.sizes();
        sizes.retain(|size| size.dead_bytes > 0);
        // Start with the emptiest segments: they need the least free space, and free some for the others.
        sizes.sort_by_key(|size| size.live_bytes);
        for id in sizes.iter().map(|size| size.id) {
            let sizes = segments.sizes();
            if let Some(number) = sizes.iter().position(|size| size.id == id) {
                write_back.rewrite(&segments, number, Pace::Full)?;
            }
        }
        write_back.shrink_engine()?;
        let after = write_back.disk_bytes();
        Ok(Defragmented { before, after })
    }
}

impl WriteBack {
    /// Wakes the background thread that reclaims disk space, if there is work for it.
    pub(crate) fn request_rewrite(&self) -> Result<()> {
        if self.segment_due(&self.segments())?.is_some() || self.is_shrink_due()? {
            self.wake_rewrite_thread();
        }
        Ok(())
    }

    pub(crate) fn wake_rewrite_thread(&self) {
        self.control.lock().is_rewrite_wanted = true;
        self.wake_rewriter.notify_all();
    }

    /// Returns true if the database files should be shrunk: many entries, such as leases, have been deleted,
    /// and the store uses over half of its capacity. Below that, the space is kept for reuse, because
    /// shrinking blocks commits.
    fn is_shrink_due(&self) -> Result<bool> {
        let peak = self.entry_bytes_peak.load(Ordering::Relaxed);
        let freed = peak.saturating_sub(self.entry_bytes.load(Ordering::Relaxed));
        let size = self.disk_bytes();
        if freed <= (peak / 8).max(size / 200) {
            return Ok(false);
        }
        let free = self.segments().free_bytes()?;
        let capacity = size.saturating_add(free).min(self.quota.load(Ordering::Relaxed));
        // Shrinking moves entries and needs free space. Running out of it would fail the store.
        Ok(size > capacity / 2 && free > 4 * (peak - freed) + STEP.bytes as u64)
    }

    fn shrink_engine(&self) -> Result<()> {
        let generation = self.lock_generation()?;
        self.fail_unless_closed(generation.engine.shrink())?;
        self.entry_bytes_peak.store(0, Ordering::Relaxed);
        self.update_sizes(&generation)
    }

    /// Returns the index of the segment file to rewrite next, if any. A damaged file has priority once good
    /// copies of all its damaged records are available.
    fn segment_due(&self, segments: &Segments) -> Result<Option<usize>> {
        let sizes = segments.sizes();
        let damaged = {
            let damage = segments.damage.lock();
            if damage.wanted.is_empty() {
                sizes.iter().position(|size| damage.segments.contains(&size.id))
            } else {
                None
            }
        };
        if let Some(number) = damaged
            && segments.free_bytes()? >= room(&sizes[number..=number])
        {
            return Ok(damaged);
        }
        let dead: u64 = sizes.iter().map(|size| size.dead_bytes).sum();
        if dead == 0 {
            return Ok(None);
        }
        let bytes = segments.bytes();
        let quota = self.quota.load(Ordering::Relaxed);
        let capacity = quota.min(bytes.saturating_add(segments.free_bytes()?));
        let allowed = plan::dead_bytes_allowed(bytes.saturating_sub(dead), capacity);
        Ok(plan::emptiest(&sizes, allowed))
    }

    pub(crate) fn run_rewrite_thread(self: &Arc<Self>) {
        while self.wait_for_request() {
            match catch_panic("rewrite", || self.rewrite_next()) {
                Ok(()) | Err(Error::Closed) => continue,
                Err(error @ Error::Failed { .. }) => return self.fail(&error),
                Err(Error::Superseded) => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot reclaim the space of compacted records; retrying")
                }
            }
            self.pause(RETRY);
            self.control.lock().is_rewrite_wanted = true;
        }
    }

    /// Blocks until a rewrite is requested. Returns false if the thread must exit.
    fn wait_for_request(&self) -> bool {
        let mut control = self.control.lock();
        while !control.is_stopping() && !std::mem::take(&mut control.is_rewrite_wanted) {
            self.wake_rewriter.wait(&mut control);
        }
        !control.is_stopping()
    }

    /// Sleeps for `time`, or until the store stops.
    fn pause(&self, time: Duration) {
        let mut control = self.control.lock();
        self.wake_rewriter.wait_while_for(&mut control, |control| !control.is_stopping(), time);
    }

    /// Rewrites at most one segment file. If more are due, the commit of this rewrite requests the next one.
    fn rewrite_next(self: &Arc<Self>) -> Result<()> {
        let _rebuild = self.try_rebuild_guard().ok_or(Error::Superseded)?;
        if self.generation.lock().needs_recovery {
            // Do not rewrite before the first write after a restart, because its crash recovery would delete
            // the new file. The commit of that write requests the rewrite again.
            return Ok(());
        }
        let segments = self.segments();
        match self.segment_due(&segments)? {
            Some(number) => self.rewrite(&segments, number, Pace::Background),
            None if self.is_shrink_due()? => self.shrink_engine(),
            None => Ok(()),
        }
    }

    /// Copies the uncompacted records of the segment at index `number`, and of its small neighbours, to a new
    /// file that replaces them. The caller must hold the `RebuildGuard`.
    fn rewrite(&self, segments: &Segments, number: usize, pace: Pace) -> Result<()> {
        let sizes = segments.sizes();
        let free = segments.free_bytes()?;
        let mut numbers = plan::with_neighbours(&sizes, number, segments.bytes_limit());
        if free < room(&sizes[numbers.clone()]) {
            numbers = number..number + 1;
        }
        let action = "rewrite a segment";
        let needed = room(&sizes[numbers.clone()]);
        if free < needed {
            return Err(Error::NoRoom { action, needed, free });
        }
        if sizes[number].is_open {
            // Hold the lock, so that no commit can follow if the sync fails.
            let _generation = self.lock_generation()?;
            self.fail_unless_closed(segments.seal())?;
        }
        let originals = &segments.sizes()[numbers];
        let copy = segments.begin_copy();
        if let Err(error) = self.copy_live(segments, originals, &copy, pace) {
            return copy.discard().and(Err(error));
        }
        let ids: Vec<u64> = originals.iter().map(|size| size.id).collect();
        self.replace_segments(segments, &ids, copy)?;
        let is_streamed = self.holds.load(Ordering::Acquire) > 0;
        tracing::debug!(is_streamed, "rewrote a segment");
        self.commit_now()?;
        self.wake_repair_task();
        Ok(())
    }

    fn replace_segments(&self, segments: &Segments, ids: &[u64], copy: Segments) -> Result<()> {
        if segments.replace(ids, &copy) {
            return Ok(());
        }
        copy.discard().and(Err(self.abandon("rewrite")))
    }

    /// Records that `work` was abandoned because it would have lost a record. The store keeps running,
    /// because such a bug would otherwise stop all members at once.
    pub(crate) fn abandon(&self, work: &'static str) -> Error {
        *self.abandoned.lock() = Some(work);
        Error::Abandoned { work }
    }

    fn copy_live(
        &self,
        segments: &Segments,
        originals: &[SegmentSize],
        copy: &Segments,
        pace: Pace,
    ) -> Result<()> {
        let mut next = Some(originals[0].first);
        let last = originals[originals.len() - 1].last;
        while let Some(from) = next {
            // Yield to a waiting snapshot, because no log entry can be applied until it is installed.
            if self.installs_waiting.load(Ordering::Acquire) > 0 {
                return Err(Error::Superseded);
            }
            if self.control.lock().is_stopping() {
                return Err(Error::Closed);
            }
            let started = Instant::now();
            let records = self.read_with_repair(segments, || segments.scan(from, last, STEP))?;
            next = records.last().and_then(|(last, _)| last.key.revision().next());
            copy.append_hashed(&records, usize::MAX)?;
            copy.sync()?;
            if pace == Pace::Background {
                self.pause(started.elapsed());
            }
        }
        copy.seal()
    }
}

/// Returns the free disk space required to rewrite these segment files: twice the size of their uncompacted
/// records, which leaves space for the new file's index and for the Raft log.
fn room(sizes: &[SegmentSize]) -> u64 {
    2 * sizes.iter().map(|it| it.live_bytes).sum::<u64>()
}

#[cfg(test)]
mod tests;
