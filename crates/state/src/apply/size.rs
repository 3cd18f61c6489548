//! Tells requests that take little work from those that may take long.
//!
//! The first run on the thread that they arrive on. The others leave it, so that other requests, and
//! heartbeats, need not wait for them. The work is what a request visits, not what it returns: deleted keys
//! count, and all parts of a transaction add up.

use kvd_api::pb::etcdserverpb::compare::CompareTarget;
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use kvd_mvcc::{RangeOptions, Store};

use super::kv::keeps_something;
use super::range::{options_at_store, pair_bytes};
use crate::leases::Leases;
use crate::limits;

/// The work of a request. Each method adds a part, and returns true while the sum is small. It looks into the
/// index, and there no further than that answer needs.
#[derive(Clone, Copy, Debug)]
pub struct Work {
    /// False if the work leaves out what only a caller would read.
    is_awaited: bool,
    /// Number of visited keys.
    pub keys: usize,
    /// Size of the pairs that are read.
    pub bytes: u64,
}

impl Work {
    /// Begins with no work.
    pub fn new(is_awaited: bool) -> Work {
        Work { is_awaited, keys: 0, bytes: 0 }
    }

    /// Adds visited keys and read bytes.
    pub(super) fn add(&mut self, keys: usize, bytes: u64) -> bool {
        self.keys += keys;
        self.bytes += bytes;
        self.is_small()
    }

    fn is_small(&self) -> bool {
        self.keys <= limits::INLINE_RANGE_KEYS && self.bytes <= limits::INLINE_RANGE_BYTES as u64
    }

    /// Returns true if the work is small even if each key changes, and each watcher watches it.
    pub(super) fn is_brief(&self, store: &Store) -> bool {
        self.keys == 0
            || (self.is_small() && self.keys * store.synced_watchers() <= limits::INLINE_DELIVERIES)
    }

    /// Adds a range request.
    pub fn range(&mut self, store: &Store, request: &RangeRequest) -> bool {
        let options = options_at_store(request);
        let left = limits::INLINE_RANGE_KEYS.saturating_sub(self.keys);
        let weight = store.weigh(&request.key, &request.range_end, &options, left);
        weight.is_some_and(|it| {
            // Even without its value, a pair that has changed since is read for its lease.
            let read = if request.revision > 0 { it.size.bytes } else { 0 };
            self.add(it.visited.max(1), pair_bytes(request, it.size).max(read))
        })
    }

    /// Adds a visit of all keys in a range, and perhaps of their values.
    fn keys(&mut self, store: &Store, key: &[u8], range_end: &[u8], reads_values: bool) -> bool {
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

    /// Adds a put.
    pub(super) fn put(&mut self, store: &Store, put: &PutRequest) -> bool {
        let reads_value = keeps_something(put) || (put.prev_kv && self.is_awaited);
        self.keys(store, &put.key, &[], reads_value)
    }

    /// Adds a deletion.
    pub(super) fn delete(&mut self, store: &Store, delete: &DeleteRangeRequest) -> bool {
        let reads_values = delete.prev_kv && self.is_awaited;
        self.keys(store, &delete.key, &delete.range_end, reads_values)
    }

    /// Adds all comparisons of a transaction, and the operations of both branches.
    pub fn txn(&mut self, store: &Store, txn: &TxnRequest) -> bool {
        let is_small = txn.compare.iter().all(|compare| {
            let reads_values =
                [CompareTarget::Value, CompareTarget::Lease].contains(&compare.target());
            self.keys(store, &compare.key, &compare.range_end, reads_values)
        });
        let mut ops = txn.success.iter().chain(&txn.failure);
        is_small
            && ops.all(|op| match &op.request {
                Some(Request::RequestRange(range)) if self.is_awaited => self.range(store, range),
                Some(Request::RequestPut(put)) => self.put(store, put),
                Some(Request::RequestDeleteRange(delete)) => self.delete(store, delete),
                Some(Request::RequestTxn(txn)) => self.add(1, 0) && self.txn(store, txn),
                Some(Request::RequestRange(_)) | None => self.add(1, 0),
            })
    }

    /// Adds the deletion of the keys of a lease.
    pub(super) fn lease(&mut self, leases: &Leases, id: i64) -> bool {
        self.add(leases.keys_count(id), 0)
    }
}
