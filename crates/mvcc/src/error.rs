//! The errors of the store.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;

/// Result with this crate's [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// An error of the store.
///
/// [`Error::Compacted`] and [`Error::FutureRevision`] are answers to a request, and the same on
/// every member. All others are faults of this member.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The requested revision has been compacted.
    #[error("revision {requested} has been compacted (compacted revision is {compacted})")]
    Compacted {
        /// The requested revision.
        requested: i64,
        /// The store's compacted revision.
        compacted: i64,
    },
    /// The requested revision does not exist yet.
    #[error("revision {requested} is a future revision (current revision is {current})")]
    FutureRevision {
        /// The requested revision.
        requested: i64,
        /// The store's current revision.
        current: i64,
    },
    /// The pairs of a range are larger than [`RangeOptions::bytes_max`].
    ///
    /// [`RangeOptions::bytes_max`]: crate::RangeOptions::bytes_max
    #[error("the range holds more bytes than were asked for")]
    TooLong,
    /// A read inside [`cached_only`](crate::cached_only) would have to wait for the disk.
    #[error("the read would wait for the disk")]
    NotCached,
    /// Stored bytes are damaged.
    #[error("corrupt data in {place}: {problem}")]
    Corrupt {
        /// The file, table or key with the bytes.
        place: String,
        /// The kind of damage.
        problem: String,
    },
    /// The storage engine failed.
    #[error("storage engine failed to {action}: {message}")]
    Engine {
        /// The operation that failed, as a verb phrase.
        action: &'static str,
        /// The engine's message.
        message: String,
    },
    /// The operating system refused an operation on a file.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// The directory cannot be written.
    #[error("{} cannot be written: {source}", path.display())]
    ReadOnly {
        /// The directory or file.
        path: PathBuf,
        /// The system's error.
        #[source]
        source: io::Error,
    },
    /// The disk lacks room for a copy. Nothing was changed.
    #[error(
        "cannot {action}: that needs {} MiB of free disk, and there are {} MiB: free some space or \
         enlarge the disk",
        needed.div_ceil(1 << 20),
        free >> 20
    )]
    NoRoom {
        /// The operation, as a verb phrase.
        action: &'static str,
        /// The room that it needs, in bytes.
        needed: u64,
        /// The free bytes on the disk.
        free: u64,
    },
    /// Another process has the directory open.
    #[error("{} is in use by another process", path.display())]
    Locked {
        /// The lock file.
        path: PathBuf,
    },
    /// The directory or snapshot was written by a newer release.
    #[error(
        "{place} has format {found}, this release reads up to {supported}: run the release that \
         wrote it; if no later release has, it is damaged: move it away, and a member with peers \
         repairs itself"
    )]
    NewerFormat {
        /// The directory or snapshot.
        place: String,
        /// Its format.
        found: u32,
        /// The newest format that this release reads.
        supported: u32,
    },
    /// The directory was created with another engine.
    #[error("the store was created with engine {found}, not {wanted}")]
    WrongEngine {
        /// The engine of the directory.
        found: String,
        /// The requested engine.
        wanted: String,
    },
    /// The flush thread had a fault before. Nothing more is written.
    #[error("the store stopped writing after a fault: {message}")]
    Failed {
        /// The first fault.
        message: String,
    },
    /// The defragmentation was cancelled because a snapshot replaces the whole content.
    #[error(
        "the defragmentation was cancelled because a snapshot from the leader replaces all data; \
         no defragmentation is needed after that"
    )]
    Superseded,
    /// A compaction or a rewrite has failed its own check, and has removed nothing.
    #[error("a {work} was abandoned, because it would have lost a record")]
    Abandoned {
        /// The kind of work.
        work: &'static str,
    },
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
}

impl Error {
    /// Creates an [`Error::Io`] or [`Error::ReadOnly`] for `path`.
    pub(crate) fn io(path: impl Into<PathBuf>, source: io::Error) -> Self {
        let path = path.into();
        match source.kind() {
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                Error::ReadOnly { path, source }
            }
            _ => Error::Io { path, source },
        }
    }

    /// Creates an [`Error::Corrupt`] for the bytes at `place`.
    pub(crate) fn corrupt(place: impl Into<String>, problem: impl Into<String>) -> Self {
        Error::Corrupt { place: place.into(), problem: problem.into() }
    }

    /// Returns true if this is an answer to a request, the same on every member, and not a fault of
    /// this member.
    pub fn is_answer(&self) -> bool {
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
