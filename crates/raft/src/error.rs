//! The errors of this crate.

use kvd_base::ids::{LogIndex, MemberId};

use crate::wal;

/// Result with this crate's [`Error`].
pub type Result<T> = std::result::Result<T, Error>;

/// An error of this crate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Only the leader can do this.
    #[error("this member is not the leader (the leader is {leader:?})")]
    NotLeader {
        /// The leader that this member knows.
        leader: Option<MemberId>,
    },
    /// No leader was known until the deadline.
    #[error("the cluster has no leader")]
    NoLeader,
    /// Leadership moved during the call.
    #[error("the leader changed")]
    LeaderChanged,
    /// The node was stopped, or has stopped itself after a fault.
    #[error("the raft node has stopped{}", fault.as_ref().map(|f| format!(": {f}")).unwrap_or_default())]
    Stopped {
        /// The fault that stopped it, if any.
        fault: Option<String>,
    },
    /// The deadline passed.
    #[error("timed out")]
    Timeout,
    /// The queue of proposals is full.
    #[error("too many proposals are waiting")]
    Overloaded,
    /// The write-ahead log cannot be opened or written.
    #[error(transparent)]
    Wal(#[from] wal::Error),
    /// The operating system refused a file operation.
    #[error("{what}: {source}")]
    Io {
        /// The operation that failed, with the file's name.
        what: String,
        /// The system's error.
        #[source]
        source: std::io::Error,
    },
    /// The membership has changed, or is changing, since the caller read it. Nothing was written.
    #[error("the membership has changed since it was read")]
    Superseded,
    /// The membership change is not possible.
    #[error("membership: {0}")]
    Membership(String),
    /// The state machine lacks entries that the log has purged.
    #[error(
        "the store is {}, but the log begins only after entry {purged}: the store's files are missing \
         or older than the log; restore them, or replace the member: `kvctl member replace NAME`",
        applied.map_or("empty".into(), |index| format!("at entry {index}"))
    )]
    StoreBehindLog {
        /// The state machine's last entry.
        applied: Option<LogIndex>,
        /// The last purged entry.
        purged: LogIndex,
    },
    /// An option, a peer URL, or the state machine's stored position cannot be used.
    #[error("{0}")]
    Unusable(String),
}

impl Error {
    /// Refuses the state machine's stored position.
    pub(crate) fn position(why: impl std::fmt::Display) -> Error {
        Error::Unusable(format!("the state machine's stored position: {why}"))
    }

    /// Wraps an I/O error with the operation that failed.
    pub(crate) fn io(what: impl Into<String>, source: std::io::Error) -> Error {
        Error::Io { what: what.into(), source }
    }
}
