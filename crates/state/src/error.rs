//! Errors of the server, and their conversion to the gRPC status that a client sees.

use std::path::PathBuf;

use kvd_api::error::{WireError, internal, passed_on, unknown};
use kvd_base::ids::MemberId;
use kvd_raft::ProposeFailure;
use tonic::{Code, Status};

/// The result of a server operation.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of a member. Errors that only a start or a restore can raise are in [`StartError`].
///
/// A variant that contains only a message selects the gRPC code. The message is written where the error
/// occurs, and is meant for people.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An error that etcd's clients know by its text.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The store refused or failed.
    #[error(transparent)]
    Store(#[from] kvd_mvcc::Error),
    /// Consensus refused or failed.
    #[error(transparent)]
    Raft(#[from] kvd_raft::Error),
    /// The proposal got no result. It may or may not be applied.
    #[error("proposal failed: {0:?}")]
    Proposal(ProposeFailure),
    /// A snapshot file or a backup cannot be written, is damaged or cannot be restored with these options.
    /// Code Internal. Unlike [`Error::Internal`], it makes a verification count as failed.
    #[error("{0}")]
    Backup(String),
    /// The continuous backup cannot be written or read.
    #[error(transparent)]
    Repository(#[from] kvd_backup::Error),
    /// The cluster is not in the state that the request needs. Code FailedPrecondition.
    #[error("{0}")]
    Refused(String),
    /// A write would exceed the quota of a prefix.
    #[error("{}: {reason}", WireError::NoSpace)]
    OverQuota {
        /// The prefix.
        prefix: bytes::Bytes,
        /// The limit and its usage.
        reason: String,
    },
    /// A field of the request is wrong. The text has the remedy. Code InvalidArgument.
    #[error("kvd: {0}")]
    Invalid(String),
    /// The member cannot serve the request for a while. Code Unavailable.
    #[error("{0}")]
    Unavailable(&'static str),
    /// An answer that etcd gives with code Unknown.
    #[error("{0}")]
    Unknown(String),
    /// The error of another member that handled the request.
    #[error("{}", .0.message())]
    Peer(Box<Status>),
    /// A file could not be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        #[source]
        source: std::io::Error,
    },
    /// This member has failed at its own work, or one of its invariants does not hold. Code Internal.
    #[error("{0}")]
    Internal(String),
    /// The member cannot start.
    #[error(transparent)]
    Start(#[from] StartError),
}

/// A reason why a member cannot start with its settings and its data. The texts address the operator.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory holds the data of another cluster or member.
    #[error("{}: {what}", path.display())]
    Identity {
        /// The file that shows it.
        path: PathBuf,
        /// The difference, and what to do.
        what: String,
    },
    /// The data of this member differs from that of its peers. The text is etcd's.
    #[error("{member:x} found data inconsistency with peers")]
    Inconsistent {
        /// The ID of this member.
        member: MemberId,
    },
    /// The data is damaged, and the next start repairs it.
    #[error("{0}")]
    Damaged(String),
    /// The data is damaged, and the member cannot repair it. The text has the remedy.
    #[error("{0}")]
    Unrepairable(String),
    /// A setting is wrong.
    #[error("{0}")]
    Config(String),
}

impl From<kvd_bbolt::Error> for Error {
    fn from(error: kvd_bbolt::Error) -> Error {
        match error {
            kvd_bbolt::Error::File { path, source } => Error::Io { path, source },
            kvd_bbolt::Error::Snapshot(message) => Error::Backup(message),
            _ => Error::Backup(format!("the database in the snapshot file: {error}")),
        }
    }
}

impl From<Error> for Status {
    fn from(error: Error) -> Status {
        let wire = match error {
            Error::Wire(wire) => wire,
            Error::Store(error) => return store_status(&error),
            Error::Raft(error) => return raft_status(&error),
            Error::Proposal(failure) => propose_wire(failure),
            Error::Unknown(text) => return unknown(text),
            Error::Peer(status) => return *status,
            Error::Refused(reason) => return passed_on(Code::FailedPrecondition, reason),
            Error::OverQuota { .. } => {
                return passed_on(Code::ResourceExhausted, error.to_string());
            }
            Error::Invalid(_) => return passed_on(Code::InvalidArgument, error.to_string()),
            Error::Unavailable(reason) => return passed_on(Code::Unavailable, reason.to_owned()),
            other @ (Error::Start(_)
            | Error::Io { .. }
            | Error::Backup(_)
            | Error::Repository(_)
            | Error::Internal(_)) => return internal(other.to_string()),
        };
        wire.into()
    }
}

fn propose_wire(failure: ProposeFailure) -> WireError {
    match failure {
        ProposeFailure::NoLeader => WireError::NoLeader,
        ProposeFailure::LeaderChanged => WireError::LeaderChanged,
        ProposeFailure::ConnectionLost => WireError::TimeoutDueToConnectionLost,
        ProposeFailure::Stopped => WireError::ServerStopped,
        ProposeFailure::Dropped => WireError::Timeout,
    }
}

fn store_status(error: &kvd_mvcc::Error) -> Status {
    match error {
        kvd_mvcc::Error::Compacted { .. } => WireError::Compacted.into(),
        kvd_mvcc::Error::FutureRevision { .. } => WireError::FutureRevision.into(),
        // With this code clients repeat a read at another member.
        kvd_mvcc::Error::Corrupt { .. } => passed_on(
            Code::Unavailable,
            "kvd: the store of this member is damaged; use another member".to_owned(),
        ),
        other => internal(other.to_string()),
    }
}

fn raft_status(error: &kvd_raft::Error) -> Status {
    match error {
        kvd_raft::Error::NotLeader { .. } => WireError::NotLeader.into(),
        kvd_raft::Error::NoLeader => WireError::NoLeader.into(),
        kvd_raft::Error::LeaderChanged => WireError::LeaderChanged.into(),
        kvd_raft::Error::Stopped { .. } => WireError::ServerStopped.into(),
        kvd_raft::Error::Timeout => WireError::Timeout.into(),
        kvd_raft::Error::Overloaded => WireError::TooManyRequests.into(),
        other => internal(other.to_string()),
    }
}
