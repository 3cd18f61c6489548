//! Detects that a queued write has been overtaken by a newer write of its connection to the same key.
//!
//! In a surge, newer writes pass those that are [late](super::semaphore). If the older write were applied
//! afterwards, it would undo the newer one.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::time::Duration;

use kvd_api::pb::etcdserverpb::{TxnRequest, request_op};
use kvd_api::pb::kvdcommandpb::command::Request;
use tokio::time::Instant;

use super::ClientId;

/// Stands for all keys. No real key is empty.
const ANY_KEY: &[u8] = b"";

/// Maps the hash of a connection and a key to the arrival of the newest write that was proposed for them.
#[derive(Default)]
pub(super) struct WriteOrder(HashMap<u64, Instant>);

impl WriteOrder {
    /// Records that `request` is being proposed, and remembers that until `max_wait` after its arrival.
    pub(super) fn record(
        &mut self,
        client: ClientId,
        request: &Request,
        arrival: Instant,
        max_wait: Duration,
    ) {
        for key in written_keys(request).unwrap_or_else(|| vec![ANY_KEY]) {
            if self.0.len() == self.0.capacity() {
                let now = Instant::now();
                self.0.retain(|_, arrival| now - *arrival <= max_wait);
                self.0.reserve(self.0.len() / 2);
            }
            let newest = self.0.entry(self.0.hasher().hash_one((client, key))).or_insert(arrival);
            *newest = arrival.max(*newest);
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
            let newest = self.0.get(&self.0.hasher().hash_one((client, key)));
            newest.is_some_and(|newest| *newest >= arrival)
        })
    }
}

/// Returns the keys that `request` may write, or `None` if they cannot be listed.
pub(super) fn written_keys(request: &Request) -> Option<Vec<&[u8]>> {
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
