//! The errors that etcd's clients recognise, with their gRPC codes and exact texts.
//!
//! Client libraries identify errors by their text, so the texts must not change. Only this file in
//! the workspace builds a [`tonic::Status`].
//!
//! Source: etcd `api/v3rpc/rpctypes/error.go` and `server/etcdserver/api/v3rpc/util.go`.

use tonic::metadata::MetadataValue;
use tonic::{Code, Status};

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
    /// Raised by: empty key.
    EmptyKey => InvalidArgument, "etcdserver: key is not provided";
    /// Raised by: ignore_value/lease on absent key; empty txn op.
    KeyNotFound => InvalidArgument, "etcdserver: key not found";
    /// Raised by: ignore_value with value.
    ValueIsProvided => InvalidArgument, "etcdserver: value is provided";
    /// Raised by: ignore_lease with lease.
    LeaseIsProvided => InvalidArgument, "etcdserver: lease is provided";
    /// Raised by: txn size.
    TooManyOps => InvalidArgument, "etcdserver: too many operations in txn request";
    /// Raised by: txn nesting. Only in kvd.
    TxnTooDeep => InvalidArgument, "kvd: transactions may be nested up to 32 levels deep";
    /// Raised by: txn overlap.
    DuplicateKey => InvalidArgument, "etcdserver: duplicate key given in txn request";
    /// Raised by: metadata not UTF-8.
    InvalidClientApiVersion => InvalidArgument, "etcdserver: invalid client api version";
    /// Raised by: bad enum.
    InvalidSortOption => InvalidArgument, "etcdserver: invalid sort option";
    /// Raised by: range, compact, hashkv, watch reason.
    Compacted => OutOfRange, "etcdserver: mvcc: required revision has been compacted";
    /// Raised by: range, compact, hashkv.
    FutureRevision => OutOfRange, "etcdserver: mvcc: required revision is a future revision";
    /// Raised by: quota / NOSPACE.
    NoSpace => ResourceExhausted, "etcdserver: mvcc: database space exceeded";
    /// Raised by: revoke, put with lease.
    RequestedLeaseNotFound => NotFound, "etcdserver: requested lease not found";
    /// Raised by: grant dup ID.
    LeaseAlreadyExists => FailedPrecondition, "etcdserver: lease already exists";
    /// Raised by: grant.
    TooLargeLeaseTtl => OutOfRange, "etcdserver: too large lease TTL";
    /// Raised by: watch stream.
    WatchCanceled => Cancelled, "etcdserver: watch canceled";
    /// Raised by: member add.
    MemberIdAlreadyExist => FailedPrecondition, "etcdserver: member ID already exist";
    /// Raised by: member add/update.
    PeerUrlsAlreadyExists => FailedPrecondition, "etcdserver: Peer URLs already exists";
    /// Raised by: add/remove/promote (the wire code is Unknown).
    NotEnoughStartedMembers => Unknown, "etcdserver: re-configuration failed due to not enough started members";
    /// Raised by: member add.
    MemberBadUrls => InvalidArgument, "etcdserver: given member URLs are invalid";
    /// Raised by: remove/update/promote; removed ID.
    MemberNotFound => NotFound, "etcdserver: member not found";
    /// Raised by: promote.
    MemberNotLearner => FailedPrecondition, "etcdserver: can only promote a learner member";
    /// Raised by: promote.
    LearnerNotReady => FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader";
    /// Raised by: learner add.
    TooManyLearnerMembersInCluster => FailedPrecondition, "etcdserver: too many learner members in cluster";
    /// Raised by: peer hashkv.
    ClusterIdMismatch => FailedPrecondition, "etcdserver: cluster ID mismatch";
    /// Raised by: > max-request-bytes.
    RequestIsTooLarge => InvalidArgument, "etcdserver: request is too large";
    /// Raised by: apply backlog (the wire code is Unknown).
    TooManyRequests => Unknown, "etcdserver: too many requests";
    /// Raised by: auth enable.
    RootUserDoesNotExist => FailedPrecondition, "etcdserver: root user does not exist";
    /// Raised by: auth enable.
    RootUserDoesNotHaveRootRole => FailedPrecondition, "etcdserver: root user does not have root role";
    /// Raised by: user add.
    UserNameAlreadyExists => FailedPrecondition, "etcdserver: user name already exists";
    /// Raised by: user add; missing credentials.
    UserNameIsEmpty => InvalidArgument, "etcdserver: user name is empty";
    /// Raised by: user ops; admin check of deleted user.
    UserNameNotFound => FailedPrecondition, "etcdserver: user name not found";
    /// Raised by: role add.
    RoleNameAlreadyExists => FailedPrecondition, "etcdserver: role name already exists";
    /// Raised by: role ops.
    RoleNameNotFound => FailedPrecondition, "etcdserver: role name not found";
    /// Raised by: role add.
    RoleNameIsEmpty => InvalidArgument, "etcdserver: role name is empty";
    /// Raised by: authenticate.
    AuthFailed => InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
    /// Raised by: grant with nil perm.
    PermissionNotGiven => InvalidArgument, "etcdserver: permission not given";
    /// Raised by: RBAC.
    PermissionDenied => PermissionDenied, "etcdserver: permission denied";
    /// Raised by: revoke role.
    RoleIsNotGrantedToTheUser => FailedPrecondition, "etcdserver: role is not granted to the user";
    /// Raised by: revoke permission.
    PermissionIsNotGrantedToTheRole => FailedPrecondition, "etcdserver: permission is not granted to the role";
    /// Raised by: authenticate.
    AuthenticationIsNotEnabled => FailedPrecondition, "etcdserver: authentication is not enabled";
    /// Raised by: token check.
    InvalidAuthToken => Unauthenticated, "etcdserver: invalid auth token";
    /// Raised by: root guard, bad permission range.
    InvalidAuthManagement => InvalidArgument, "etcdserver: invalid auth management";
    /// Raised by: stale token.
    RevisionOfAuthStoreIsOld => InvalidArgument, "etcdserver: revision of auth store is old";
    /// Raised by: hasleader metadata; forwarding.
    NoLeader => Unavailable, "etcdserver: no leader";
    /// Raised by: MoveLeader on follower.
    NotLeader => FailedPrecondition, "etcdserver: not leader";
    /// Raised by: ReadIndex, TimeToLive.
    LeaderChanged => Unavailable, "etcdserver: leader changed";
    /// Raised by: v3 capability missing.
    NotCapable => FailedPrecondition, "etcdserver: not capable";
    /// Raised by: shutdown.
    ServerStopped => Unavailable, "etcdserver: server stopped";
    /// Raised by: propose/read timeout.
    Timeout => Unavailable, "etcdserver: request timed out";
    /// Raised by: propose timeout.
    TimeoutDueToLeaderFail => Unavailable, "etcdserver: request timed out, possibly due to previous leader failure";
    /// Raised by: propose timeout.
    TimeoutDueToConnectionLost => Unavailable, "etcdserver: request timed out, possibly due to connection lost";
    /// Raised by: lease ops, promote.
    TimeoutWaitAppliedIndex => Unavailable, "etcdserver: request timed out, waiting for the applied index took too long";
    /// Raised by: strict reconfig.
    UnhealthyCluster => Unavailable, "etcdserver: unhealthy cluster";
    /// Raised by: CORRUPT alarm.
    CorruptCluster => DataLoss, "etcdserver: corrupt cluster";
    /// Raised by: learner.
    NotSupportedForLearner => FailedPrecondition, "etcdserver: rpc not supported for learner";
    /// Raised by: MoveLeader.
    BadLeaderTransferee => FailedPrecondition, "etcdserver: bad leader transferee";
    /// Raised by: downgrade.
    WrongDowngradeTargetVersionFormat => InvalidArgument, "etcdserver: wrong downgrade target version format";
    /// Raised by: downgrade.
    InvalidDowngradeTargetVersion => InvalidArgument, "etcdserver: invalid downgrade target version";
    /// Raised by: downgrade.
    ClusterVersionUnavailable => FailedPrecondition, "etcdserver: cluster version not found during downgrade";
    /// Raised by: downgrade.
    DowngradeInProcess => FailedPrecondition, "etcdserver: cluster has a downgrade job in progress";
    /// Raised by: nothing. etcd defines it, but its CANCEL request never returns it.
    NoInflightDowngrade => FailedPrecondition, "etcdserver: no inflight downgrade job";
    /// Raised by: propose with cancelled ctx.
    RequestCanceled => Cancelled, "etcdserver: request canceled";
    /// Raised by: nothing. etcd defines it, but returns the plain error of the context.
    ContextDeadlineExceeded => DeadlineExceeded, "etcdserver: context deadline exceeded";
    /// Raised by: MoveLeader.
    TimeoutLeaderTransfer => Unknown, "etcdserver: request timed out, leader transfer took too long";
    /// Raised by: bad downgrade action.
    UnknownMethod => Unknown, "etcdserver: unknown method";
    /// Raised by: a lock whose key is gone when its turn comes.
    MutexSessionExpired => Unknown, "mutex: session is expired";
    /// Raised by: Election.Leader of an election without candidates.
    ElectionNoLeader => Unknown, "election: no leader";
    /// Raised by: Election.Proclaim of a candidate that does not lead; a campaign whose key is
    /// gone.
    ElectionNotLeader => Unknown, "election: not leader";
    /// Raised by: Election.Proclaim and Resign without `leader`.
    ElectionLeaderMissing => Unknown, "\"leader\" field must be provided";
    /// Raised by: RangeStream with an explicit order.
    RangeStreamSort => Unimplemented, "RangeStream does not support custom sort orders";
    /// Raised by: RangeStream with a revision filter.
    RangeStreamFilter => Unimplemented, "RangeStream does not support revision filters";
    /// Raised by: put of a key in the range that the v2 API uses. Only in kvd.
    ReservedKey => InvalidArgument, "kvd: the key is in the range that is reserved for the v2 API";
    /// Raised by: a new user or role whose name is too long for a snapshot. Only in kvd.
    NameTooLong => InvalidArgument, "kvd: the name is longer than 32768 bytes";
    /// Raised by: a long range without memory for it. Only in kvd, with etcd's text and gRPC's code.
    NoMemory => ResourceExhausted, "etcdserver: too many requests";
    /// Raised by: a range that is too long for a gRPC message. Only in kvd.
    AnswerTooLong => ResourceExhausted, "kvd: the answer is longer than 4 GiB: ask for pages, or use RangeStream";
    /// Raised by: AuthEnable, AuthDisable or a change of the v2 tree while following. Only in kvd.
    NotWhileFollowing => FailedPrecondition, "kvd: not possible while this cluster follows another one: make the change there";
    /// Raised by: a write with --follow-read-only. Only in kvd.
    FollowsReadOnly => FailedPrecondition, "kvd: this cluster only reads the one that it follows (--follow-read-only)";
    /// Raised by: a request to a member without --follow. Only in kvd.
    FollowIsMissing => Unavailable, "kvd: this cluster follows another one, and this member was started without --follow";
    /// Raised by: a read before the whole store is copied. Only in kvd.
    StillCopying => Unavailable, "kvd: the other cluster is still being copied: see kvctl follow status";
}

impl WireError {
    /// Returns the error of the table that `status` stands for, or `None` for any other status.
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

/// The refusal of a process that runs, but is no working member. As with a [`WireError`], its text identifies
/// it on the wire, also for older versions, so the texts must not change. Details may surround them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NotServing {
    /// It replaces its store.
    Repairing,
    /// Its own disk prevents that repair.
    LacksRoom,
    /// It looks for its cluster.
    NotJoined,
}

impl NotServing {
    /// Returns the text on the wire.
    pub fn message(self) -> &'static str {
        match self {
            NotServing::Repairing => "this member repairs its damaged store from another member",
            NotServing::LacksRoom => "its disk lacks room for a copy of the store",
            NotServing::NotJoined => "it runs, but has not joined the cluster",
        }
    }

    /// Decodes the message of a refusal. Returns `None` for any other message.
    pub fn decode(message: &str) -> Option<NotServing> {
        [Self::LacksRoom, Self::Repairing, Self::NotJoined]
            .into_iter()
            .find(|it| message.contains(it.message()))
    }

    /// Returns true if the process repairs its store, or waits for room to do so.
    pub fn is_repair(self) -> bool {
        self != NotServing::NotJoined
    }
}

/// The response for a part of etcd's API that kvd does not implement. `rpc` is its full name.
pub fn unimplemented(rpc: &str) -> Status {
    Status::unimplemented(format!("kvd does not implement {rpc}"))
}

/// A failure of this member that no client can cause or repair.
pub fn internal(text: impl Into<String>) -> Status {
    Status::internal(text)
}

/// The text of [`answer_exceeds_memory`], which identifies it on the wire.
pub const ANSWER_EXCEEDS_MEMORY: &str = "kvd: the answer needs more memory than this member has: add a limit, and read the keys in pages";

/// The response to a list that would not fit into memory even on an idle member.
pub fn answer_exceeds_memory() -> Status {
    Status::resource_exhausted(ANSWER_EXCEEDS_MEMORY)
}

/// The response for an unknown name.
pub fn not_found(text: impl Into<String>) -> Status {
    Status::not_found(text)
}

/// An error with code Unknown, which etcd uses for errors outside its table.
pub fn unknown(text: impl Into<String>) -> Status {
    Status::unknown(text)
}

/// The response of another cluster that this one follows, or the reason why it cannot be followed.
pub fn passed_on(code: Code, text: impl Into<String>) -> Status {
    Status::new(code, text)
}

/// The response if a request's deadline passed while the server worked on it.
pub fn deadline_exceeded() -> Status {
    Status::deadline_exceeded("context deadline exceeded")
}

/// The response to a peer of another cluster, or one that wants to reach another member.
pub fn peer_refused(text: impl Into<String>) -> Status {
    Status::failed_precondition(text)
}

/// The text for a peer that was removed from the cluster.
const PEER_REMOVED: &str = "the member has been permanently removed from the cluster";

/// The response to a peer that was removed from the cluster and may not know it.
pub fn peer_removed() -> Status {
    Status::failed_precondition(PEER_REMOVED)
}

/// Returns true if a peer answered that this member was removed.
pub fn is_peer_removed(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition && status.message() == PEER_REMOVED
}

/// The response to a peer's request that cannot be served at the moment.
pub fn peer_unavailable(text: impl Into<String>) -> Status {
    Status::unavailable(text)
}

/// The response to a peer's message with a missing or contradictory field.
pub fn peer_malformed(text: impl Into<String>) -> Status {
    Status::invalid_argument(text)
}

/// The response to a message that is no valid protobuf.
pub fn undecodable(error: &prost::DecodeError) -> Status {
    let text = error.to_string();
    if text.ends_with("recursion limit reached") {
        // Only transactions can be nested.
        WireError::TxnTooDeep.into()
    } else {
        Status::internal(text)
    }
}

/// The response to a message in an encoding other than gzip.
pub fn unsupported_encoding(encoding: &[u8]) -> Status {
    let encoding = String::from_utf8_lossy(encoding);
    let mut status = Status::unimplemented(format!(
        "Content is compressed with `{encoding}` which isn't supported"
    ));
    let supported = MetadataValue::from_static("gzip,identity");
    status.metadata_mut().insert("grpc-accept-encoding", supported);
    status
}

/// The response to a message of more than `limit` bytes. `length` is `None` if it is too long only after
/// decompression. The texts are those of gRPC for Go, because clients look for them.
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
