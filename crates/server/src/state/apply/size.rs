//! Tells requests that touch few keys from those that may take long.
//!
//! The first run on the thread that they arrive on. The others leave it, so that other requests, and
//! heartbeats, need not wait for them.

use kvd_api::pb::etcdserverpb::{RangeRequest, RequestOp, TxnRequest, request_op};
use kvd_mvcc::{RangeOptions, Store};

use super::range::limit_at_store;
use crate::limits;
use crate::state::leases::Leases;

/// Returns true if a range has at most [`limits::INLINE_RANGE_KEYS`] keys. Looks into the index, and
/// there no further than the answer needs.
pub(super) fn holds_few_keys(store: &Store, key: &[u8], range_end: &[u8], revision: i64) -> bool {
    let few = limits::INLINE_RANGE_KEYS;
    if range_end.is_empty() || store.keys_count() <= few as u64 {
        return true;
    }
    let options = RangeOptions {
        revision,
        count_only: true,
        count_max: few + 1,
        ..RangeOptions::default()
    };
    match store.range(key, range_end, &options) {
        Ok(result) => result.count <= few as i64,
        // The request itself meets the error again, at once.
        Err(_) => true,
    }
}

/// Returns true if the answer to `request` takes few keys. The rest of a long list is only counted, which
/// is quick at the current revision.
pub(crate) fn reads_few_keys(store: &Store, request: &RangeRequest) -> bool {
    let is_current = request.revision <= 0 || request.revision == store.current_revision();
    let is_page = (1..=limits::INLINE_RANGE_KEYS + 1).contains(&limit_at_store(request));
    (is_current && (is_page || request.count_only))
        || holds_few_keys(store, &request.key, &request.range_end, request.revision)
}

/// Returns true if each comparison and operation of a transaction touches few keys.
pub(crate) fn txn_is_small(store: &Store, txn: &TxnRequest) -> bool {
    let mut compares = txn.compare.iter();
    let mut ops = txn.success.iter().chain(&txn.failure);
    compares.all(|compare| holds_few_keys(store, &compare.key, &compare.range_end, 0))
        && ops.all(|op| op_is_small(store, op))
}

fn op_is_small(store: &Store, op: &RequestOp) -> bool {
    match &op.request {
        Some(request_op::Request::RequestRange(range)) => reads_few_keys(store, range),
        Some(request_op::Request::RequestDeleteRange(delete)) => {
            holds_few_keys(store, &delete.key, &delete.range_end, 0)
        }
        Some(request_op::Request::RequestTxn(txn)) => txn_is_small(store, txn),
        Some(request_op::Request::RequestPut(_)) | None => true,
    }
}

/// Returns true if the lease has few keys.
pub(super) fn has_few_keys(leases: &Leases, id: i64) -> bool {
    leases.keys_count(id) <= limits::INLINE_RANGE_KEYS
}
