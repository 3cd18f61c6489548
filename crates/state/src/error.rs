//! Errors of the server, and their conversion to the gRPC status that a client sees.

use std::path::PathBuf;

use kvd_api::error::{WireError, internal, unknown, with_code};
use kvd_base::ids::MemberId;
use kvd_raft::ProposeFailure;
use tonic::{Code, Status};

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of a member. Errors that only a start or a restore can raise are in [`StartError`].
///
/// A variant that contains only a message selects the gRPC code. The message is written where the error
/// occurs, and is meant for people.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// An error that etcd's clients recognize by its exact text.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The store rejected the request, or failed.
    #[error(transparent)]
    Store(#[from] kvd_mvcc::Error),
    /// Raft rejected the request, or failed.
    #[error(transparent)]
    Raft(#[from] kvd_raft::Error),
    /// The proposal's outcome is unknown: it may or may not be applied.
    #[error("proposal failed: {0:?}")]
    Proposal(ProposeFailure),
    /// A snapshot file or backup cannot be written, is damaged, or cannot be restored with the given options.
    /// Clients see gRPC code Internal. Unlike [`Error::Internal`], this error makes a backup verification
    /// count as failed.
    #[error("{0}")]
    Backup(String),
    /// The continuous backup cannot be written or read.
    #[error(transparent)]
    Repository(#[from] kvd_backup::Error),
    /// The cluster is not in the state that the request requires. Maps to gRPC code FailedPrecondition.
    #[error("{0}")]
    Refused(String),
    /// A write would exceed the quota of a prefix.
    #[error("{}: {reason}", WireError::NoSpace)]
    OverQuota {
        prefix: bytes::Bytes,
        /// True if the history is full, and the write would fit after a compaction.
        needs_compaction: bool,
        /// Says which limit of the quota was reached, and how much of it is in use.
        reason: String,
    },
    /// A field of the request is invalid, and the text says how to fix it. Maps to gRPC code InvalidArgument.
    #[error("kvd: {0}")]
    Invalid(String),
    /// The member temporarily cannot serve the request. Maps to gRPC code Unavailable.
    #[error("{0}")]
    Unavailable(&'static str),
    /// An error that etcd returns with gRPC code Unknown.
    #[error("{0}")]
    Unknown(String),
    /// The error returned by another member to which the request was forwarded.
    #[error("{}", .0.message())]
    Peer(Box<Status>),
    #[error("{}: {source}", path.display())]
    Io {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    /// An operation failed inside this member, or an invariant was violated. Maps to gRPC code Internal.
    #[error("{0}")]
    Internal(String),
    #[error(transparent)]
    Start(#[from] StartError),
}

/// Why a member cannot start with its settings and data. The messages are written for the operator.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used by this member: for example, it belongs to another member or
    /// cluster.
    #[error("{}: {what}", path.display())]
    Identity {
        /// The file or directory in which the problem was found.
        path: PathBuf,
        /// What is wrong, and what the operator can do about it.
        what: String,
    },
    /// The data of this member differs from that of its peers. The text is etcd's.
    #[error("{member:x} found data inconsistency with peers")]
    Inconsistent { member: MemberId },
    /// The data is damaged, and the next start repairs it.
    #[error("{0}")]
    Damaged(String),
    /// The data is damaged, and the member cannot repair it. The text tells the operator what to do.
    #[error("{0}")]
    Unrepairable(String),
    /// A flag or configuration value is invalid.
    #[error("{0}")]
    Config(String),
}

impl From<kvd_bbolt::Error> for Error {
    fn from(error: kvd_bbolt::Error) -> Error {
        match error {
            kvd_bbolt::Error::File { path, source } => Error::Io { path, source },
            kvd_bbolt::Error::Snapshot(message) => Error::Backup(message),
            _ => {
                Error::Backup(format!("cannot process the database in the snapshot file: {error}"))
            }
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
            Error::Refused(reason) => return with_code(Code::FailedPrecondition, reason),
            Error::OverQuota { .. } => {
                return with_code(Code::ResourceExhausted, error.to_string());
            }
            Error::Invalid(_) => return with_code(Code::InvalidArgument, error.to_string()),
            Error::Unavailable(reason) => return with_code(Code::Unavailable, reason.to_owned()),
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
        // Unavailable makes clients retry the read on another member.
        kvd_mvcc::Error::Corrupt { .. } => with_code(
            Code::Unavailable,
            "kvd: the store of this member is damaged; use another member".to_owned(),
        ),
        kvd_mvcc::Error::Interrupted { .. } => {
            with_code(Code::Unavailable, format!("kvd: {error}"))
        }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_may_retry_a_read_that_a_snapshot_interrupted() {
        let error = kvd_mvcc::Error::Interrupted { action: "read a range", message: "replaced" };
        let status = Status::from(Error::Store(error));
        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(status.message(), "kvd: cannot read a range: replaced");
    }
}
