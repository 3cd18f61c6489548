//! The state that the handles of the [records](crate::storage::records) and the [flush
//! thread](crate::storage::flush) share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Waker;
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use foldhash::quality::FixedState;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
use quick_cache::Weighter;
use quick_cache::sync::DefaultLifecycle;

use crate::error::{Error, Result};
use crate::options::{Access, Options};
use crate::revision::Revision;
use crate::storage::directory::Directory;
use crate::storage::generation::Generation;
use crate::storage::segments::Segments;
use crate::storage::tail::Tail;

/// Memory that the cache needs for an entry besides its value.
const CACHE_OVERHEAD: usize = 96;
/// Size of a typical value. The cache uses it to estimate its number of entries.
const USUAL_VALUE: usize = 400;

type Cache = quick_cache::sync::Cache<Revision, Bytes, Weight, FixedState>;

/// Writes changes from the tail to the disk. The handles and the threads share it.
pub(crate) struct WriteBack {
    pub(crate) options: Options,
    /// `None` once closed.
    pub(crate) directory: Mutex<Option<Directory>>,
    /// The segments of `generation`, for readers.
    segments: RwLock<Arc<Segments>>,
    pub(crate) tail: RwLock<Tail>,
    pub(crate) cache: Cache,
    pub(crate) replaced: Mutex<Replaced>,
    /// A thread locks it while it writes or commits. An installed snapshot replaces it.
    pub(crate) generation: Mutex<Generation>,
    /// Must not be locked while `tail` is locked.
    pub(crate) control: Mutex<Control>,
    /// Writers signal it, and the flush thread waits.
    pub(crate) wake: Condvar,
    /// The flush thread signals it, and writers wait.
    pub(crate) progress: Condvar,
    /// The flush thread signals it, and the rewrite thread waits.
    pub(crate) wake_rewriter: Condvar,
    pub(crate) failed: AtomicBool,
    pub(crate) purgeable: Arc<AtomicU64>,
    pub(crate) engine_bytes: AtomicU64,
    /// The part of them that is in use, and its peak since the engine was last shrunk.
    pub(crate) entry_bytes: AtomicU64,
    pub(crate) entry_bytes_peak: AtomicU64,
    segment_bytes: AtomicU64,
    pub(crate) live_bytes: AtomicU64,
    pub(crate) tombstone_bytes: AtomicU64,
    /// The size that dead records must not make the store reach.
    pub(crate) quota: AtomicU64,
    /// Number of bytes that the next commit may need on the disk.
    pub(crate) flush_room: AtomicU64,
    pub(crate) holds: AtomicUsize,
    /// A compaction locks it during a batch, so that a new hold can wait for its end.
    pub(crate) batch_gate: Mutex<()>,
    /// Number of times that a snapshot has replaced the content.
    pub(crate) installs: AtomicU64,
    /// True while an installation or a rewrite makes new files.
    pub(crate) rebuilding: Mutex<bool>,
    /// Signalled when `rebuilding` becomes false.
    pub(crate) rebuilt: Condvar,
    /// Number of installations that wait to begin. A rewrite is cancelled for them.
    pub(crate) installs_waiting: AtomicUsize,
    /// The kind of the last work that has failed its own check.
    pub(crate) abandoned: Mutex<Option<&'static str>>,
    /// The task of the owner that [mends](crate::mend) records, and the number of patient reads that wait.
    pub(crate) mender: Mutex<Option<Waker>>,
    pub(crate) patient_readers: AtomicUsize,
    pub(crate) threads: Mutex<Vec<JoinHandle<()>>>,
}

/// Marks the store's generations as being rebuilt until it is dropped.
pub(crate) struct RebuildGuard(Arc<WriteBack>);

impl Drop for RebuildGuard {
    fn drop(&mut self) {
        *self.0.rebuilding.lock() = false;
        self.0.rebuilt.notify_all();
    }
}

/// Signals between writers and the flush thread. Units are numbered from the start.
#[derive(Debug, Default)]
pub(crate) struct Control {
    /// Number of units that a caller wants to have written, or durable.
    pub(crate) write_wanted: u64,
    pub(crate) flush_wanted: u64,
    /// Number of durable units.
    pub(crate) durable_count: u64,
    /// True if the rewrite thread has work.
    pub(crate) is_rewrite_wanted: bool,
    pub(crate) closing: bool,
    /// True once the thread has ended.
    pub(crate) ended: bool,
    /// The first fault.
    pub(crate) failure: Option<String>,
}

impl Control {
    /// Returns true if no more work may begin.
    pub(crate) fn is_stopping(&self) -> bool {
        self.closing || self.failure.is_some()
    }
}

/// Revisions of replaced pairs, which leave the value cache, because they are rarely read again. Watchers
/// may want the newest, so each stays until the batch after the next.
#[derive(Debug, Default)]
pub(crate) struct Replaced {
    recent: Vec<Revision>,
    older: Vec<Revision>,
}

impl Replaced {
    pub(crate) fn add(&mut self, revision: Revision) {
        self.recent.push(revision);
    }

    /// Returns the revisions that leave the cache with the present batch.
    pub(crate) fn take(&mut self) -> Vec<Revision> {
        std::mem::replace(&mut self.older, std::mem::take(&mut self.recent))
    }
}

#[derive(Clone)]
pub(crate) struct Weight;

impl Weighter<Revision, Bytes> for Weight {
    fn weight(&self, _: &Revision, value: &Bytes) -> u64 {
        (value.len() + CACHE_OVERHEAD) as u64
    }
}

impl WriteBack {
    pub(crate) fn new(
        directory: Directory,
        generation: Generation,
        options: Options,
    ) -> Result<Self> {
        let cache_bytes = options.cache_bytes;
        let write_back = WriteBack {
            engine_bytes: AtomicU64::new(0),
            entry_bytes: AtomicU64::new(0),
            // The last process may have filled the engine.
            entry_bytes_peak: AtomicU64::new(generation.engine_bytes()? / 2),
            segment_bytes: AtomicU64::new(0),
            live_bytes: AtomicU64::new(0),
            tombstone_bytes: AtomicU64::new(0),
            quota: AtomicU64::new(u64::MAX),
            flush_room: AtomicU64::new(0),
            directory: Mutex::new(Some(directory)),
            segments: RwLock::new(generation.segments.clone()),
            tail: RwLock::new(Tail::after(&generation.committed.clone().unwrap_or_default())),
            cache: Cache::with(
                cache_bytes / USUAL_VALUE,
                cache_bytes as u64,
                Weight,
                FixedState::default(),
                DefaultLifecycle::default(),
            ),
            replaced: Mutex::default(),
            generation: Mutex::new(generation),
            control: Mutex::new(Control::default()),
            wake: Condvar::new(),
            progress: Condvar::new(),
            wake_rewriter: Condvar::new(),
            failed: AtomicBool::new(false),
            purgeable: Arc::new(AtomicU64::new(0)),
            holds: AtomicUsize::new(0),
            batch_gate: Mutex::new(()),
            installs: AtomicU64::new(0),
            rebuilding: Mutex::new(false),
            rebuilt: Condvar::new(),
            installs_waiting: AtomicUsize::new(0),
            abandoned: Mutex::default(),
            mender: Mutex::default(),
            patient_readers: AtomicUsize::new(0),
            threads: Mutex::default(),
            options,
        };
        write_back.update_sizes(&write_back.generation.lock())?;
        Ok(write_back)
    }

    /// Returns the current segments. They stay readable after an installation.
    pub(crate) fn segments(&self) -> Arc<Segments> {
        self.segments.read().clone()
    }

    /// Locks the generation for a change.
    ///
    /// Errors: [`Error::Failed`] after a fault, because nothing may be written then.
    pub(crate) fn lock_generation(&self) -> Result<MutexGuard<'_, Generation>> {
        let generation = self.generation.lock();
        match self.control.lock().failure.clone() {
            Some(message) => Err(Error::Failed { message }),
            None => Ok(generation),
        }
    }

    /// Resets the state for `generation`, which has replaced the content. The caller must have it locked.
    pub(crate) fn replaced(&self, generation: &Generation) -> Result<()> {
        let durable = generation.committed.clone().unwrap_or_default();
        self.installs.fetch_add(1, Ordering::AcqRel);
        *self.segments.write() = generation.segments.clone();
        let count = {
            let mut tail = self.tail.write();
            tail.replace(&durable);
            self.cache.clear();
            tail.closed_count()
        };
        self.purgeable.store(durable.position.index, Ordering::Release);
        self.control.lock().durable_count = count;
        self.progress.notify_all();
        self.update_sizes(generation)
    }

    /// Stops all writing, because the content of the disk is unknown after a fault. Reports the first
    /// fault.
    pub(crate) fn fail(&self, error: &Error) {
        if self.failed.swap(true, Ordering::AcqRel) {
            return;
        }
        tracing::error!(%error, "the store has failed and accepts no more writes");
        // First, so that the owner learns the cause before its consequences.
        if let Some(on_fault) = &self.options.on_fault {
            on_fault(error);
        }
        self.control.lock().failure = Some(error.to_string());
        self.wake.notify_all();
        self.wake_rewriter.notify_all();
        self.progress.notify_all();
    }

    /// Fails the store if `result` shows that its files are damaged.
    pub(crate) fn report_damage<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(error @ Error::Corrupt { .. }) = &result {
            self.fail(error);
        }
        result
    }

    /// Fails the store if a change of its files has failed, unless it was closed before.
    pub(crate) fn fail_unless_closed(&self, result: Result<()>) -> Result<()> {
        match &result {
            Ok(()) | Err(Error::Closed) => {}
            Err(error) => self.fail(error),
        }
        result
    }

    /// Updates all sizes.
    pub(crate) fn update_sizes(&self, generation: &Generation) -> Result<()> {
        self.update_segment_sizes(generation);
        let bytes = generation.engine_bytes()?;
        self.engine_bytes.store(bytes, Ordering::Relaxed);
        let in_use = generation.entry_bytes().min(bytes);
        self.entry_bytes.store(in_use, Ordering::Relaxed);
        self.entry_bytes_peak.fetch_max(in_use, Ordering::Relaxed);
        Ok(())
    }

    /// Updates the sizes that need no system call.
    pub(crate) fn update_segment_sizes(&self, generation: &Generation) {
        let segments = &generation.segments;
        self.tombstone_bytes.store(segments.tombstone_bytes(), Ordering::Relaxed);
        self.segment_bytes.store(segments.bytes(), Ordering::Relaxed);
        self.live_bytes.store(segments.live_bytes(), Ordering::Relaxed);
        self.flush_room.store(generation.uncommitted_bytes as u64, Ordering::Relaxed);
    }

    /// Number of bytes in the segments and the engine.
    pub(crate) fn disk_bytes(&self) -> u64 {
        self.segment_bytes.load(Ordering::Relaxed) + self.engine_bytes.load(Ordering::Relaxed)
    }

    /// Returns the [`rebuild_guard`](WriteBack::rebuild_guard), or `None` if another thread has it or an
    /// installation waits for it.
    pub(crate) fn try_rebuild_guard(self: &Arc<Self>) -> Option<RebuildGuard> {
        let is_taken = self.installs_waiting.load(Ordering::Acquire) > 0
            || std::mem::replace(&mut *self.rebuilding.lock(), true);
        (!is_taken).then(|| RebuildGuard(Arc::clone(self)))
    }

    /// Waits until no other thread rebuilds the store's generations, and blocks others from doing
    /// so.
    pub(crate) fn rebuild_guard(self: &Arc<Self>) -> RebuildGuard {
        let mut rebuilding = self.rebuilding.lock();
        while *rebuilding {
            self.rebuilt.wait(&mut rebuilding);
        }
        *rebuilding = true;
        drop(rebuilding);
        RebuildGuard(Arc::clone(self))
    }

    pub(crate) fn close(&self) {
        self.control.lock().closing = true;
        self.wake.notify_all();
        self.wake_rewriter.notify_all();
        let threads = std::mem::take(&mut *self.threads.lock());
        for thread in threads {
            if thread.thread().id() != thread::current().id() && thread.join().is_err() {
                tracing::error!("a record storage thread panicked");
            }
        }
        let Some(directory) = self.directory.lock().take() else {
            return;
        };
        let closed = self.generation.lock().engine.close();
        if self.failed.load(Ordering::Acquire) || self.options.access != Access::Write {
            return;
        }
        if let Err(error) = closed.and_then(|()| directory.mark_clean()) {
            tracing::error!(%error, "cannot close the store");
        }
    }
}
