//! Estimates whether a request is small enough to run inline.
//!
//! A small request runs on the thread where it arrives. A larger one moves to another thread, so that it does
//! not delay other requests or heartbeats. What counts is what a request visits, not what it returns: deleted
//! keys are included, and all parts of a transaction add up.

use kvd_api::pb::etcdserverpb::compare::CompareTarget;
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use kvd_mvcc::{RangeOptions, Store};

use super::kv::keeps_value_or_lease;
use super::range::{options_at_store, pair_bytes};
use crate::leases::Leases;
use crate::limits;

/// A running estimate of the keys and bytes that a request touches, used to decide whether it must move to
/// another thread. Each method adds one operation, and returns true if the total is still small enough to
/// stay on the current thread. Methods stop scanning the key index once the total is too large.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    /// Whether to include reads that only the response needs, such as ranges and previous values.
    has_waiter: bool,
    /// Number of keys visited in the index, including deleted ones.
    pub keys: usize,
    /// Total size of the key-value pairs that are read.
    pub bytes: u64,
}

impl Workload {
    /// Starts an empty estimate that includes the reads needed to build the response, such as `prev_kv`.
    pub fn with_response() -> Workload {
        Workload { has_waiter: true, keys: 0, bytes: 0 }
    }

    /// Starts an estimate that leaves out the reads that only a response would need.
    pub fn without_response() -> Workload {
        Workload { has_waiter: false, keys: 0, bytes: 0 }
    }

    /// Adds to the request's key and byte counts. Returns true if the request is still small enough to stay
    /// on the current thread.
    pub(super) fn add(&mut self, keys: usize, bytes: u64) -> bool {
        self.keys += keys;
        self.bytes += bytes;
        self.is_small()
    }

    fn is_small(&self) -> bool {
        self.keys <= limits::INLINE_RANGE_KEYS && self.bytes <= limits::INLINE_RANGE_BYTES as u64
    }

    /// Returns true if the request is quick enough to run on the Raft thread without holding up heartbeats.
    /// Assumes the worst case: every key changes, and every watcher receives every event.
    pub(super) fn is_brief(&self, store: &Store) -> bool {
        self.keys == 0
            || (self.is_small() && self.keys * store.synced_watchers() <= limits::INLINE_DELIVERIES)
    }

    /// Adds the keys and bytes that a range request reads. Returns true if the total is still small enough to
    /// stay on the current thread.
    pub fn range(&mut self, store: &Store, request: &RangeRequest) -> bool {
        let options = options_at_store(request);
        let left = limits::INLINE_RANGE_KEYS.saturating_sub(self.keys);
        let weight = store.weigh(&request.key, &request.range_end, &options, left);
        weight.is_some_and(|it| {
            // For a past revision, count whole records even if `keys_only` is set: the store may have to read
            // them to find each key's lease.
            let read = if request.revision > 0 { it.size.bytes } else { 0 };
            self.add(it.visited.max(1), pair_bytes(request, it.size).max(read))
        })
    }

    /// Counts the keys in a range and their bytes, including values only if `reads_values` is set. Returns
    /// true if the request is still small enough to stay on the current thread.
    pub(super) fn keys(
        &mut self,
        store: &Store,
        key: &[u8],
        range_end: &[u8],
        reads_values: bool,
    ) -> bool {
        if range_end.is_empty() && !reads_values {
            return self.add(1, 0);
        }
        let left = limits::INLINE_RANGE_KEYS.saturating_sub(self.keys);
        let weight = store.weigh(key, range_end, &RangeOptions::default(), left);
        weight.is_some_and(|it| {
            if reads_values {
                self.add(it.visited.max(1), it.size.bytes)
            } else {
                self.add(it.visited.max(1), it.size.key_bytes)
            }
        })
    }

    pub(super) fn put(&mut self, store: &Store, put: &PutRequest) -> bool {
        let reads_value = keeps_value_or_lease(put) || (put.prev_kv && self.has_waiter);
        self.keys(store, &put.key, &[], reads_value)
    }

    pub(super) fn delete(&mut self, store: &Store, delete: &DeleteRangeRequest) -> bool {
        let reads_values = delete.prev_kv && self.has_waiter;
        self.keys(store, &delete.key, &delete.range_end, reads_values)
    }

    /// Adds the keys and bytes touched by a transaction's comparisons and by both branches. Returns true if
    /// the total is still small enough to stay on the current thread.
    pub fn txn(&mut self, store: &Store, txn: &TxnRequest) -> bool {
        let is_small = txn.compare.iter().all(|compare| {
            let reads_values =
                [CompareTarget::Value, CompareTarget::Lease].contains(&compare.target());
            self.keys(store, &compare.key, &compare.range_end, reads_values)
        });
        let mut ops = txn.success.iter().chain(&txn.failure);
        is_small
            && ops.all(|op| match &op.request {
                Some(Request::RequestRange(range)) if self.has_waiter => self.range(store, range),
                Some(Request::RequestPut(put)) => self.put(store, put),
                Some(Request::RequestDeleteRange(delete)) => self.delete(store, delete),
                Some(Request::RequestTxn(txn)) => self.add(1, 0) && self.txn(store, txn),
                Some(Request::RequestRange(_)) | None => self.add(1, 0),
            })
    }

    /// Counts the keys that revoking lease `id` would delete. Returns true if the request is still small
    /// enough to stay on the current thread.
    pub(super) fn lease(&mut self, leases: &Leases, id: i64) -> bool {
        self.add(leases.keys_count(id), 0)
    }
}
