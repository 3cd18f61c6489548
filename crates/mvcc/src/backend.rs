//! Storage engines: ordered maps of bytes on disk that apply atomic batches.
//!
//! An engine holds the small tables, the position and the manifest of the segments.
//! No request waits for it. One thread writes to it after the log has the changes, and the
//! log replays changes that a crash has lost. So an engine needs atomic batches and a reliable
//! [`flush`](Backend::flush), but not fast small commits.
//!
//! [`schema`] defines the keys and values. Three engines implement the trait and pass the same
//! tests (`tests/store/backend_conformance.rs`): [`redb`], the default; [`sled`]; and [`memory`], which
//! keeps nothing.
//!
//! redb is the default because it passes `tests/power_cut` without workarounds. sled 1.0.0-alpha.124 failed
//! in two ways: an unsynced settings file made the store unreadable, and a store opened before its first
//! flush deleted its only metadata snapshot. kvd works around both, but sled also runs a system-wide `sync`
//! on every open.

mod guarded;
pub(crate) mod image;
pub mod memory;
pub mod redb;
pub mod schema;
pub mod sled;
mod watched;

use std::io;
use std::path::Path;

use bytes::Bytes;
use rustix::io::Errno;

use crate::error::{Error, Result};
use crate::options::EngineKind;

/// An ordered map of bytes that applies atomic batches.
///
/// One thread calls [`write`](Backend::write), [`flush`](Backend::flush),
/// [`maintain`](Backend::maintain) and [`close`](Backend::close). Any number of threads can read at
/// the same time. After a failed write or flush the caller writes nothing more.
pub trait Backend: Send + Sync {
    /// Applies `batch` atomically: readers see all of it or none, and so does an engine that is
    /// opened after a crash. The batch is durable after the next [`flush`](Backend::flush). A crash
    /// loses a suffix of the batches.
    ///
    /// Fails with [`Error::Engine`] on any I/O error, including a full disk.
    fn write(&self, batch: &Batch) -> Result<()>;

    /// Blocks until all earlier batches would survive a power cut.
    fn flush(&self) -> Result<()>;

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>>;

    /// Looks up `keys`, which must be sorted, and calls `each` with the index and the value of every key that
    /// exists. An engine can override this to read adjacent keys together.
    fn get_each(&self, keys: &[Bytes], each: &mut dyn FnMut(usize, &[u8])) -> Result<()> {
        for (position, key) in keys.iter().enumerate() {
            if let Some(value) = self.get(key)? {
                each(position, &value);
            }
        }
        Ok(())
    }

    /// Returns a page of the entries with `from <= key < to`, in byte order. The page is not a snapshot: a
    /// batch that is written at the same time may be included in part. Only an empty page means the end, not
    /// a short one.
    fn scan(&self, from: &[u8], to: &[u8], page: Page) -> Result<Vec<(Bytes, Bytes)>>;

    /// Returns the bytes that the engine's files occupy on disk. The files may be sparse, and holes do not
    /// count.
    fn size(&self) -> Result<u64>;

    /// Returns the bytes on disk that the engine uses even when it is empty, if that is significant.
    fn overhead(&self) -> u64 {
        0
    }

    /// Does regular maintenance, such as freeing memory. The writing thread calls it after a flush.
    /// Readers may have to wait.
    fn maintain(&self) -> Result<()> {
        Ok(())
    }

    /// Returns unused space in the files to the file system, if the engine can. No other thread may use the
    /// engine meanwhile.
    fn shrink(&self) -> Result<()> {
        Ok(())
    }

    /// Flushes, closes and reopens the files, which empties the engine's cache. Readers wait during the call,
    /// and no other thread may write.
    fn reopen(&self) -> Result<()> {
        Ok(())
    }

    /// Flushes and closes the files. Later calls fail with [`Error::Closed`].
    fn close(&self) -> Result<()>;
}

/// Limits for one page of a scan. A page always includes at least one entry, if any remain.
#[derive(Clone, Copy, Debug)]
pub struct Page {
    /// Maximum number of entries.
    pub pairs: usize,
    /// The page ends once its values total this many bytes.
    pub bytes: usize,
}

impl Page {
    /// The default limits for long scans.
    pub(crate) const USUAL: Page = Page { pairs: 1000, bytes: 4 << 20 };

    pub fn pairs(pairs: usize) -> Self {
        Page { pairs, bytes: usize::MAX }
    }

    /// Returns true if a page that holds `pairs` entries and `bytes` bytes can take another entry.
    pub(crate) fn has_room(&self, pairs: usize, bytes: usize) -> bool {
        pairs < self.pairs && bytes < self.bytes
    }
}

/// The unit of `st_blocks` in [`std::fs::Metadata`], in bytes.
pub(crate) const BLOCK: u64 = 512;

/// Changes that are applied atomically and in order, so the last change to a key wins.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    changes: Vec<Change>,
    bytes: usize,
}

#[derive(Clone, Debug)]
pub struct Change {
    pub key: Bytes,
    /// The new value, or `None` to delete the key.
    pub value: Option<Bytes>,
}

impl Batch {
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.push(key.into(), Some(value.into()));
    }

    /// Deletes `key`. The key may be absent.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.push(key.into(), None);
    }

    fn push(&mut self, key: Bytes, value: Option<Bytes>) {
        self.bytes += key.len() + value.as_ref().map_or(0, Bytes::len);
        self.changes.push(Change { key, value });
    }

    pub fn changes(&self) -> &[Change] {
        &self.changes
    }

    /// Total size of all keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }
}

/// Opens or creates the engine's files in `dir`, an existing directory that only this engine uses.
/// `cache_bytes` limits the engine's page cache, as far as the engine allows it. The engine neither panics
/// nor hangs on damaged files.
pub fn open(kind: EngineKind, dir: &Path, cache_bytes: usize) -> Result<Box<dyn Backend>> {
    let engine = guarded::Guarded::open(|| {
        Ok(match kind {
            EngineKind::Sled => Box::new(watched::Watched::open(dir, move |dir| {
                sled::Sled::open(dir, cache_bytes)
            })?),
            EngineKind::Redb => Box::new(redb::Redb::open(dir, cache_bytes)?),
            EngineKind::Memory => Box::new(memory::Memory::default()),
        })
    })?;
    Ok(Box::new(engine))
}

/// Scans the entries with `from <= key < to` in order, and calls `each` once for every page of results.
pub(crate) fn each_page(
    engine: &dyn Backend,
    (from, to): (&[u8], &[u8]),
    mut each: impl FnMut(Vec<(Bytes, Bytes)>) -> Result<()>,
) -> Result<()> {
    let mut from = from.to_vec();
    loop {
        let pairs = engine.scan(&from, to, Page::USUAL)?;
        let Some((last, _)) = pairs.last() else {
            return Ok(());
        };
        from = key_after(last);
        each(pairs)?;
    }
}

/// Returns the smallest possible key that sorts after `key`.
pub(crate) fn key_after(key: &[u8]) -> Vec<u8> {
    [key, &[0]].concat()
}

/// Returns true if an engine's error means that its files are damaged. `EIO` counts only for a read, because
/// a failed write says nothing about the stored data.
pub fn is_damage(error: &io::Error, is_read: bool) -> bool {
    use io::ErrorKind::{InvalidData, InvalidInput, NotFound, UnexpectedEof};
    let is_unreadable = is_read && Errno::from_io_error(error) == Some(Errno::IO);
    is_unreadable || matches!(error.kind(), InvalidData | InvalidInput | NotFound | UnexpectedEof)
}

/// Converts an error from reading a file that must exist. A missing or unreadable file is [`Error::Corrupt`].
pub(crate) fn read_error(path: &Path, error: io::Error) -> Error {
    if is_damage(&error, true) {
        Error::corrupt(path.display().to_string(), error.to_string())
    } else {
        Error::io(path, error)
    }
}
