//! The result of one command.

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{AlarmResponse, DeleteRangeResponse, PutResponse, TxnResponse};
use kvd_api::pb::kvdcommandpb::V2Reply;
use kvd_base::ids::LogIndex;
use kvd_raft::Fault;

use super::deferred::Deferred;
use crate::error::Error;

/// The answer to a command that succeeded.
#[derive(Clone, Debug, PartialEq)]
pub struct Reply {
    /// The revision right after the command, for the header of the response. A service must not ask
    /// the store for it, because later commands may have been applied by then.
    pub revision: i64,
    /// The result.
    pub applied: Applied,
}

/// The result of a command that succeeded.
///
/// Headers in it hold only the revision. The service that answers adds the rest.
#[derive(Clone, Debug, PartialEq)]
pub enum Applied {
    /// A pair was written.
    Put(PutResponse),
    /// A range was deleted. It may have had no keys.
    DeleteRange(DeleteRangeResponse),
    /// A transaction was run.
    Txn(TxnResponse),
    /// A deletion or a transaction was run, and its response lacks these pairs.
    Unread(Box<Applied>, Vec<Deferred>),
    /// A compaction was scheduled. Reads below its revision fail at once, and space is freed later.
    Compacted {
        /// The current revision, which a compaction does not change.
        revision: i64,
    },
    /// Alarms were listed, raised or cleared.
    Alarm(AlarmResponse),
    /// A lease was granted.
    LeaseGranted {
        /// The lease's ID.
        id: i64,
        /// The TTL in seconds.
        ttl: i64,
    },
    /// A lease and its keys were deleted.
    LeaseRevoked,
    /// Remaining times of leases were stored.
    LeasesCheckpointed,
    /// Users or roles were changed, or auth was enabled or disabled.
    AuthChanged,
    /// A token was assigned to a user.
    TokenAssigned {
        /// The log index from which members know the token.
        index: LogIndex,
    },
    /// A member's name and client URLs were stored.
    Published,
    /// The cluster version or the protocol level was set.
    ClusterVersionSet,
    /// A state of the continuous backup was proposed.
    BackupNoted {
        /// False if another member had replaced the state before, so that nothing changed.
        is_next: bool,
    },
    /// A downgrade job was started or ended.
    DowngradeSet,
    /// A step of following another cluster was proposed.
    Followed {
        /// False if it came too late and had no effect.
        accepted: bool,
    },
    /// More keys of a prefix were counted.
    PrefixCounted,
    /// A quota or a rate limit was set or deleted.
    LimitChanged {
        /// True if there was one before.
        existed: bool,
    },
    /// The v2 tree answered, perhaps with a refusal.
    V2(V2Reply),
}

/// The reason why a command failed.
#[derive(Debug)]
pub(super) enum Failure {
    /// An error for the caller, the same on every member.
    Answer(Error),
    /// A fault of this member, which must stop.
    Fault(Fault),
}

impl Failure {
    /// Makes a fault from the error that caused it.
    pub(super) fn fault(error: impl std::error::Error + Send + Sync + 'static) -> Failure {
        Failure::Fault(Fault::with_source("applying a command failed", error))
    }

    /// Makes a fault for a broken invariant.
    pub(super) fn broken(invariant: &str) -> Failure {
        Failure::Fault(Fault::new(invariant))
    }
}

/// The result of one command.
pub(super) type Outcome<T> = Result<T, Failure>;

impl From<WireError> for Failure {
    fn from(error: WireError) -> Failure {
        Failure::Answer(error.into())
    }
}

impl From<kvd_mvcc::Error> for Failure {
    fn from(error: kvd_mvcc::Error) -> Failure {
        if error.is_answer() { Failure::Answer(error.into()) } else { Failure::fault(error) }
    }
}
