//! The state that the handles of the [records](crate::storage::records) and the [flush
//! thread](crate::storage::flush) share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::Waker;
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use foldhash::quality::FixedState;
use parking_lot::{Condvar, FairMutex, FairMutexGuard, Mutex, RwLock};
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
/// The cache is split into shards, so that threads rarely wait for each other. It cannot hold a value that is
/// larger than a shard, which limits their number.
const CACHE_SHARDS_PER_THREAD: usize = 4;
const CACHE_SHARDS_MAX: usize = 64;

type Cache = quick_cache::sync::Cache<Revision, Bytes, Weight, FixedState>;

/// The state of the write-behind path from memory to disk, shared by all handles and background threads.
pub(crate) struct WriteBack {
    pub(crate) options: Options,
    /// `None` once closed.
    pub(crate) directory: Mutex<Option<Directory>>,
    /// The segment files in use. `generation` has them too, but readers use this field to avoid that lock.
    segments: RwLock<Arc<Segments>>,
    pub(crate) tail: RwLock<Tail>,
    pub(crate) cache: Cache,
    pub(crate) replaced: Mutex<Replaced>,
    /// The store's open files. Locked while a thread writes to them. Installing a snapshot replaces them.
    /// The lock is fair, or a flush with a backlog would never let a rewrite or a scrub have it.
    pub(crate) generation: FairMutex<Generation>,
    /// Requests to the flush thread, and its progress. To avoid deadlock, never lock it while `tail` is
    /// locked.
    pub(crate) control: Mutex<Control>,
    /// Wakes the flush thread when there are changes to write.
    pub(crate) wake: Condvar,
    /// Signalled by the flush thread after each write or commit, for threads that wait for space or
    /// durability.
    pub(crate) progress: Condvar,
    /// Wakes the rewrite thread when a segment should be rewritten, or the store stops.
    pub(crate) wake_rewriter: Condvar,
    pub(crate) failed: AtomicBool,
    pub(crate) purgeable: Arc<AtomicU64>,
    pub(crate) engine_bytes: AtomicU64,
    /// Estimated bytes that the metadata database's entries use, without its free space. `entry_bytes_peak`
    /// is the highest value since the database files were last shrunk.
    pub(crate) entry_bytes: AtomicU64,
    pub(crate) entry_bytes_peak: AtomicU64,
    segment_bytes: AtomicU64,
    pub(crate) live_bytes: AtomicU64,
    pub(crate) tombstone_bytes: AtomicU64,
    /// The store's size limit in bytes. The space of compacted revisions is reclaimed sooner near this limit.
    pub(crate) quota: AtomicU64,
    /// Number of bytes that the next commit may need on the disk.
    pub(crate) flush_room: AtomicU64,
    pub(crate) holds: AtomicUsize,
    /// Locked while a compaction removes a batch of records, so that a starting snapshot or hash can wait for
    /// it.
    pub(crate) batch_gate: Mutex<()>,
    /// Number of times that a snapshot has replaced the content.
    pub(crate) installs: AtomicU64,
    /// True while a snapshot installation or a segment rewrite is creating files. Only one may run at a time.
    pub(crate) rebuilding: Mutex<bool>,
    /// Signalled when `rebuilding` becomes false.
    pub(crate) rebuilt: Condvar,
    /// Number of snapshot installations that are waiting to begin. A running rewrite yields to them.
    pub(crate) installs_waiting: AtomicUsize,
    /// "compaction" or "rewrite", if one was abandoned because it would have lost a record.
    pub(crate) abandoned: Mutex<Option<&'static str>>,
    /// Wakes the task that fetches good copies of damaged records from peers; see [repairs](crate::repair).
    /// `patient_readers` counts the reads that are waiting for those copies.
    pub(crate) repair_task: Mutex<Option<Waker>>,
    pub(crate) patient_readers: AtomicUsize,
    pub(crate) threads: Mutex<Vec<JoinHandle<()>>>,
}

/// The exclusive right to create new files for a snapshot installation or a segment rewrite, until dropped.
pub(crate) struct RebuildGuard(Arc<WriteBack>);

impl Drop for RebuildGuard {
    fn drop(&mut self) {
        *self.0.rebuilding.lock() = false;
        self.0.rebuilt.notify_all();
    }
}

/// Requests to the flush thread, and its progress. The counters count the batches of changes ("flush units",
/// one per `Writer::commit`) since the store was opened.
#[derive(Debug, Default)]
pub(crate) struct Control {
    /// The flush thread must write until this many batches are in the files, because a caller is waiting for
    /// them. `flush_wanted` is the number that must also be synced.
    pub(crate) write_wanted: u64,
    pub(crate) flush_wanted: u64,
    /// Number of committed batches that have become durable since the store was opened.
    pub(crate) durable_count: u64,
    /// True if the thread that reclaims disk space by rewriting segment files has work.
    pub(crate) is_rewrite_wanted: bool,
    pub(crate) closing: bool,
    pub(crate) ended: bool,
    /// The first fatal error, after which nothing is written.
    pub(crate) failure: Option<String>,
}

impl Control {
    /// Returns true if the store is closing or has failed, so that no new work may begin.
    pub(crate) fn is_stopping(&self) -> bool {
        self.closing || self.failure.is_some()
    }
}

/// Revisions whose values were overwritten or deleted, and should be evicted from the value cache. Eviction
/// lags one write batch behind, because watchers may still ask for the previous value.
#[derive(Debug, Default)]
pub(crate) struct Replaced {
    recent: Vec<Revision>,
    older: Vec<Revision>,
}

impl Replaced {
    pub(crate) fn add(&mut self, revision: Revision) {
        self.recent.push(revision);
    }

    /// Returns the revisions to evict from the cache with the current write batch.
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

fn new_cache(options: &Options) -> Cache {
    let sizes = quick_cache::OptionsBuilder::new()
        .estimated_items_capacity(options.cache_bytes / USUAL_VALUE)
        .weight_capacity(options.cache_bytes as u64)
        .shards((options.reader_threads * CACHE_SHARDS_PER_THREAD).min(CACHE_SHARDS_MAX))
        .build()
        .expect("both capacities are set");
    Cache::with_options(sizes, Weight, FixedState::default(), DefaultLifecycle::default())
}

impl WriteBack {
    pub(crate) fn new(
        directory: Directory,
        generation: Generation,
        options: Options,
    ) -> Result<Self> {
        let write_back = WriteBack {
            engine_bytes: AtomicU64::new(0),
            entry_bytes: AtomicU64::new(0),
            // The real peak before the restart is unknown, so estimate it from the size of the database
            // files.
            entry_bytes_peak: AtomicU64::new(generation.engine_bytes()? / 2),
            segment_bytes: AtomicU64::new(0),
            live_bytes: AtomicU64::new(0),
            tombstone_bytes: AtomicU64::new(0),
            quota: AtomicU64::new(u64::MAX),
            flush_room: AtomicU64::new(0),
            directory: Mutex::new(Some(directory)),
            segments: RwLock::new(generation.segments.clone()),
            tail: RwLock::new(Tail::after(&generation.committed.clone().unwrap_or_default())),
            cache: new_cache(&options),
            replaced: Mutex::default(),
            generation: FairMutex::new(generation),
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
            repair_task: Mutex::default(),
            patient_readers: AtomicUsize::new(0),
            threads: Mutex::default(),
            options,
        };
        write_back.update_sizes(&write_back.generation.lock())?;
        Ok(write_back)
    }

    /// Returns the current segments. They stay readable even if a snapshot then replaces them.
    pub(crate) fn segments(&self) -> Arc<Segments> {
        self.segments.read().clone()
    }

    /// Locks the store's files for writing. Fails with [`Error::Failed`] if the store has failed.
    pub(crate) fn lock_generation(&self) -> Result<FairMutexGuard<'_, Generation>> {
        let generation = self.generation.lock();
        match self.control.lock().failure.clone() {
            Some(message) => Err(Error::Failed { message }),
            None => Ok(generation),
        }
    }

    /// Switches readers to the files of a newly installed snapshot, and resets the write queue, the value
    /// cache and the cached sizes. The caller must hold the lock on `self.generation`.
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

    /// Stops all writing, because the content of the disk is unknown after `error`. Only the first error is
    /// reported.
    pub(crate) fn fail(&self, error: &Error) {
        if self.failed.swap(true, Ordering::AcqRel) {
            return;
        }
        tracing::error!(%error, "the store has failed and accepts no more writes");
        // Call `on_fault` first, so that it receives the root cause before other threads report follow-up
        // errors.
        if let Some(on_fault) = &self.options.on_fault {
            on_fault(error);
        }
        self.control.lock().failure = Some(error.to_string());
        self.wake.notify_all();
        self.wake_rewriter.notify_all();
        self.progress.notify_all();
    }

    /// Passes `result` on. If it reports damaged files, first marks the store as failed, which stops all
    /// writes.
    pub(crate) fn report_damage<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(error @ Error::Corrupt { .. }) = &result {
            self.fail(error);
        }
        result
    }

    /// Fails the store if `result`, the outcome of changing its files, is any error other than
    /// [`Error::Closed`].
    pub(crate) fn fail_unless_closed(&self, result: Result<()>) -> Result<()> {
        match &result {
            Ok(()) | Err(Error::Closed) => {}
            Err(error) => self.fail(error),
        }
        result
    }

    pub(crate) fn update_sizes(&self, generation: &Generation) -> Result<()> {
        self.update_segment_sizes(generation);
        let bytes = generation.engine_bytes()?;
        self.engine_bytes.store(bytes, Ordering::Relaxed);
        let in_use = generation.entry_bytes().min(bytes);
        self.entry_bytes.store(in_use, Ordering::Relaxed);
        self.entry_bytes_peak.fetch_max(in_use, Ordering::Relaxed);
        Ok(())
    }

    /// Refreshes the cached sizes of the segment files. This is cheap: unlike measuring the metadata
    /// database, it needs no system call.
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

    /// Like [`rebuild_guard`](WriteBack::rebuild_guard), but returns `None` if another thread holds the guard
    /// or a snapshot installation is waiting for it.
    pub(crate) fn try_rebuild_guard(self: &Arc<Self>) -> Option<RebuildGuard> {
        let is_taken = self.installs_waiting.load(Ordering::Acquire) > 0
            || std::mem::replace(&mut *self.rebuilding.lock(), true);
        (!is_taken).then(|| RebuildGuard(Arc::clone(self)))
    }

    /// Waits until no snapshot installation or segment rewrite is running, and excludes them until the guard
    /// is dropped.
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
