//! The errors of this crate.

use kvd_base::ids::{LogIndex, MemberId};

use crate::wal;

pub type Result<T> = std::result::Result<T, Error>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The operation requires the leader.
    #[error("this member is not the leader (the leader is {leader:?})")]
    NotLeader {
        /// The current leader, if this member knows it.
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
        /// The operation that failed, including the file name.
        what: String,
        #[source]
        source: std::io::Error,
    },
    /// The membership has changed, or is changing, since the caller read it. Nothing was written.
    #[error("the membership has changed since it was read")]
    Superseded,
    /// The requested membership change is invalid.
    #[error("membership: {0}")]
    Membership(String),
    /// The log has purged entries that the state machine has not applied, so they cannot be replayed.
    #[error(
        "the store is {}, but the log begins only after entry {purged}: the store's files are missing \
         or older than the log; restore them, or replace the member: `kvctl member replace NAME`",
        applied.map_or("empty".into(), |index| format!("at entry {index}"))
    )]
    StoreBehindLog {
        /// The last entry that the state machine has applied, or `None` if it is empty.
        applied: Option<LogIndex>,
        /// The last entry purged from the log.
        purged: LogIndex,
    },
    /// An option or a peer URL is invalid, or stored data such as the state machine's applied log position
    /// cannot be decoded.
    #[error("{0}")]
    Unusable(String),
}

impl Error {
    /// Returns the error for a state machine whose record of its last applied entry cannot be decoded.
    pub(crate) fn position(why: impl std::fmt::Display) -> Error {
        Error::Unusable(format!("cannot read the store's log position: {why}"))
    }

    pub(crate) fn io(what: impl Into<String>, source: std::io::Error) -> Error {
        Error::Io { what: what.into(), source }
    }
}
