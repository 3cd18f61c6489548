//! A queue of keys below one prefix. The oldest key is first.
//!
//! ```text
//!  NAME/6f2a   created at 12   first: holds the lock, or leads
//!  NAME/71c4   created at 15   waits for the deletion of the key before it only,
//!  NAME/70b9   created at 19   so a deletion wakes one waiter
//! ```
//!
//! A key's name contains its lease ID, so a lease has at most one entry in a queue. The key is deleted with
//! its lease, and also when its [waiter](super::waiter) gives up.
//!
//! Source: etcd `client/v3/concurrency/key.go`.

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kvd_api::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, ResponseHeader, TxnRequest, TxnResponse,
};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_mvcc::{Delivery, WatchOptions};
use tonic::Status;

use super::on_behalf::{OnBehalf, op, pairs_of};

/// Returns the range of all keys in the queue `name`.
pub(crate) fn bounds(name: &[u8]) -> (Bytes, Bytes) {
    // `0` is the byte after `/`, so the range covers exactly the prefix `NAME/`.
    (Bytes::from([name, b"/"].concat()), Bytes::from([name, b"0"].concat()))
}

/// One waiter's or holder's key in the queue of a lock or election.
#[derive(Clone, Debug)]
pub(crate) struct QueuedKey {
    /// `NAME/LEASE`: the name of the lock or election, and the lease ID in hexadecimal.
    pub(crate) key: Bytes,
    /// The key's create revision, which determines its position in the queue and serves as the fencing token.
    pub(crate) revision: i64,
    pub(crate) lease: i64,
}

/// Returns the key of `lease` in the queue `name`. The ID is formatted like Go's `%x`, as in etcd.
pub(crate) fn key(name: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    Bytes::from([name, format!("/{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat())
}

/// Makes a request for the oldest key of a queue.
pub(crate) fn oldest(name: &[u8]) -> RangeRequest {
    let (key, range_end) = bounds(name);
    RangeRequest {
        key,
        range_end,
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..RangeRequest::default()
    }
}

pub(crate) fn get(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

/// Makes a compare that holds if `key` was created at `revision`. 0 means that the key does not
/// exist.
pub(super) fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

/// Makes a transaction that runs `then` if `condition` holds.
pub(super) fn only_if(condition: Compare, then: Op) -> TxnRequest {
    TxnRequest { compare: vec![condition], success: vec![op(then)], failure: Vec::new() }
}

/// Sets the value of a queued key, unless the key was deleted or recreated since.
pub(crate) async fn write(
    caller: &OnBehalf,
    entry: &QueuedKey,
    value: Bytes,
) -> Result<TxnResponse, Status> {
    let put =
        PutRequest { key: entry.key.clone(), value, lease: entry.lease, ..PutRequest::default() };
    if_there(caller, entry, Op::RequestPut(put)).await
}

/// Deletes a queued key, unless it was deleted or recreated since.
pub(crate) async fn leave(caller: &OnBehalf, entry: &QueuedKey) -> Result<TxnResponse, Status> {
    if_there(caller, entry, deletion(entry)).await
}

pub(super) fn deletion(entry: &QueuedKey) -> Op {
    Op::RequestDeleteRange(DeleteRangeRequest { key: entry.key.clone(), ..Default::default() })
}

async fn if_there(caller: &OnBehalf, entry: &QueuedKey, then: Op) -> Result<TxnResponse, Status> {
    caller.txn(only_if(created_at(&entry.key, entry.revision), then)).await
}

/// Waits until `entry` is the oldest key in the queue `name`. Returns the header of the read that showed
/// this, or `None` if the key was deleted or its lease expired.
///
/// Differs from etcd, where a caller whose key was deleted keeps waiting until all older keys are gone.
///
/// Fails if a read fails or the member stops.
pub(crate) async fn wait_until_first(
    caller: &OnBehalf,
    name: &[u8],
    entry: &QueuedKey,
) -> Result<Option<ResponseHeader>, Status> {
    let (prefix, range_end) = bounds(name);
    let before = RangeRequest {
        key: prefix,
        range_end,
        limit: 1,
        sort_order: SortOrder::Descend as i32,
        sort_target: SortTarget::Create as i32,
        max_create_revision: entry.revision - 1,
        keys_only: true,
        ..RangeRequest::default()
    };
    let check = TxnRequest {
        success: vec![op(Op::RequestRange(get(&entry.key))), op(Op::RequestRange(before))],
        ..TxnRequest::default()
    };
    loop {
        let seen = caller.txn(check.clone()).await?;
        let header = seen.header.unwrap_or_default();
        let own_pair = pairs_of(&seen, 0)?;
        if own_pair.first().map(|kv| kv.create_revision) != Some(entry.revision) {
            return Ok(None);
        }
        let Some(KeyValue { key: before, .. }) = pairs_of(&seen, 1)?.pop() else {
            return Ok(Some(header));
        };
        one_deleted(caller, [before, entry.key.clone()], header.revision).await?;
    }
}

/// Waits until one of `keys`, which exist at `revision`, is deleted. It may return early, so the caller must
/// read the keys again. Fails if the member stops.
async fn one_deleted(caller: &OnBehalf, keys: [Bytes; 2], revision: i64) -> Result<(), Status> {
    let member = caller.member();
    let mut watches = member.store.watch_stream();
    for key in keys {
        let options = WatchOptions {
            key,
            start_revision: revision + 1,
            no_put: true,
            ..WatchOptions::default()
        };
        watches.watch(options).map_err(|error| kvd_api::error::internal(error.to_string()))?;
    }
    loop {
        let delivery = tokio::select! {
            delivery = watches.next() => delivery,
            () = member.stopped() => None,
        };
        match delivery {
            Some(Delivery::Progress { .. }) => {}
            Some(_) => return Ok(()),
            None => return Err(WireError::ServerStopped.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_named_as_etcd_names_them() {
        assert_eq!(key(b"lock", 0x7d7b_a223_4891_5a03), "lock/7d7ba22348915a03");
        assert_eq!(key(b"", 10), "/a");
        assert_eq!(key(b"n", -1), "n/-1");
        assert_eq!(key(b"n", i64::MIN), "n/-8000000000000000");
        let (prefix, end) = bounds(b"n");
        assert_eq!((&prefix[..], &end[..]), (&b"n/"[..], &b"n0"[..]));
    }
}
