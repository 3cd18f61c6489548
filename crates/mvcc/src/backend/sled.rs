//! The sled 1.0 engine, with the measures that it needs to be reliable:
//!
//! - It uses one tree and one writing thread. The leaf fan-out of 64 is part of the on-disk format.
//! - sled never frees pages that this process wrote, whatever the cache limit. The same applies to
//!   pages that an iterator read, because sled counts them in a copy of the cache's state that ends
//!   with the iterator. So the handle is *recycled* (flushed, dropped, opened again) after a
//!   certain number of bytes. Readers wait during that time.
//! - A handle can be sent to another thread but not shared, and each has its own cache. So there
//!   are several handles for readers, each behind a lock, and they share the cache limit.
//! - sled's own flush thread would abort the process on an I/O error. Its interval is set so high
//!   that it never runs, and only [`flush`](Backend::flush) flushes.
//! - sled panics on some damaged files. The panic is caught and returned as an error. Later calls
//!   are refused.
//! - After a failed write or flush, sled's state is unknown, and dropping it would write again. So
//!   the handle is leaked. The process is about to end anyway.

use std::fs;
use std::io;
use std::mem;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use kvd_base::disk_calls::timed;
use parking_lot::{FairMutex, RwLock};

use super::guarded::{panic_text, panicked};
use super::{BLOCK, Backend, Batch, Page, is_damage, read_error};
use crate::error::{Error, Result};
use crate::storage::directory::SEGMENTS;

/// Number of entries in a leaf. Files written with another fan-out cannot be read.
const LEAF_FANOUT: usize = 64;
/// sled is reopened to free its memory after `file size / RECYCLE_PART` bytes were written or scanned, within
/// the bounds below. The threshold grows with the files because reopening takes longer for larger ones.
const RECYCLE_PART: u64 = 16;
const RECYCLE_MIN: u64 = 32 << 20;
const RECYCLE_MAX: u64 = 512 << 20;
/// Bytes of memory that sled needs for an entry besides its key and value.
const PAIR_OVERHEAD: usize = 64;
/// Number of sled handles for concurrent reads. Clients read segments, so a few are enough on any machine.
const READERS: usize = 2;
/// A fast zstd level, which finds matches but does not compress literals. Level 1 needs twice the CPU time.
const ZSTD_LEVEL: i32 = -5;
/// How long to wait for sled's file lock. After the last handle is dropped, sled's threads hold the lock for
/// a moment, and so does a child process between fork and exec.
const UNLOCK_TIME: Duration = Duration::from_secs(2);
const UNLOCK_POLL: Duration = Duration::from_millis(20);
/// sled's flush interval: 100 years, which means never.
const NEVER_MS: usize = 100 * 365 * 24 * 3_600_000;

/// Folder of sled's metadata: a snapshot and logs, each with a number.
const METADATA: &str = "metadata";
/// File with sled's settings.
const SETTINGS: &str = "durability_cookie";

type Db = ::sled::Db<LEAF_FANOUT>;

pub struct Sled {
    dir: PathBuf,
    cache_bytes: usize,
    /// Normal calls lock this for reading; reopening and closing lock it for writing. `None` once closed.
    state: RwLock<Option<Handles>>,
    /// Bytes written and scanned since sled was last reopened to free its memory.
    used: AtomicU64,
    /// Size of the files when it was last measured.
    size: AtomicU64,
    failed: AtomicBool,
}

struct Handles {
    writer: FairMutex<Db>,
    readers: Vec<FairMutex<Db>>,
    /// Index of the handle where the next reader begins to look for a free one.
    next: AtomicUsize,
}

impl Sled {
    /// Opens or creates sled's files in `dir`.
    ///
    /// Fails with [`Error::Engine`] if sled cannot read them.
    pub fn open(dir: &Path, cache_bytes: usize) -> Result<Self> {
        let engine = Sled {
            dir: dir.to_owned(),
            cache_bytes,
            state: RwLock::new(None),
            used: AtomicU64::new(0),
            size: AtomicU64::new(0),
            failed: AtomicBool::new(false),
        };
        *engine.state.write() = Some(engine.open_handles()?);
        engine.sync_settings()?;
        Ok(engine)
    }

    /// Syncs sled's settings. sled writes them when it creates a directory but does not sync them,
    /// and cannot open a directory with incomplete settings.
    fn sync_settings(&self) -> Result<()> {
        let path = self.dir.join(SETTINGS);
        fs::File::open(&path)
            .and_then(|file| file.sync_all())
            .map_err(|source| Error::io(path, source))
    }

    /// Works around data loss in sled by adding an empty metadata log if none follows sled's metadata
    /// snapshot.
    ///
    /// When sled opens such a directory, it writes the same snapshot again and then removes it as
    /// the old one. The next open finds nothing. A power cut or a kill between an open and the
    /// first flush leaves such a directory. The empty log prevents the loss.
    fn add_missing_log(&self) -> io::Result<()> {
        let dir = self.dir.join(METADATA);
        let entries = match fs::read_dir(&dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            other => other?,
        };
        let mut snapshot = None;
        let mut log = None;
        for entry in entries {
            let file_name = entry?.file_name();
            let name = file_name.to_string_lossy();
            snapshot = snapshot.max(numbered(&name, "snapshot_"));
            log = log.max(numbered(&name, "log_"));
        }
        let Some(snapshot) = snapshot.filter(|snapshot| log <= Some(*snapshot)) else {
            return Ok(());
        };
        fs::File::create_new(dir.join(format!("log_{:016x}", snapshot + 1)))?.sync_all()?;
        kvd_base::directory::sync(&dir)
    }

    fn open_handles(&self) -> Result<Handles> {
        self.add_missing_log().map_err(|source| Error::io(self.dir.join(METADATA), source))?;
        let config = ::sled::Config::new()
            .path(&self.dir)
            .cache_capacity_bytes(self.cache_bytes / READERS)
            .flush_every_ms(Some(NEVER_MS))
            .zstd_compression_level(ZSTD_LEVEL);
        let db = self.guarded("open", || {
            let deadline = Instant::now() + UNLOCK_TIME;
            loop {
                let opened = config.open::<LEAF_FANOUT>();
                if !opened.as_ref().is_err_and(is_locked) || Instant::now() >= deadline {
                    return opened;
                }
                thread::sleep(UNLOCK_POLL);
            }
        })?;
        let readers = (0..READERS).map(|_| FairMutex::new(db.clone())).collect();
        Ok(Handles { writer: FairMutex::new(db), readers, next: AtomicUsize::new(0) })
    }

    /// Calls sled and converts its error or panic.
    fn guarded<T>(&self, action: &'static str, call: impl FnOnce() -> io::Result<T>) -> Result<T> {
        if self.failed.load(Ordering::Acquire) {
            return Err(failed(
                action,
                &io::Error::other("the database is unusable after an earlier failure"),
            ));
        }
        match catch_unwind(AssertUnwindSafe(call)) {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => Err(failed(action, &error)),
            Err(panic) => {
                self.failed.store(true, Ordering::Release);
                Err(panicked(panic_text(&*panic)))
            }
        }
    }

    /// Calls sled to make a change. After a failure sled's state is unknown, so all later calls are
    /// refused.
    fn change<T>(
        &self,
        action: &'static str,
        call: impl FnOnce(&Db) -> io::Result<T>,
    ) -> Result<T> {
        let state = self.state.read();
        let handles = state.as_ref().ok_or(Error::Closed)?;
        let result = self.guarded(action, || call(&handles.writer.lock()));
        if result.is_err() {
            self.failed.store(true, Ordering::Release);
        }
        result
    }

    /// Runs a read on a free handle, and retries it once if it fails.
    fn read<T>(&self, action: &'static str, call: impl Fn(&Db) -> io::Result<T>) -> Result<T> {
        let state = self.state.read();
        let handles = state.as_ref().ok_or(Error::Closed)?;
        let count = handles.readers.len();
        let start = handles.next.fetch_add(1, Ordering::Relaxed);
        let free = (0..count).find_map(|nth| handles.readers[(start + nth) % count].try_lock());
        let db = free.unwrap_or_else(|| handles.readers[start % count].lock());
        self.guarded(action, || call(&db).or_else(|_| call(&db)))
    }

    /// Adds to the count of bytes written and scanned since sled was last reopened. Returns true once the
    /// count is high enough that sled should be reopened to free its memory.
    fn count(&self, pairs: usize, bytes: usize) -> bool {
        let bytes = (bytes + pairs * PAIR_OVERHEAD) as u64;
        let used = self.used.fetch_add(bytes, Ordering::Relaxed) + bytes;
        used >= self.recycle_bytes()
    }

    fn recycle_bytes(&self) -> u64 {
        let size = self.size.load(Ordering::Relaxed);
        (size / RECYCLE_PART).clamp(RECYCLE_MIN, RECYCLE_MAX)
    }

    /// Reopens sled to free its memory. Does nothing if little was written or scanned since the last time.
    fn recycle(&self) -> Result<()> {
        let mut state = self.state.write();
        if self.used.load(Ordering::Relaxed) < self.recycle_bytes() {
            return Ok(());
        }
        self.used.store(0, Ordering::Relaxed);
        let Some(handles) = state.take() else {
            return Ok(());
        };
        if let Err(error) = self.guarded("flush", || handles.writer.lock().flush().map(|_| ())) {
            self.failed.store(true, Ordering::Release);
            mem::forget(handles);
            return Err(error);
        }
        self.guarded("close", || {
            drop(handles);
            Ok(())
        })?;
        *state = Some(self.open_handles()?);
        Ok(())
    }
}

fn is_locked(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock
}

impl Backend for Sled {
    fn write(&self, batch: &Batch) -> Result<()> {
        let mut writes = ::sled::Batch::default();
        for change in batch.changes() {
            match &change.value {
                Some(value) => writes.insert(&change.key[..], &value[..]),
                None => writes.remove(&change.key[..]),
            }
        }
        self.change("write a batch", |db| db.apply_batch(writes))?;
        self.count(batch.changes().len(), batch.bytes());
        Ok(())
    }

    fn flush(&self) -> Result<()> {
        self.change("flush", |db| timed(&self.dir, || db.flush().map(|_| ())))
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        let value = self.read("read", |db| db.get(key))?;
        Ok(value.map(|value| Bytes::copy_from_slice(&value)))
    }

    fn scan(&self, from: &[u8], to: &[u8], page: Page) -> Result<Vec<(Bytes, Bytes)>> {
        if from >= to {
            return Ok(Vec::new());
        }
        let (page_pairs, bytes) = self.read("scan", |db| {
            let mut page_pairs = Vec::new();
            let mut bytes = 0;
            let mut pairs = db.range(from..to);
            while page.has_room(page_pairs.len(), bytes)
                && let Some((key, value)) = pairs.next().transpose()?
            {
                bytes += value.len();
                page_pairs.push((Bytes::copy_from_slice(&key), Bytes::copy_from_slice(&value)));
            }
            Ok((page_pairs, bytes))
        })?;
        if self.count(page_pairs.len(), bytes) {
            self.recycle()?;
        }
        Ok(page_pairs)
    }

    fn size(&self) -> Result<u64> {
        let size = size_of_dir(&self.dir).map_err(|source| read_error(&self.dir, source))?;
        self.size.store(size, Ordering::Relaxed);
        Ok(size)
    }

    fn maintain(&self) -> Result<()> {
        self.recycle()
    }

    fn reopen(&self) -> Result<()> {
        self.used.store(RECYCLE_MAX, Ordering::Relaxed);
        self.recycle()
    }

    fn close(&self) -> Result<()> {
        match self.flush() {
            Err(Error::Closed) => return Ok(()),
            result => result?,
        }
        if let Some(handles) = self.state.write().take() {
            self.guarded("close", || {
                drop(handles);
                Ok(())
            })?;
        }
        Ok(())
    }
}

impl Drop for Sled {
    fn drop(&mut self) {
        // sled flushes when its last handle is dropped, and aborts the process if that fails.
        if let Err(error) = self.close() {
            tracing::error!(%error, "cannot close sled");
        }
        if self.failed.load(Ordering::Acquire) {
            mem::forget(self.state.get_mut().take());
        }
    }
}

/// Parses the hexadecimal number in the name of a sled metadata file. Returns `None` unless the name is the
/// prefix `kind` followed by such a number.
fn numbered(name: &str, kind: &str) -> Option<u64> {
    u64::from_str_radix(name.strip_prefix(kind)?, 16).ok()
}

/// Converts an error of sled. Its messages begin with a trail of source lines, which is removed.
/// sled keeps the kind of an operating system error, but its code only as text.
fn failed(action: &'static str, error: &io::Error) -> Error {
    let message = error.to_string();
    let text = message.rsplit(" -> ").next().unwrap_or(&message);
    let os_error = kvd_base::os_error::from_text(text);
    if is_damage(os_error.as_ref().unwrap_or(error), matches!(action, "open" | "read" | "scan")) {
        return Error::corrupt("sled's files", format!("{text} (during {action})"));
    }
    Error::Engine { action, message: format!("sled: {text}") }
}

pub(super) fn size_of_dir(dir: &Path) -> io::Result<u64> {
    let mut size = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        // sled replaces files while it runs. A file that has just disappeared does not count.
        match entry.metadata() {
            Ok(_) if entry.file_name() == SEGMENTS => {}
            Ok(metadata) if metadata.is_dir() => size += size_of_dir(&entry.path())?,
            Ok(metadata) => size += metadata.blocks() * BLOCK,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(size)
}
