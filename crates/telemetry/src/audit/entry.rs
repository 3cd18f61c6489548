//! Extracts a request's keys, names and lease, for the audit log and for the report of the busiest prefixes.

use bytes::Bytes;
use kvd_api::folders::prefix_range;
use kvd_api::pb::authpb::permission::Type;
use kvd_api::pb::etcdserverpb::request_op::Request as OpRequest;
use kvd_api::pb::etcdserverpb::*;
use kvd_api::pb::healthpb::{HealthCheckRequest, HealthListRequest};
use kvd_api::pb::kvdpb::{
    CheckFollowRequest, CountFoldersRequest, InspectRequest, ListLevelRequest, ListLimitsRequest,
    Prefix, Quota, RateLimit, RelayRequest, ReportRequest, TakeOverRequest, ViewRequest,
};
use kvd_api::pb::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ProclaimRequest, ResignRequest,
};
use kvd_api::pb::v3lockpb::{LockRequest, UnlockRequest};

use super::needs::{self, RequiredAccess};

/// Maximum number of operations that an audit log line lists. Further ones are only counted.
const LOGGED_OPS_MAX: usize = 128;
/// Once an audit log line's keys total this many bytes, further operations are only counted.
const TOTAL_KEY_BYTES_MAX: usize = 32 * 1024;
/// Keys longer than this many bytes are truncated in the audit log.
const LOGGED_KEY_BYTES_MAX: usize = 1024;
/// User names, role names and request paths longer than this many bytes are truncated in the audit log.
pub(super) const LOGGED_NAME_BYTES_MAX: usize = 256;

/// Truncates `text` to at most `bytes_max` bytes, at a character boundary.
pub(super) fn truncate(text: &str, bytes_max: usize) -> &str {
    (0..=bytes_max.min(text.len())).rev().find_map(|end| text.get(..end)).unwrap_or_default()
}

/// Truncates a key to [`LOGGED_KEY_BYTES_MAX`], at a character boundary if it is UTF-8.
fn truncate_key(key: &Bytes) -> Bytes {
    if key.len() <= LOGGED_KEY_BYTES_MAX {
        return key.clone();
    }
    let start = match std::str::from_utf8(key) {
        Ok(text) => truncate(text, LOGGED_KEY_BYTES_MAX).as_bytes(),
        Err(_) => &key[..LOGGED_KEY_BYTES_MAX],
    };
    Bytes::copy_from_slice(start)
}

/// One operation on a key or a range.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyOperation {
    pub(super) op: &'static str,
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
}

/// The keys, user and role names, and lease that a request refers to.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestSummary {
    pub(super) ops: Vec<KeyOperation>,
    pub(super) omitted_ops: usize,
    pub(super) names: Vec<String>,
    pub(super) lease: i64,
    /// True if a key or a name is truncated.
    pub(super) is_truncated: bool,
    /// Bytes of the keys in `ops`.
    key_bytes: usize,
    /// True if the request may change a key.
    writes: bool,
}

impl RequestSummary {
    /// Describes one operation on one key.
    pub fn of_key_operation(op: &'static str, key: &Bytes) -> RequestSummary {
        RequestSummary::default().with_op(op, key, &Bytes::new())
    }

    /// Keeps only the first operation, so that an unauthenticated caller cannot fill the audit log with long
    /// lines.
    pub fn first_op_only(mut self) -> RequestSummary {
        self.omitted_ops += self.ops.len().saturating_sub(1);
        self.ops.truncate(1);
        self
    }

    /// Returns the request's first key, and whether the request may write. Returns `None` if the request is
    /// not about keys.
    pub fn first_key_and_is_write(&self) -> Option<(&Bytes, bool)> {
        if self.names.is_empty() { Some((&self.ops.first()?.key, self.writes)) } else { None }
    }

    fn with_op(mut self, op: &'static str, key: &Bytes, range_end: &Bytes) -> RequestSummary {
        self.writes |= !matches!(op, "compare" | "range" | "watch" | "leader");
        if self.ops.len() < LOGGED_OPS_MAX && self.key_bytes < TOTAL_KEY_BYTES_MAX {
            self.is_truncated |= key.len().max(range_end.len()) > LOGGED_KEY_BYTES_MAX;
            let key = truncate_key(key);
            let range_end = truncate_key(range_end);
            self.key_bytes += key.len() + range_end.len();
            self.ops.push(KeyOperation { op, key, range_end });
        } else {
            self.omitted_ops += 1;
        }
        self
    }

    fn of_prefix_listing(prefix: &Bytes, start_key: &Bytes) -> RequestSummary {
        let (key, range_end) = prefix_range(prefix, start_key);
        RequestSummary::default().with_op("range", &key, &range_end)
    }

    fn of_users_and_roles<const N: usize>(names: [&str; N]) -> RequestSummary {
        RequestSummary {
            names: names.map(|name| truncate(name, LOGGED_NAME_BYTES_MAX).to_owned()).into(),
            is_truncated: names.iter().any(|name| name.len() > LOGGED_NAME_BYTES_MAX),
            ..RequestSummary::default()
        }
    }

    fn with_lease(mut self, id: i64) -> RequestSummary {
        self.lease = id;
        self
    }

    fn with_leader_key(self, op: &'static str, leader: Option<&LeaderKey>) -> RequestSummary {
        match leader {
            Some(leader) => self.with_op(op, &leader.key, &Bytes::new()).with_lease(leader.lease),
            None => self,
        }
    }

    fn with_txn_ops(mut self, txn: &TxnRequest) -> RequestSummary {
        for compare in &txn.compare {
            self = self.with_op("compare", &compare.key, &compare.range_end);
        }
        for op in txn.success.iter().chain(&txn.failure) {
            self = match &op.request {
                Some(OpRequest::RequestRange(range)) => {
                    self.with_op("range", &range.key, &range.range_end)
                }
                Some(OpRequest::RequestPut(put)) => self.with_op("put", &put.key, &Bytes::new()),
                Some(OpRequest::RequestDeleteRange(delete)) => {
                    self.with_op("delete", &delete.key, &delete.range_end)
                }
                Some(OpRequest::RequestTxn(txn)) => self.with_txn_ops(txn),
                None => self,
            };
        }
        self
    }
}

/// A request message that the audit log can summarise.
pub trait Auditable {
    /// Returns the keys, user and role names, and lease that the message refers to.
    fn summary(&self) -> RequestSummary {
        RequestSummary::default()
    }

    /// Returns the permissions on keys that the message needs.
    fn required_access(&self) -> Vec<RequiredAccess> {
        Vec::new()
    }
}

macro_rules! describe_nothing {
    ($($type:ident)*) => {
        $(impl Auditable for $type {})*
    };
}

describe_nothing! {
    CompactionRequest LeaseLeasesRequest AuthEnableRequest AuthDisableRequest AuthStatusRequest
    AuthUserListRequest AuthRoleListRequest MemberListRequest MemberAddRequest MemberRemoveRequest
    MemberUpdateRequest MemberPromoteRequest AlarmRequest StatusRequest DefragmentRequest HashRequest
    HashKvRequest SnapshotRequest MoveLeaderRequest DowngradeRequest HealthCheckRequest HealthListRequest
    ReportRequest TakeOverRequest InspectRequest RelayRequest CheckFollowRequest ListLimitsRequest
    ViewRequest
}

macro_rules! describe {
    ($($type:ident($message:pat) => $summary:expr $(, $needs:expr)?;)*) => {
        $(impl Auditable for $type {
            fn summary(&self) -> RequestSummary {
                let $message = self;
                $summary
            }

            $(fn required_access(&self) -> Vec<RequiredAccess> {
                let $message = self;
                $needs
            })?
        })*
    };
}

describe! {
    RangeRequest(r) => RequestSummary::default().with_op("range", &r.key, &r.range_end),
        needs::for_read(&r.key, &r.range_end);
    PutRequest(r) => RequestSummary::default().with_op("put", &r.key, &Bytes::new()).with_lease(r.lease),
        needs::for_put(r);
    DeleteRangeRequest(r) => RequestSummary::default().with_op("delete", &r.key, &r.range_end),
        needs::for_delete(r);
    TxnRequest(r) => RequestSummary::default().with_txn_ops(r), needs::for_txn(r);
    WatchCreateRequest(r) => RequestSummary::default().with_op("watch", &r.key, &r.range_end),
        needs::for_read(&r.key, &r.range_end);
    LeaseGrantRequest(r) => RequestSummary::default().with_lease(r.id);
    LeaseKeepAliveRequest(r) => RequestSummary::default().with_lease(r.id),
        needs::for_lease(Type::Write, r.id);
    LeaseRevokeRequest(r) => RequestSummary::default().with_lease(r.id),
        needs::for_lease(Type::Write, r.id);
    LeaseTimeToLiveRequest(r) => RequestSummary::default().with_lease(r.id),
        needs::for_lease(Type::Read, r.id);
    LockRequest(r) => RequestSummary::default().with_op("lock", &r.name, &Bytes::new()).with_lease(r.lease),
        needs::for_lock_or_election(Type::Readwrite, &r.name, r.lease);
    UnlockRequest(r) => RequestSummary::default().with_op("unlock", &r.key, &Bytes::new()),
        needs::for_write(&r.key);
    CampaignRequest(r) =>
        RequestSummary::default().with_op("campaign", &r.name, &Bytes::new()).with_lease(r.lease),
        needs::for_lock_or_election(Type::Readwrite, &r.name, r.lease);
    ProclaimRequest(r) => RequestSummary::default().with_leader_key("proclaim", r.leader.as_ref()),
        needs::for_leader_key(r.leader.as_ref());
    LeaderRequest(r) => RequestSummary::default().with_op("leader", &r.name, &Bytes::new()),
        needs::for_lock_or_election(Type::Read, &r.name, 0);
    ResignRequest(r) => RequestSummary::default().with_leader_key("resign", r.leader.as_ref()),
        needs::for_leader_key(r.leader.as_ref());
    CountFoldersRequest(r) => RequestSummary::of_prefix_listing(&r.prefix, &r.from),
        needs::for_listing(&r.prefix, &r.from);
    ListLevelRequest(r) => RequestSummary::of_prefix_listing(&r.prefix, &r.from),
        needs::for_listing(&r.prefix, &r.from);
    Quota(r) => RequestSummary::of_key_operation("quota", &r.prefix);
    Prefix(r) => RequestSummary::of_key_operation("quota", &r.prefix);
    RateLimit(r) =>
        RequestSummary::of_users_and_roles([if r.user.is_empty() { &r.address } else { &r.user }]);
    AuthenticateRequest(r) => RequestSummary::of_users_and_roles([&r.name]);
    AuthUserAddRequest(r) => RequestSummary::of_users_and_roles([&r.name]);
    AuthUserGetRequest(r) => RequestSummary::of_users_and_roles([&r.name]);
    AuthUserDeleteRequest(r) => RequestSummary::of_users_and_roles([&r.name]);
    AuthUserChangePasswordRequest(r) => RequestSummary::of_users_and_roles([&r.name]);
    AuthUserGrantRoleRequest(r) => RequestSummary::of_users_and_roles([&r.user, &r.role]);
    AuthUserRevokeRoleRequest(r) => RequestSummary::of_users_and_roles([&r.name, &r.role]);
    AuthRoleAddRequest(r) => RequestSummary::of_users_and_roles([&r.name]);
    AuthRoleGetRequest(r) => RequestSummary::of_users_and_roles([&r.role]);
    AuthRoleDeleteRequest(r) => RequestSummary::of_users_and_roles([&r.role]);
    AuthRoleGrantPermissionRequest(r) => {
        let summary = RequestSummary::of_users_and_roles([&r.name]);
        match &r.perm {
            Some(perm) => summary.with_op("permit", &perm.key, &perm.range_end),
            None => summary,
        }
    };
    AuthRoleRevokePermissionRequest(r) => {
        RequestSummary::of_users_and_roles([&r.role]).with_op("forbid", &r.key, &r.range_end)
    };
}
