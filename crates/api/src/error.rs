//! The errors that etcd's clients recognise, with their gRPC codes and exact texts.
//!
//! Client libraries identify errors by their text, so the texts must not change. Only this file in
//! the workspace builds a [`tonic::Status`].
//!
//! Source: etcd `api/v3rpc/rpctypes/error.go` and `server/etcdserver/api/v3rpc/util.go`.

mod kind;

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

pub use self::kind::ErrorKind;
use crate::refusal::PeerRefusal;

macro_rules! wire_errors {
    ($($(#[$doc:meta])* $name:ident => $code:ident, $text:literal;)*) => {
        /// An error that etcd's clients recognise.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum WireError {
            $($(#[$doc])* $name,)*
        }

        impl WireError {
            /// All errors, in the order of the table.
            pub const ALL: &'static [WireError] = &[$(WireError::$name,)*];

            /// The gRPC code that etcd sends with this error.
            pub fn code(self) -> Code {
                match self {
                    $(WireError::$name => Code::$code,)*
                }
            }

            /// The exact text that etcd sends.
            pub fn message(self) -> &'static str {
                match self {
                    $(WireError::$name => $text,)*
                }
            }
        }
    };
}

wire_errors! {
    /// The request has an empty key.
    EmptyKey => InvalidArgument, "etcdserver: key is not provided";
    /// A put with `ignore_value` or `ignore_lease` refers to a missing key, or a transaction has an empty
    /// operation.
    KeyNotFound => InvalidArgument, "etcdserver: key not found";
    /// A put has both `ignore_value` and a value.
    ValueIsProvided => InvalidArgument, "etcdserver: value is provided";
    /// A put has both `ignore_lease` and a lease.
    LeaseIsProvided => InvalidArgument, "etcdserver: lease is provided";
    /// A transaction has more operations than `--max-txn-ops` allows.
    TooManyOps => InvalidArgument, "etcdserver: too many operations in txn request";
    /// Transactions are nested too deeply. Only kvd returns this.
    TxnTooDeep => InvalidArgument, "kvd: transactions may be nested up to 32 levels deep";
    /// A transaction writes the same key more than once.
    DuplicateKey => InvalidArgument, "etcdserver: duplicate key given in txn request";
    /// The client's API version in the request metadata is not UTF-8.
    InvalidClientApiVersion => InvalidArgument, "etcdserver: invalid client api version";
    /// A range request has an unknown sort order or sort target.
    InvalidSortOption => InvalidArgument, "etcdserver: invalid sort option";
    /// The revision of a range, compaction, hash or watch has been compacted.
    Compacted => OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    /// The revision of a range, compaction or hash is newer than the store's.
    FutureRevision => OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    /// The write would exceed the storage quota, or the NOSPACE alarm is active.
    NoSpace => ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    /// The lease that a revocation or a put refers to does not exist.
    RequestedLeaseNotFound => NotFound, "etcdserver: requested lease not found";
    /// A lease with the requested ID already exists.
    LeaseAlreadyExists => FailedPrecondition, "etcdserver: lease already exists";
    /// The requested TTL of a lease exceeds the maximum.
    TooLargeLeaseTtl => OutOfRange, "etcdserver: too large lease TTL";
    /// The watch stream was cancelled.
    WatchCanceled => Cancelled, "etcdserver: watch canceled";
    /// The ID of a new member is already in use.
    MemberIdAlreadyExist => FailedPrecondition, "etcdserver: member ID already exist";
    /// Another member already has one of the peer URLs of a new or updated member.
    PeerUrlsAlreadyExists => FailedPrecondition, "etcdserver: Peer URLs already exists";
    /// A membership change would leave too few started members for a quorum.
    NotEnoughStartedMembers => Unknown, "etcdserver: re-configuration failed due to not enough started members";
    /// The peer URLs of a new member are invalid.
    MemberBadUrls => InvalidArgument, "etcdserver: given member URLs are invalid";
    /// The member to remove, update or promote does not exist, or has been removed.
    MemberNotFound => NotFound, "etcdserver: member not found";
    /// The member to promote is not a learner.
    MemberNotLearner => FailedPrecondition, "etcdserver: can only promote a learner member";
    /// The learner to promote has not caught up with the leader.
    LearnerNotReady => FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader";
    /// The cluster already has the maximum number of learners.
    TooManyLearnerMembersInCluster => FailedPrecondition, "etcdserver: too many learner members in cluster";
    /// etcd returns this if a peer from another cluster requests a hash of the store.
    ClusterIdMismatch => FailedPrecondition, "etcdserver: cluster ID mismatch";
    /// The request is larger than `--max-request-bytes`.
    RequestIsTooLarge => InvalidArgument, "etcdserver: request is too large";
    /// The member is overloaded, for example because too many committed entries wait to be applied.
    TooManyRequests => Unknown, "etcdserver: too many requests";
    /// Authentication cannot be enabled, because there is no user `root`.
    RootUserDoesNotExist => FailedPrecondition, "etcdserver: root user does not exist";
    /// Authentication cannot be enabled, because the user `root` lacks the role `root`.
    RootUserDoesNotHaveRootRole => FailedPrecondition, "etcdserver: root user does not have root role";
    /// The user to add already exists.
    UserNameAlreadyExists => FailedPrecondition, "etcdserver: user name already exists";
    /// The user to add has an empty name, or a request that needs credentials has none.
    UserNameIsEmpty => InvalidArgument, "etcdserver: user name is empty";
    /// The user that the request refers to does not exist, or the calling user has been deleted.
    UserNameNotFound => FailedPrecondition, "etcdserver: user name not found";
    /// The role to add already exists.
    RoleNameAlreadyExists => FailedPrecondition, "etcdserver: role name already exists";
    /// The role that the request refers to does not exist.
    RoleNameNotFound => FailedPrecondition, "etcdserver: role name not found";
    /// The role to add has an empty name.
    RoleNameIsEmpty => InvalidArgument, "etcdserver: role name is empty";
    /// A login has a wrong user name or password.
    AuthFailed => InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    /// A request to grant a permission contains no permission.
    PermissionNotGiven => InvalidArgument, "etcdserver: permission not given";
    /// The user's roles do not permit the request.
    PermissionDenied => PermissionDenied, "etcdserver: permission denied";
    /// A request revokes a role that the user does not have.
    RoleIsNotGrantedToTheUser => FailedPrecondition, "etcdserver: role is not granted to the user";
    /// A request revokes a permission that the role does not have.
    PermissionIsNotGrantedToTheRole => FailedPrecondition, "etcdserver: permission is not granted to the role";
    /// A client tried to log in while authentication is off.
    AuthenticationIsNotEnabled => FailedPrecondition, "etcdserver: authentication is not enabled";
    /// The authentication token is invalid or has expired.
    InvalidAuthToken => Unauthenticated, "etcdserver: invalid auth token";
    /// The change would remove the root user or its role, or a permission has an invalid key range.
    InvalidAuthManagement => InvalidArgument, "etcdserver: invalid auth management";
    /// Users or roles have changed since the token was issued.
    RevisionOfAuthStoreIsOld => InvalidArgument, "etcdserver: revision of auth store is old";
    /// The member has no leader, and the request requires one or must be forwarded to it.
    NoLeader => Unavailable, "etcdserver: no leader";
    /// `MoveLeader` was sent to a member that is not the leader.
    NotLeader => FailedPrecondition, "etcdserver: not leader";
    /// The leader changed during a linearizable read or a lease's `TimeToLive` request.
    LeaderChanged => Unavailable, "etcdserver: leader changed";
    /// etcd returns this if the cluster's version does not support the v3 API.
    NotCapable => FailedPrecondition, "etcdserver: not capable";
    /// The member is shutting down.
    ServerStopped => Unavailable, "etcdserver: server stopped";
    /// A proposal or a linearizable read timed out.
    Timeout => Unavailable, "etcdserver: request timed out";
    /// A proposal timed out, possibly because the leader failed.
    TimeoutDueToLeaderFail => Unavailable, "etcdserver: request timed out, possibly due to previous leader failure";
    /// A proposal timed out, possibly because the connection to the leader was lost.
    TimeoutDueToConnectionLost => Unavailable, "etcdserver: request timed out, possibly due to connection lost";
    /// The member did not apply the committed entries in time to serve the request, such as a lease renewal.
    TimeoutWaitAppliedIndex => Unavailable, "etcdserver: request timed out, waiting for the applied index took too long";
    /// `--strict-reconfig-check` refuses a membership change, because too few members are connected.
    UnhealthyCluster => Unavailable, "etcdserver: unhealthy cluster";
    /// The CORRUPT alarm is active.
    CorruptCluster => DataLoss, "etcdserver: corrupt cluster";
    /// The request was sent to a learner, which does not serve it.
    NotSupportedForLearner => FailedPrecondition, "etcdserver: rpc not supported for learner";
    /// The target of `MoveLeader` is not a voting member.
    BadLeaderTransferee => FailedPrecondition, "etcdserver: bad leader transferee";
    /// The target version of a downgrade is malformed.
    WrongDowngradeTargetVersionFormat => InvalidArgument, "etcdserver: wrong downgrade target version format";
    /// The cluster cannot be downgraded to the target version.
    InvalidDowngradeTargetVersion => InvalidArgument, "etcdserver: invalid downgrade target version";
    /// A downgrade was requested before the cluster's version is known.
    ClusterVersionUnavailable => FailedPrecondition, "etcdserver: cluster version not found during downgrade";
    /// A downgrade is already in progress.
    DowngradeInProcess => FailedPrecondition, "etcdserver: cluster has a downgrade job in progress";
    /// Never returned. etcd defines it for cancelling a downgrade, but does not use it.
    NoInflightDowngrade => FailedPrecondition, "etcdserver: no inflight downgrade job";
    /// etcd returns this if the client cancelled the request while its proposal was pending.
    RequestCanceled => Cancelled, "etcdserver: request canceled";
    /// Never returned. etcd defines it, but returns Go's plain `context deadline exceeded` instead.
    ContextDeadlineExceeded => DeadlineExceeded, "etcdserver: context deadline exceeded";
    /// The leadership transfer of `MoveLeader` timed out.
    TimeoutLeaderTransfer => Unknown, "etcdserver: request timed out, leader transfer took too long";
    /// A downgrade request has an unknown action.
    UnknownMethod => Unknown, "etcdserver: unknown method";
    /// A client's lock key was deleted while the client waited for the lock.
    MutexSessionExpired => Unknown, "mutex: session is expired";
    /// `Election.Leader` was called for an election without candidates.
    ElectionNoLeader => Unknown, "election: no leader";
    /// A candidate that is not the leader called `Election.Proclaim`, or a candidate's key was deleted during
    /// its campaign.
    ElectionNotLeader => Unknown, "election: not leader";
    /// An `Election.Proclaim` or `Election.Resign` request lacks the `leader` field.
    ElectionLeaderMissing => Unknown, "\"leader\" field must be provided";
    /// A `RangeStream` request specifies a sort order.
    RangeStreamSort => Unimplemented, "RangeStream does not support custom sort orders";
    /// A `RangeStream` request has a revision filter.
    RangeStreamFilter => Unimplemented, "RangeStream does not support revision filters";
    /// A put has a key in the range that the v2 API uses. Only kvd returns this.
    ReservedKey => InvalidArgument, "kvd: the key is in the range that is reserved for the v2 API";
    /// The name of a new user or role is too long to be stored in a snapshot. Only kvd returns this.
    NameTooLong => InvalidArgument, "kvd: the name is longer than 32768 bytes";
    /// The member lacks the memory for a large range response. Only kvd returns this. The text is that of
    /// `TooManyRequests`, but the code is `ResourceExhausted`.
    NoMemory => ResourceExhausted, "etcdserver: too many requests";
    /// A range response is too large for a gRPC message. Only kvd returns this.
    AnswerTooLong => ResourceExhausted, "kvd: the answer is longer than 4 GiB: ask for pages, or use RangeStream";
    /// A client tried to turn authentication on or off, or to write through the v2 API, while this cluster
    /// replicates another one for a migration (`--follow`). Only kvd returns this.
    NotWhileFollowing => FailedPrecondition, "kvd: not possible while this cluster follows another one: make the change there";
    /// A client tried to write to a read-only copy of another cluster (`--follow-read-only`). Only kvd
    /// returns this.
    FollowsReadOnly => FailedPrecondition, "kvd: this cluster only reads the one that it follows (--follow-read-only)";
    /// The cluster replicates another one for a migration, but this member was started without `--follow`.
    /// Only kvd returns this.
    FollowIsMissing => Unavailable, "kvd: this cluster follows another one, and this member was started without --follow";
    /// A read arrived before this cluster had finished copying the cluster that it migrates from
    /// (`--follow`). Only kvd returns this.
    StillCopying => Unavailable, "kvd: the other cluster is still being copied: see kvctl follow status";
}

impl WireError {
    /// Returns the error with the code and text of `status`, or `None` if there is no such error.
    pub fn of(status: &Status) -> Option<WireError> {
        WireError::ALL
            .iter()
            .find(|error| error.message() == status.message() && error.code() == status.code())
            .copied()
    }
}

impl std::fmt::Display for WireError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.message())
    }
}

impl std::error::Error for WireError {}

impl From<WireError> for Status {
    fn from(error: WireError) -> Status {
        Status::new(error.code(), error.message())
    }
}

/// The reason why a kvd process that is running cannot act as a cluster member, and so refuses requests.
///
/// As with a [`WireError`], callers of every version recognise the reason by its text, so the texts must not
/// change. A message may contain further details around the text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotServingReason {
    /// The process is replacing its damaged store with a copy from another member.
    Repairing,
    /// The process must repair its store, but lacks the disk space for a copy.
    LacksRoom,
    /// The process is still looking for its cluster.
    NotJoined,
}

impl NotServingReason {
    /// Returns the text that identifies this reason in an error message.
    pub fn message(self) -> &'static str {
        match self {
            NotServingReason::Repairing => {
                "this member repairs its damaged store from another member"
            }
            NotServingReason::LacksRoom => "its disk lacks room for a copy of the store",
            NotServingReason::NotJoined => "it runs, but has not joined the cluster",
        }
    }

    /// Returns the reason that an error message contains, or `None` if it contains none.
    pub fn from_message(message: &str) -> Option<NotServingReason> {
        [Self::LacksRoom, Self::Repairing, Self::NotJoined]
            .into_iter()
            .find(|it| message.contains(it.message()))
    }

    /// Returns true if the process is repairing its store, or is waiting for the disk space to do so.
    pub fn is_store_damaged(self) -> bool {
        self != NotServingReason::NotJoined
    }
}

/// Returns the error for a part of etcd's API that kvd does not implement. `rpc` is the RPC's full name.
pub fn unimplemented(rpc: &str) -> Status {
    Status::unimplemented(format!("kvd does not implement {rpc}"))
}

/// Returns the error for an internal failure of this member, which no client can cause or fix.
pub fn internal(text: impl Into<String>) -> Status {
    Status::internal(text)
}

/// The text of [`answer_exceeds_memory`], by which clients recognise that error.
pub const ANSWER_EXCEEDS_MEMORY_MESSAGE: &str = "kvd: the answer needs more memory than this member has: add a limit, and read the keys in pages";

/// Returns the error for a range response that would not fit into memory even on an idle member.
pub fn answer_exceeds_memory() -> Status {
    Status::resource_exhausted(ANSWER_EXCEEDS_MEMORY_MESSAGE)
}

/// etcd's text for a password that is given for a user who has none.
pub const NO_PASSWORD_MESSAGE: &str =
    "auth: authentication failed, password was given for no password user";

const WATCH_ENDED_PREFIX: &str = "kvd: the watch ended because ";

/// Returns the error for a running watch that has lost its authorization. [`ErrorKind`] classifies it as
/// `refusal`, but its code is Unavailable, so that clients watch again.
pub fn watch_ended(cause: &str, refusal: WireError) -> Status {
    Status::unavailable(format!("{WATCH_ENDED_PREFIX}{cause} ({refusal}): log in and watch again"))
}

/// Returns an error with the code NotFound.
pub fn not_found(text: impl Into<String>) -> Status {
    Status::not_found(text)
}

/// Returns an error with the code Unknown, which etcd uses for all errors that are not a [`WireError`].
pub fn unknown(text: impl Into<String>) -> Status {
    Status::unknown(text)
}

/// Returns an error with any code and text, such as one that is relayed from the source cluster of a
/// migration.
pub fn with_code(code: Code, text: impl Into<String>) -> Status {
    Status::new(code, text)
}

/// Returns the error for a request whose deadline passed while the server was handling it.
pub fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// Returns the error for a peer that belongs to another cluster, or meant to call a different member.
pub fn peer_refused(text: impl Into<String>) -> Status {
    Status::failed_precondition(text)
}

/// The text for a peer that was removed from the cluster.
const PEER_REMOVED_MESSAGE: &str = "the member has been permanently removed from the cluster";

/// Returns the error for a peer that was removed from the cluster, and may not know it.
pub fn peer_removed() -> Status {
    PeerRefusal::Removed.attach_to(Status::failed_precondition(PEER_REMOVED_MESSAGE))
}

/// Returns true if `status` is a peer's report that this member was removed from the cluster.
pub fn is_peer_removed(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition && status.message() == PEER_REMOVED_MESSAGE
}

/// Returns the error for a peer's request that cannot be served at the moment.
pub fn peer_unavailable(text: impl Into<String>) -> Status {
    Status::unavailable(text)
}

/// Returns the error for a peer's message with a missing or contradictory field.
pub fn malformed_peer_message(text: impl Into<String>) -> Status {
    Status::invalid_argument(text)
}

/// Returns the error for a message that is not valid protobuf.
pub fn invalid_protobuf(error: &prost::DecodeError) -> Status {
    let text = error.to_string();
    if text.ends_with("recursion limit reached") {
        // Transactions are the only recursive messages, so a transaction was nested too deeply.
        WireError::TxnTooDeep.into()
    } else {
        Status::internal(text)
    }
}

/// Returns the error for a message that is compressed with anything other than gzip.
pub fn unsupported_encoding(encoding: &[u8]) -> Status {
    let encoding = String::from_utf8_lossy(encoding);
    let mut status = Status::unimplemented(format!(
        "Content is compressed with `{encoding}` which isn't supported"
    ));
    let supported = MetadataValue::from_static("gzip,identity");
    status.metadata_mut().insert("grpc-accept-encoding", supported);
    status
}

/// Returns the error for a message of more than `limit` bytes. `length` is `None` if the message exceeds the
/// limit only after decompression. The texts match grpc-go's, because clients look for them.
pub fn message_too_long(length: Option<usize>, limit: usize) -> Status {
    Status::resource_exhausted(match length {
        Some(length) => format!("grpc: received message larger than max ({length} vs. {limit})"),
        None => format!("grpc: received message after decompression larger than max {limit}"),
    })
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn every_error_of_the_table_can_be_told_from_the_others() {
        let errors = WireError::ALL.iter();
        let distinct: HashSet<(i32, &str)> =
            errors.map(|error| (error.code() as i32, error.message())).collect();
        assert_eq!(distinct.len(), WireError::ALL.len());
    }

    #[test]
    fn an_oversized_message_is_refused_in_the_words_of_grpc_for_go() {
        let status = message_too_long(Some(3_000_000), 2_097_152);
        assert_eq!(status.code(), Code::ResourceExhausted);
        assert_eq!(
            status.message(),
            "grpc: received message larger than max (3000000 vs. 2097152)"
        );
    }
}
