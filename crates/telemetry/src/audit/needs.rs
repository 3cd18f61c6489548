//! The permissions that a request needs, so that the member's log can name the one that a refused caller
//! lacks.
//!
//! These lists are not used for authorisation. They mirror the checks in `kvd_state::auth::View`, in the same
//! order.

use bytes::Bytes;
use kvd_api::access::KeyRange;
use kvd_api::folders::prefix_range;
use kvd_api::pb::authpb::permission::Type;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest};
use kvd_api::pb::v3electionpb::LeaderKey;

/// One permission that a request needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RequiredAccess {
    /// Access to all keys in a range.
    Keys(Type, KeyRange),
    /// Access to every key that is attached to the lease with this ID.
    Lease(Type, i64),
}

fn range_access(access: Type, key: &Bytes, end: &Bytes) -> RequiredAccess {
    RequiredAccess::Keys(access, KeyRange { key: key.clone(), end: end.clone() })
}

pub(super) fn for_read(key: &Bytes, end: &Bytes) -> Vec<RequiredAccess> {
    vec![range_access(Type::Read, key, end)]
}

pub(super) fn for_listing(prefix: &Bytes, start_key: &Bytes) -> Vec<RequiredAccess> {
    let (key, end) = prefix_range(prefix, start_key);
    for_read(&key, &end)
}

pub(super) fn for_write(key: &Bytes) -> Vec<RequiredAccess> {
    vec![RequiredAccess::Keys(Type::Write, KeyRange::single(key.clone()))]
}

pub(super) fn for_lease(access: Type, id: i64) -> Vec<RequiredAccess> {
    Vec::from_iter((id != 0).then_some(RequiredAccess::Lease(access, id)))
}

pub(super) fn for_put(put: &PutRequest) -> Vec<RequiredAccess> {
    let mut needs = for_write(&put.key);
    needs.extend(for_lease(Type::Write, put.lease));
    if put.prev_kv {
        needs.extend(for_read(&put.key, &Bytes::new()));
    }
    needs
}

pub(super) fn for_delete(delete: &DeleteRangeRequest) -> Vec<RequiredAccess> {
    let access = if delete.prev_kv { Type::Readwrite } else { Type::Write };
    vec![range_access(access, &delete.key, &delete.range_end)]
}

pub(super) fn for_txn(request: &TxnRequest) -> Vec<RequiredAccess> {
    let compares =
        request.compare.iter().map(|it| range_access(Type::Read, &it.key, &it.range_end));
    let ops = request.success.iter().chain(&request.failure).flat_map(|op| match &op.request {
        Some(Op::RequestRange(range)) => for_read(&range.key, &range.range_end),
        Some(Op::RequestPut(nested)) => for_put(nested),
        Some(Op::RequestDeleteRange(nested)) => for_delete(nested),
        Some(Op::RequestTxn(nested)) => for_txn(nested),
        None => Vec::new(),
    });
    compares.chain(ops).collect()
}

/// Returns the permissions for a lock or an election, which consists of the keys under `NAME/`.
pub(super) fn for_lock_or_election(
    access: Type,
    name: &[u8],
    lease_id: i64,
) -> Vec<RequiredAccess> {
    let mut needs = vec![RequiredAccess::Keys(access, KeyRange::prefix([name, b"/"].concat()))];
    needs.extend(for_lease(Type::Write, lease_id));
    needs
}

pub(super) fn for_leader_key(leader: Option<&LeaderKey>) -> Vec<RequiredAccess> {
    Vec::from_iter(leader.map(|leader| range_access(Type::Readwrite, &leader.key, &Bytes::new())))
}
