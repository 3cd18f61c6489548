//! The state that the handles of the [records](crate::records) and the [flush thread](crate::flush)
//! share.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::{self, JoinHandle};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, RwLock};
use quick_cache::Weighter;

use crate::backend::Backend;
use crate::backend::schema::DurablePosition;
use crate::digest::Blocks;
use crate::directory::Directory;
use crate::error::{Error, Result};
use crate::io::Io;
use crate::options::Options;
use crate::revision::Revision;
use crate::tail::Tail;

/// Memory that the cache needs for an entry besides its value.
const CACHE_OVERHEAD: usize = 96;
/// Size of a typical value. The cache uses it to estimate its number of entries.
const USUAL_VALUE: usize = 400;

type Cache = quick_cache::sync::Cache<Revision, Bytes, Weight>;

/// Writes changes from the tail to the engine. The handles and the flush thread share it.
pub(crate) struct WriteBack {
    pub(crate) options: Options,
    /// `None` once closed.
    pub(crate) directory: Mutex<Option<Directory>>,
    /// An installed snapshot replaces it.
    pub(crate) engine: RwLock<Arc<dyn Backend>>,
    /// The digests of the engine's records. They agree with it while `io` is locked.
    pub(crate) blocks: RwLock<Blocks>,
    pub(crate) tail: RwLock<Tail>,
    pub(crate) cache: Cache,
    pub(crate) replaced: Mutex<Replaced>,
    /// The state of the engine's content. A thread locks it while it writes a batch or flushes.
    pub(crate) io: Mutex<Io>,
    /// Must not be locked while `tail` is locked.
    pub(crate) control: Mutex<Control>,
    /// Writers signal it, and the flush thread waits.
    pub(crate) wake: Condvar,
    /// The flush thread signals it, and writers wait.
    pub(crate) progress: Condvar,
    pub(crate) failed: AtomicBool,
    /// True after a flush, until a long read wants the engine to optimize reads.
    pub(crate) needs_optimization: AtomicBool,
    pub(crate) purgeable: Arc<AtomicU64>,
    pub(crate) engine_bytes: AtomicU64,
    pub(crate) live_bytes: AtomicU64,
    /// Number of bytes that the next flush may need on the disk.
    pub(crate) flush_room: AtomicU64,
    pub(crate) holds: AtomicUsize,
    /// A compaction locks it during a batch, so that a new hold can wait for its end.
    pub(crate) batch_gate: Mutex<()>,
    /// Number of times that a snapshot has replaced the content.
    pub(crate) installs: AtomicU64,
    /// True while an installation or a defragmentation builds the next generation.
    pub(crate) rebuilding: Mutex<bool>,
    /// Signalled when `rebuilding` becomes false.
    pub(crate) rebuilt: Condvar,
    /// Number of installations that wait to begin. A defragmentation is cancelled for them.
    pub(crate) installs_waiting: AtomicUsize,
    pub(crate) thread: Mutex<Option<JoinHandle<()>>>,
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
    /// True if the engine shall optimize reads when nothing waits to be written.
    pub(crate) is_optimization_wanted: bool,
    pub(crate) closing: bool,
    /// True once the thread has ended.
    pub(crate) ended: bool,
    /// The first fault.
    pub(crate) failure: Option<String>,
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

/// Returns the bytes on disk without the engine's own overhead. The quota limits the stored data.
/// Users choose it for etcd, whose overhead is only a few pages.
pub(crate) fn content_bytes(engine: &dyn Backend) -> Result<u64> {
    Ok(engine.size()?.saturating_sub(engine.overhead()))
}

impl WriteBack {
    pub(crate) fn new(
        directory: Directory,
        engine: Arc<dyn Backend>,
        durable: Option<DurablePosition>,
        blocks: Blocks,
        options: Options,
    ) -> Result<Self> {
        let cache_bytes = options.cache_bytes;
        let at = durable.clone().unwrap_or_default();
        Ok(WriteBack {
            engine_bytes: AtomicU64::new(content_bytes(&*engine)?),
            live_bytes: AtomicU64::new(at.records.bytes),
            flush_room: AtomicU64::new(0),
            directory: Mutex::new(Some(directory)),
            engine: RwLock::new(engine),
            blocks: RwLock::new(blocks),
            tail: RwLock::new(Tail::after(&at)),
            cache: Cache::with_weighter(cache_bytes / USUAL_VALUE, cache_bytes as u64, Weight),
            replaced: Mutex::default(),
            io: Mutex::new(Io::new(durable)),
            control: Mutex::new(Control::default()),
            wake: Condvar::new(),
            progress: Condvar::new(),
            failed: AtomicBool::new(false),
            needs_optimization: AtomicBool::new(false),
            purgeable: Arc::new(AtomicU64::new(0)),
            holds: AtomicUsize::new(0),
            batch_gate: Mutex::new(()),
            installs: AtomicU64::new(0),
            rebuilding: Mutex::new(false),
            rebuilt: Condvar::new(),
            installs_waiting: AtomicUsize::new(0),
            thread: Mutex::new(None),
            options,
        })
    }

    /// Calls the engine. If an installation has just closed the old engine, it calls the new one.
    pub(crate) fn with_engine<T>(
        &self,
        mut ask: impl FnMut(&dyn Backend) -> Result<T>,
    ) -> Result<T> {
        loop {
            let engine = self.engine.read().clone();
            match ask(&*engine) {
                Err(Error::Closed) if !Arc::ptr_eq(&engine, &self.engine.read()) => {}
                answer => return answer,
            }
        }
    }

    /// Resets the state after the content was replaced. The caller must hold `io`.
    pub(crate) fn replaced(&self, durable: &DurablePosition, blocks: Blocks) {
        self.installs.fetch_add(1, Ordering::AcqRel);
        *self.blocks.write() = blocks;
        let count = {
            let mut tail = self.tail.write();
            tail.replace(durable);
            self.cache.clear();
            tail.closed_count()
        };
        self.live_bytes
            .store(durable.records.bytes, Ordering::Relaxed);
        self.purgeable
            .store(durable.position.index, Ordering::Release);
        self.control.lock().durable_count = count;
        self.progress.notify_all();
    }

    /// Stops all writing, because the content of the disk is unknown after a fault. Reports the first
    /// fault.
    pub(crate) fn fail(&self, error: &Error) {
        if self.failed.swap(true, Ordering::AcqRel) {
            return;
        }
        tracing::error!(%error, "the store has failed: it writes nothing more");
        // First, so that the owner learns the cause before its consequences.
        if let Some(on_fault) = &self.options.on_fault {
            on_fault(error);
        }
        self.control.lock().failure = Some(error.to_string());
        self.wake.notify_all();
        self.progress.notify_all();
    }

    /// Fails the store if `result` shows that its files are damaged.
    pub(crate) fn report_damage<T>(&self, result: Result<T>) -> Result<T> {
        if let Err(error @ Error::Corrupt { .. }) = &result {
            self.fail(error);
        }
        result
    }

    /// Updates the size of the engine's files.
    pub(crate) fn update_engine_bytes(&self) -> Result<()> {
        let bytes = content_bytes(&**self.engine.read())?;
        self.engine_bytes.store(bytes, Ordering::Relaxed);
        Ok(())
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
        let thread = self.thread.lock().take();
        if let Some(thread) = thread
            && thread.thread().id() != thread::current().id()
            && thread.join().is_err()
        {
            tracing::error!("the flush thread panicked");
        }
        let Some(directory) = self.directory.lock().take() else {
            return;
        };
        let engine = self.engine.read().clone();
        let closed = engine.close();
        if self.failed.load(Ordering::Acquire) {
            return; // Without the mark, the next open checks everything.
        }
        if let Err(error) = closed.and_then(|()| directory.mark_clean()) {
            tracing::error!(%error, "cannot close the store");
        }
    }
}
