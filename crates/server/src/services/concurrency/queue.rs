//! A queue of keys below one prefix. The oldest key is first.
//!
//! ```text
//!  NAME/6f2a   created at 12   first: holds the lock, or leads
//!  NAME/71c4   created at 15   waits for the deletion of the key before it only,
//!  NAME/70b9   created at 19   so a deletion wakes one waiter
//! ```
//!
//! The name of a key contains its lease, so a lease has at most one place in a queue. The key is
//! deleted with its lease, and also when its caller gives up waiting.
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
use kvd_base::tasks;
use kvd_mvcc::{Delivery, WatchOptions};
use tokio::runtime::Handle;
use tonic::Status;

use super::on_behalf::{OnBehalf, op, pairs_of};

/// Returns the range of all keys in the queue `name`.
pub(crate) fn bounds(name: &[u8]) -> (Bytes, Bytes) {
    // `0` comes after `/`.
    (Bytes::from([name, b"/"].concat()), Bytes::from([name, b"0"].concat()))
}

/// A key in a queue.
#[derive(Clone, Debug)]
pub(crate) struct QueuedKey {
    /// `NAME/LEASE`.
    pub(crate) key: Bytes,
    /// The revision at which it was created. It decides the order and is the fencing token.
    pub(crate) revision: i64,
    /// The lease of the key.
    pub(crate) lease: i64,
}

/// Returns the key of a lease in the queue `name`. The number has Go's format.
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

/// Makes a request for one key.
pub(crate) fn get(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

/// Makes a compare that holds if `key` was created at `revision`. 0 means that the key does not
/// exist.
fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
        ..Compare::default()
    }
}

/// Takes a place in the queue `name` for `lease`, or finds its existing one. Also reads `also` in
/// the same transaction, as its second operation.
///
/// A separate task does this. If the caller gives up before the answer, the task still gets the
/// place and deletes it.
///
/// Errors: those of Txn, also for a missing lease.
pub(crate) async fn enter(
    caller: &OnBehalf,
    name: &[u8],
    lease: i64,
    value: Bytes,
    also: Option<RangeRequest>,
) -> Result<(PlaceGuard, TxnResponse), Status> {
    let caller = caller.clone();
    let key = key(name, lease);
    let entering = tasks::spawn(async move {
        let (place, answer) = ask(&caller, key, lease, value, also).await?;
        let waiting =
            PlaceGuard { caller, place, gives_up: answer.succeeded, runtime: Handle::current() };
        Ok::<_, Status>((waiting, answer))
    });
    entering.await.map_err(|error| kvd_api::error::internal(error.to_string()))?
}

async fn ask(
    caller: &OnBehalf,
    key: Bytes,
    lease: i64,
    value: Bytes,
    also: Option<RangeRequest>,
) -> Result<(QueuedKey, TxnResponse), Status> {
    let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
    let also = || also.clone().map(|range| op(Op::RequestRange(range)));
    let txn = TxnRequest {
        compare: vec![created_at(&key, 0)],
        success: [op(Op::RequestPut(put))].into_iter().chain(also()).collect(),
        failure: [op(Op::RequestRange(get(&key)))].into_iter().chain(also()).collect(),
    };
    let answer = caller.txn(txn).await?;
    let revision = if answer.succeeded {
        answer.header.map_or(0, |header| header.revision)
    } else {
        pairs_of(&answer, 0)?.first().map_or(0, |kv| kv.create_revision)
    };
    let place = QueuedKey { key, revision, lease };
    Ok((place, answer))
}

/// Writes the value of a place if its key still exists.
///
/// Errors: those of Txn.
pub(crate) async fn write(
    caller: &OnBehalf,
    place: &QueuedKey,
    value: Bytes,
) -> Result<TxnResponse, Status> {
    let put =
        PutRequest { key: place.key.clone(), value, lease: place.lease, ..PutRequest::default() };
    if_there(caller, place, Op::RequestPut(put)).await
}

/// Deletes the key of a place if it still exists.
///
/// Errors: those of Txn.
pub(crate) async fn leave(caller: &OnBehalf, place: &QueuedKey) -> Result<TxnResponse, Status> {
    let delete = DeleteRangeRequest { key: place.key.clone(), ..DeleteRangeRequest::default() };
    if_there(caller, place, Op::RequestDeleteRange(delete)).await
}

async fn if_there(caller: &OnBehalf, place: &QueuedKey, then: Op) -> Result<TxnResponse, Status> {
    let txn = TxnRequest {
        compare: vec![created_at(&place.key, place.revision)],
        success: vec![op(then)],
        failure: Vec::new(),
    };
    caller.txn(txn).await
}

/// Waits until `place` is the first in the queue `name`. Returns the header of the read that showed
/// it, or `None` if the key was deleted or its lease has ended.
///
/// Differs from etcd, where a deleted place waits until all older ones are gone.
///
/// Errors: those of Txn; [`WireError::ServerStopped`].
pub(crate) async fn wait_for_turn(
    caller: &OnBehalf,
    name: &[u8],
    place: &QueuedKey,
) -> Result<Option<ResponseHeader>, Status> {
    let (prefix, range_end) = bounds(name);
    let before = RangeRequest {
        key: prefix,
        range_end,
        limit: 1,
        sort_order: SortOrder::Descend as i32,
        sort_target: SortTarget::Create as i32,
        max_create_revision: place.revision - 1,
        keys_only: true,
        ..RangeRequest::default()
    };
    let look = TxnRequest {
        success: vec![op(Op::RequestRange(get(&place.key))), op(Op::RequestRange(before))],
        ..TxnRequest::default()
    };
    loop {
        let seen = caller.txn(look.clone()).await?;
        let header = seen.header.unwrap_or_default();
        let own_pair = pairs_of(&seen, 0)?;
        if own_pair.first().map(|kv| kv.create_revision) != Some(place.revision) {
            return Ok(None);
        }
        let Some(KeyValue { key: before, .. }) = pairs_of(&seen, 1)?.pop() else {
            return Ok(Some(header));
        };
        one_deleted(caller, [before, place.key.clone()], header.revision).await?;
    }
}

/// Waits until one of `keys` is deleted after `revision`, at which they exist.
///
/// It may return early, so the caller checks the keys.
///
/// Errors: [`WireError::ServerStopped`].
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
        let made = watches.watch(options);
        made.map_err(|error| kvd_api::error::internal(error.to_string()))?;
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

/// A place whose caller waits. Dropping it deletes the key, because the caller has gone.
pub(crate) struct PlaceGuard {
    caller: OnBehalf,
    place: QueuedKey,
    /// True if dropping deletes the key. False for an existing place until its caller waits.
    gives_up: bool,
    runtime: Handle,
}

impl PlaceGuard {
    /// The place.
    pub(crate) fn place(&self) -> &QueuedKey {
        &self.place
    }

    /// Begins the wait. From here on dropping also deletes a place that existed before.
    pub(crate) fn begin(&mut self) {
        self.gives_up = true;
    }

    /// Ends the wait and keeps the place.
    pub(crate) fn keep(mut self) -> QueuedKey {
        self.gives_up = false;
        self.place.clone()
    }

    /// Ends the wait and deletes the key before it returns. Logs a failure. The key is then deleted
    /// with its lease.
    pub(crate) async fn leave(mut self) {
        self.gives_up = false;
        give_up(&self.caller, &self.place).await;
    }
}

impl Drop for PlaceGuard {
    fn drop(&mut self) {
        if self.gives_up {
            let caller = self.caller.clone();
            let place = self.place.clone();
            self.runtime.spawn(async move { give_up(&caller, &place).await });
        }
    }
}

async fn give_up(caller: &OnBehalf, place: &QueuedKey) {
    if let Err(error) = leave(caller, place).await {
        let lease_id = format!("{:016x}", place.lease);
        tracing::debug!(lease_id, %error, "a place in a queue could not be deleted; it ends with its lease");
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
