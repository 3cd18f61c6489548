//! Reads that a command leaves to the member that answers it.
//!
//! Applying is serial, so a long read in it would hold up all writes. Instead the command pins its place in
//! the history, and the service reads from there afterwards. The result is the same.

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::{RangeRequest, TxnRequest};
use kvd_mvcc::{Pin, WriteTxn};

use super::outcome::{Applied, Outcome};
use super::v2;

/// The time at which a command reads what only its caller wants: ranges and previous pairs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reads {
    /// Never, because no caller on this member waits.
    Never,
    /// While it is applied.
    Now,
    /// After it was applied.
    Later,
}

/// Pairs that are missing in a response.
#[derive(Clone, Debug, PartialEq)]
pub struct Deferred {
    /// The number of the operation in the response, counted depth first from 0.
    pub op: usize,
    /// The pairs.
    pub request: RangeRequest,
    /// The state that they are read from.
    pub pin: Pin,
}

impl Deferred {
    /// Defers `request` at the current place of `txn`.
    pub(super) fn new(txn: &WriteTxn<'_>, op: usize, request: RangeRequest) -> Outcome<Deferred> {
        let pin = txn.pin(request.revision)?;
        let request = without_v2(&request);
        Ok(Deferred { op, request, pin })
    }
}

/// Adds the `reads` that `applied` lacks.
pub(super) fn lacking(applied: Applied, reads: Vec<Deferred>) -> Applied {
    if reads.is_empty() { applied } else { Applied::Unread(Box::new(applied), reads) }
}

/// Returns the read of the pairs that a put or a deletion replaces.
pub fn previous_pairs(key: &Bytes, range_end: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), range_end: range_end.clone(), ..RangeRequest::default() }
}

/// Adds every read to `reads` that the response to `txn` may have.
pub fn possible_reads(txn: &TxnRequest, reads: &mut Vec<RangeRequest>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestTxn(nested)) => possible_reads(nested, reads),
            request => reads.extend(request.as_ref().and_then(read_of)),
        }
    }
}

/// Returns the read whose pairs are in the response to an operation, unless that is a transaction.
pub(super) fn read_of(request: &Request) -> Option<RangeRequest> {
    match request {
        Request::RequestRange(range) => Some(range.clone()),
        Request::RequestPut(put) if put.prev_kv => Some(previous_pairs(&put.key, &Bytes::new())),
        Request::RequestDeleteRange(delete) if delete.prev_kv => {
            Some(previous_pairs(&delete.key, &delete.range_end))
        }
        _ => None,
    }
}

/// Hides the v2 tree from a range. Transactions ignore the flag that shows the tree, because
/// members with different flags must compute the same result.
pub(super) fn without_v2(request: &RangeRequest) -> RangeRequest {
    let mut request = request.clone();
    v2::hide(&request.key, &mut request.range_end);
    request
}
