//! The errors of the store.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

pub type Result<T> = std::result::Result<T, Error>;

/// An error of the store.
///
/// [`Error::Compacted`] and [`Error::FutureRevision`] result from the request and are the same on every
/// member. All other errors are local to this member.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("revision {requested} has been compacted (compacted revision is {compacted})")]
    Compacted { requested: i64, compacted: i64 },
    #[error("revision {requested} is a future revision (current revision is {current})")]
    FutureRevision { requested: i64, current: i64 },
    /// The key-value pairs in the range are larger in total than [`RangeOptions::bytes_max`].
    ///
    /// [`RangeOptions::bytes_max`]: crate::RangeOptions::bytes_max
    #[error("the range exceeds the size limit for this read")]
    TooLong,
    /// A read inside [`cached_only`](crate::cached_only) would have to wait for the disk.
    #[error("the read would wait for the disk")]
    NotCached,
    #[error("corrupt data in {place}: {problem}")]
    Corrupt {
        /// The file, table or key that is damaged.
        place: String,
        problem: String,
    },
    /// The storage engine failed.
    #[error("storage engine failed to {action}: {message}")]
    Engine {
        /// The operation that failed, as a verb phrase.
        action: &'static str,
        message: String,
    },
    /// A snapshot from the leader, or a compaction, removed data while it was being read. Another attempt can
    /// succeed.
    #[error("cannot {action}: {message}")]
    Interrupted { action: &'static str, message: &'static str },
    /// The operating system refused an operation on a file.
    #[error("{}: {source}", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{} cannot be written: {source}", path.display())]
    ReadOnly {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// There is not enough free disk space for a copy of the data. Nothing was changed.
    #[error(
        "cannot {action}: {} MiB of disk space is required, but only {} MiB is free: free some \
         space or enlarge the disk",
        needed.div_ceil(1 << 20),
        free >> 20
    )]
    NoRoom {
        action: &'static str,
        /// The disk space that the operation needs, in bytes.
        needed: u64,
        free: u64,
    },
    #[error("{} is in use by another process", path.display())]
    Locked { path: PathBuf },
    /// The directory or snapshot was written by a newer release.
    #[error(
        "{place} has format {found}, but this release supports formats up to {supported}: use the \
         release that wrote it. If no newer release ever wrote to it, it is damaged: move it \
         aside, and a member that has peers will restore its data from them"
    )]
    NewerFormat {
        place: String,
        found: u32,
        /// The newest format that this release reads.
        supported: u32,
    },
    /// The data directory was created with a different storage engine than the configured one.
    #[error("the store was created with engine {found}, not {wanted}: open it with {found}")]
    WrongEngine { found: String, wanted: String },
    /// An earlier fatal error has stopped all writes to the store.
    #[error("the store stopped writing after a fatal error: {message}")]
    Failed {
        /// The text of that earlier error.
        message: String,
    },
    #[error(
        "the defragmentation was cancelled because a snapshot from the leader replaces all data; \
         no defragmentation is needed after that"
    )]
    Superseded,
    /// A compaction or segment rewrite found that it would lose a record, and stopped without removing
    /// anything.
    #[error("a {work} was abandoned, because it would have lost a record; nothing was removed")]
    Abandoned { work: &'static str },
    #[error("the store is closed")]
    Closed,
}

impl Error {
    pub(crate) fn io(path: impl Into<PathBuf>, source: io::Error) -> Self {
        let path = path.into();
        match source.kind() {
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                Error::ReadOnly { path, source }
            }
            _ => Error::Io { path, source },
        }
    }

    pub(crate) fn corrupt(place: impl Into<String>, problem: impl Into<String>) -> Self {
        Error::Corrupt { place: place.into(), problem: problem.into() }
    }

    /// Returns true if the request caused this error, so that every member returns it. Returns false for a
    /// local failure.
    pub fn is_request_error(&self) -> bool {
        matches!(self, Error::Compacted { .. } | Error::FutureRevision { .. })
    }
}

/// Runs the work of a background thread, and turns a panic into [`Error::Failed`].
pub(crate) fn catch_panic<T>(thread: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| {
        let message = format!("the {thread} thread panicked");
        Err(Error::Failed { message })
    })
}
