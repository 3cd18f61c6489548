//! The errors of the write-ahead log.

use std::io;
use std::path::{Path, PathBuf};

/// Result with this module's [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// An error of the write-ahead log.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Durable bytes are damaged or missing.
    #[error("{}: {what} at byte {offset}; {advice}", file.display())]
    Corrupt {
        /// The damaged file.
        file: PathBuf,
        /// The byte offset of the damage in the file.
        offset: u64,
        /// The kind of damage.
        what: String,
        /// Advice for the operator.
        advice: &'static str,
    },
    /// A single voter's log ends cleanly, but earlier than its vote file says. This is typical of files
    /// copied from a running member.
    #[error("{finding}; {ADVICE_LOST}")]
    EndsEarly {
        /// Where the log ends.
        finding: Finding,
        /// The highest index that survives in either the log or the state machine.
        last_index: u64,
    },
    /// The log belongs to another cluster.
    #[error(
        "{}: this log belongs to cluster {found:x}, but the member was started for cluster \
         {expected:x}; check --data-dir and --initial-cluster-token",
        file.display()
    )]
    WrongCluster {
        /// The segment with the other cluster's ID.
        file: PathBuf,
        /// The cluster ID in the segment.
        found: u64,
        /// The cluster ID that the member was started with.
        expected: u64,
    },
    /// The log belongs to another member.
    #[error(
        "{}: this log belongs to member {found:x}, but it was opened for member {expected:x}; \
         check --data-dir and --name",
        file.display()
    )]
    WrongMember {
        /// The segment with the other member's ID.
        file: PathBuf,
        /// The member ID in the segment.
        found: u64,
        /// The member ID that the member was started with.
        expected: u64,
    },
    /// A newer version of kvd wrote the log.
    #[error(
        "{}: written in log format {found}, but this version of kvd supports only up to {supported}; \
         start the newer version that wrote it",
        file.display()
    )]
    NewerFormat {
        /// The segment in the newer format.
        file: PathBuf,
        /// The segment's format version.
        found: u32,
        /// The newest format that this version reads.
        supported: u32,
    },
    /// Another process uses the log.
    #[error("{}: in use by another process; stop it first or choose another --data-dir",
        dir.display())]
    Locked {
        /// The log's directory.
        dir: PathBuf,
    },
    /// The disk is full. Everything that was acknowledged before is safe.
    #[error(
        "{}: no space left on the disk ({op}); nothing acknowledged is lost: free some space \
         and start the member again",
        path.display()
    )]
    NoSpace {
        /// The operation that failed.
        op: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The disk failed.
    #[error("{}: cannot {op}: {source}", path.display())]
    Io {
        /// The operation that failed.
        op: &'static str,
        /// The file or folder.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// An earlier write or sync failed, so nothing is written any more.
    #[error("the write-ahead log stopped after a failure: {why}")]
    Failed {
        /// The first failure, as text.
        why: String,
    },
    /// The log was closed.
    #[error("the write-ahead log is closed")]
    Closed,
    /// The new entry would leave a hole in the log.
    #[error("entry {index} does not directly follow the last entry, {last}")]
    Hole {
        /// The index of the new entry.
        index: u64,
        /// The last index in the log.
        last: u64,
    },
}

/// Advice for damage that is found at runtime, or that recovery cannot read past.
pub(crate) const ADVICE_DAMAGED: &str = "at startup, kvd repairs a damaged log from the store \
    and the other members, or explains what to do if it cannot";

/// Advice for a loss that no other member can repair.
pub(crate) const ADVICE_LOST: &str = "acknowledged writes are lost, and no other member has them. Nothing \
    was changed: restore the newest backup, or start once with --force-new-cluster to continue without \
    them";

/// Damage in a file of the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The damaged file.
    pub file: PathBuf,
    /// The byte offset of the damage in the file.
    pub offset: u64,
    /// The kind of damage.
    pub what: String,
    /// True if recovery classified the finding as corruption rather than a torn write.
    pub is_damage: bool,
}

impl Finding {
    pub(crate) fn new(file: &Path, offset: u64, what: impl Into<String>) -> Finding {
        let file = file.to_owned();
        let what = what.into();
        Finding { file, offset, what, is_damage: false }
    }

    pub(crate) fn into_error(self, advice: &'static str) -> Error {
        let Finding { file, offset, what, .. } = self;
        Error::Corrupt { file, offset, what, advice }
    }
}

impl std::fmt::Display for Finding {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {} at byte {}", self.file.display(), self.what, self.offset)
    }
}

impl Error {
    /// Wraps an I/O error on `path`. A full disk has its own variant.
    pub(crate) fn io(op: &'static str, path: &Path, source: io::Error) -> Error {
        let path = path.to_owned();
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
                Error::NoSpace { op, path, source }
            }
            _ => Error::Io { op, path, source },
        }
    }

    /// Creates an error for damage in `file` at `offset`.
    pub(crate) fn corrupt(file: &Path, offset: u64, what: impl Into<String>) -> Error {
        Finding::new(file, offset, what).into_error(ADVICE_DAMAGED)
    }

    /// Returns true if a file or its directory is gone.
    pub(crate) fn is_missing_file(&self) -> bool {
        matches!(self, Error::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }

    /// Converts the error to an `io::Error`, which openraft expects.
    pub fn into_io(self) -> io::Error {
        match self {
            Error::NoSpace { .. } => io::Error::new(io::ErrorKind::StorageFull, self),
            Error::Corrupt { .. } => io::Error::new(io::ErrorKind::InvalidData, self),
            _ => io::Error::other(self),
        }
    }
}
