//! Keeps a connection's queued writes to the same key in order.
//!
//! In a surge, newer writes pass those that are [late](super::semaphore). If the older write were applied
//! afterwards, it would undo the newer one.

use std::collections::HashMap;
use std::future::poll_fn;
use std::hash::BuildHasher;
use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::future::maybe_done;
use kvd_api::pb::etcdserverpb::{TxnRequest, request_op};
use kvd_api::pb::kvdcommandpb::command::Request;
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

use super::ClientId;

/// Stands for all keys. No real key is empty.
const ANY_KEY: &[u8] = b"";

/// Counts a write as queued until it is dropped.
pub(super) struct QueuedWrite<'a>(&'a AtomicUsize);

impl QueuedWrite<'_> {
    pub(super) fn new(count: &AtomicUsize) -> QueuedWrite<'_> {
        count.fetch_add(1, Ordering::Relaxed);
        QueuedWrite(count)
    }
}

impl Drop for QueuedWrite<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Waits for a `permit`, but returns only after the calls that were woken before it was granted. A connection
/// polls its calls in the order of their wake-ups, which tokio's ways of yielding would reverse.
pub(super) async fn in_wake_order<T>(permit: impl Future<Output = T>) -> T {
    let mut permit = pin!(maybe_done(unconstrained(permit)));
    let mut is_first_poll = true;
    poll_fn(|context| {
        let must_yield = std::mem::take(&mut is_first_poll);
        ready!(permit.as_mut().poll(context));
        if must_yield {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        permit.as_mut().take_output().map_or(Poll::Pending, Poll::Ready)
    })
    .await
}

/// The writes that may have passed others.
#[derive(Default)]
pub(super) struct WriteOrder {
    /// The arrival of the newest proposed write, by the hash of its connection and key.
    arrivals: HashMap<u64, Instant>,
    /// After this, no write that they have passed can be waiting.
    expiry: Option<Instant>,
}

impl WriteOrder {
    /// Records that `request` is being proposed, and remembers that until `max_wait` after its arrival.
    pub(super) fn record(
        &mut self,
        client: ClientId,
        request: &Request,
        arrival: Instant,
        max_wait: Duration,
    ) {
        self.expiry = self.expiry.max(Some(arrival + max_wait));
        for key in written_keys(request).unwrap_or_else(|| vec![ANY_KEY]) {
            if self.arrivals.len() == self.arrivals.capacity() {
                let now = Instant::now();
                self.arrivals.retain(|_, arrival| now - *arrival <= max_wait);
                self.arrivals.reserve(self.arrivals.len() / 2);
            }
            let newest = self
                .arrivals
                .entry(self.arrivals.hasher().hash_one((client, key)))
                .or_insert(arrival);
            *newest = arrival.max(*newest);
        }
    }

    pub(super) fn clear_if_expired(&mut self, now: Instant) {
        if self.expiry.is_some_and(|expiry| expiry < now) {
            *self = WriteOrder::default();
        }
    }

    /// Returns true if a newer write of the same connection may have changed one of the keys of `request`.
    pub(super) fn is_superseded(
        &self,
        client: ClientId,
        request: &Request,
        arrival: Instant,
    ) -> bool {
        let keys = written_keys(request).unwrap_or_default();
        keys.into_iter().flat_map(|key| [key, ANY_KEY]).any(|key| {
            let newest = self.arrivals.get(&self.arrivals.hasher().hash_one((client, key)));
            newest.is_some_and(|newest| *newest >= arrival)
        })
    }
}

/// Returns false if `request` must keep its position: either its keys are unknown, or it grants a lease that
/// newer writes may already use, because the client has chosen the ID.
pub(super) fn may_be_passed(request: &Request) -> bool {
    !matches!(request, Request::LeaseGrant(grant) if grant.id != 0)
        && written_keys(request).is_some()
}

/// Returns the keys that `request` may write, or `None` if they cannot be listed.
fn written_keys(request: &Request) -> Option<Vec<&[u8]>> {
    match request {
        Request::Put(put) => Some(vec![&put.key]),
        Request::DeleteRange(delete) if delete.range_end.is_empty() => Some(vec![&delete.key]),
        Request::Txn(txn) => keys_written_by_txn(txn),
        Request::LeaseGrant(_) | Request::Authenticate(_) => Some(Vec::new()),
        _ => None,
    }
}

fn keys_written_by_txn(txn: &TxnRequest) -> Option<Vec<&[u8]>> {
    use request_op::Request::{RequestDeleteRange, RequestPut, RequestRange, RequestTxn};

    let mut keys: Vec<&[u8]> = Vec::new();
    for operation in txn.success.iter().chain(&txn.failure) {
        match operation.request.as_ref()? {
            RequestRange(_) => {}
            RequestPut(put) => keys.push(&put.key),
            RequestDeleteRange(delete) if delete.range_end.is_empty() => keys.push(&delete.key),
            RequestDeleteRange(_) => return None,
            RequestTxn(nested) => keys.extend(keys_written_by_txn(nested)?),
        }
    }
    Some(keys)
}
