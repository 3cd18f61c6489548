//! The interface between the write-ahead log and the disk.
//!
//! [`RealDisk`] uses the real file system. `SimDisk`, which requires the `sim` feature, is in memory. It
//! records every write, resize, rename and sync, and can rebuild a state that a power cut at any of these
//! events might have left: un-synced 4 KiB blocks and un-synced directory changes are kept or lost at random.
//! After a failed sync, some blocks are only in its page cache.
//!
//! Durability follows POSIX and nothing more. [`DiskFile::sync_data`] makes a file's bytes and
//! length durable, and [`Disk::sync_dir`] a directory's names. After a failed sync, only data that
//! is written again can become durable.

mod real;
#[cfg(feature = "sim")]
mod replay;
#[cfg(feature = "sim")]
mod sim;
mod timed;

use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::Arc;

pub use real::RealDisk;
pub(crate) use real::read_up_to;
#[cfg(feature = "sim")]
pub use sim::{Fault, FaultPoint, SimDisk};
pub(crate) use timed::TimedDisk;

/// The file system operations that the log needs.
pub trait Disk: Debug + Send + Sync + 'static {
    /// Creates a directory and its parents. Succeeds if it exists.
    fn create_dir_all(&self, dir: &Path) -> io::Result<()>;

    /// Creates an empty file. Fails with `AlreadyExists` if there is one. The name is durable after
    /// [`Disk::sync_dir`].
    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Opens an existing file for reading and writing. Fails with `NotFound` if it is missing.
    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Moves a file to another name in the same directory, replacing any file there.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Unlinks a file. Open handles can still read it.
    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Makes the creation, renaming and removal of files in `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Lists the file names in `dir`, in byte order.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Takes an exclusive lock, which ends when the returned value is dropped or the process ends.
    /// Fails with `WouldBlock` if another process holds it.
    fn lock(&self, path: &Path) -> io::Result<Box<dyn DiskLock>>;
}

/// An open file. All methods take explicit offsets, so many threads can share one handle.
pub trait DiskFile: Debug + Send + Sync + 'static {
    /// Writes all of `bytes` at `offset`. Extends the file if necessary.
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Fills `buffer` from `offset` on. Returns the number of bytes, which is smaller than the
    /// buffer only at the end of the file.
    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Makes the bytes and the length durable (fdatasync).
    fn sync_data(&self) -> io::Result<()>;

    /// Returns the length in bytes.
    fn size(&self) -> io::Result<u64>;

    /// Sets the file's length, truncating it or extending it with zeros.
    fn truncate(&self, bytes: u64) -> io::Result<()>;

    /// Reserves space, so that writes below `bytes` do not fail because the disk is full. New space
    /// reads as zeros. The file never gets shorter.
    fn preallocate(&self, bytes: u64) -> io::Result<()>;

    /// Tells the system that this file's cached pages are no longer needed.
    fn drop_cache(&self) {}

    /// Returns true if the file is known to have been deleted, with no hard links remaining.
    fn is_unlinked(&self) -> bool {
        false
    }
}

/// A held lock. Dropping it releases the lock.
pub trait DiskLock: Debug + Send + Sync {}
