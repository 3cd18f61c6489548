//! Reads that are postponed until after their command has been applied.
//!
//! Commands are applied one at a time, so a long read would hold up all writes. Instead, the command pins its
//! position in the store's history, and the service that responds reads from that pin afterwards. The result
//! is the same.

use bytes::Bytes;
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::{RangeRequest, TxnRequest};
use kvd_mvcc::{Pin, WriteTxn};

use super::outcome::{Applied, Outcome};
use super::v2;

/// When a command performs the reads that only its response needs: ranges and previous values (`prev_kv`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reads {
    /// The reads are skipped, because no caller on this member is waiting for the response.
    Never,
    /// The reads are small, and run while the command is applied.
    Now,
    /// The reads may be large, so the RPC handler runs them afterwards, without blocking other commands.
    Later,
}

/// A postponed read, whose key-value pairs must be added to a response before it is sent.
#[derive(Clone, Debug, PartialEq)]
pub struct Deferred {
    /// Which operation of the request the read belongs to. Operations are numbered depth first through nested
    /// transactions.
    pub op: usize,
    pub request: RangeRequest,
    /// A view of the store as the operation saw it, kept readable until the read has run.
    pub pin: Pin,
}

impl Deferred {
    /// Postpones the read `request` for operation number `op`. It will later see what `txn` sees now.
    pub(super) fn new(txn: &WriteTxn<'_>, op: usize, request: RangeRequest) -> Outcome<Deferred> {
        let pin = txn.pin(request.revision)?;
        let request = without_v2(&request);
        Ok(Deferred { op, request, pin })
    }
}

/// Wraps `applied` in [`Applied::Unread`] if its response still needs postponed `reads`.
pub(super) fn with_deferred(applied: Applied, reads: Vec<Deferred>) -> Applied {
    if reads.is_empty() { applied } else { Applied::Unread(Box::new(applied), reads) }
}

/// Builds the range request that fetches `prev_kv` for a put or a deletion.
pub fn previous_pairs(key: &Bytes, range_end: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), range_end: range_end.clone(), ..RangeRequest::default() }
}

/// Appends to `reads` every read that the response to `txn` could need, in either branch and at any depth.
pub fn possible_reads(txn: &TxnRequest, reads: &mut Vec<RangeRequest>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Request::RequestTxn(nested)) => possible_reads(nested, reads),
            request => reads.extend(request.as_ref().and_then(read_of)),
        }
    }
}

/// Returns the read that an operation's response needs, if any. Does not look into nested transactions.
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

/// Narrows a range so that it excludes the keys in which the v2 API stores its data. Transactions hide these
/// keys even on a member that is configured to show them, because all members must compute the same result.
pub(super) fn without_v2(request: &RangeRequest) -> RangeRequest {
    let mut request = request.clone();
    v2::hide(&request.key, &mut request.range_end);
    request
}
