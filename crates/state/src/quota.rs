//! The cost of a request against the space quota.
//!
//! The cost is an estimate of the bytes that a request adds to the store. Requests that cannot make
//! the store grow cost nothing and always pass. So clients can read, delete and compact when the
//! store is full.
//!
//! Source: etcd `server/storage/quota.go`.

use kvd_api::pb::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op};
use kvd_api::pb::kvdcommandpb::V2Request;
use kvd_api::pb::kvdcommandpb::v2_request::Method;

/// Bytes charged against the space quota for the metadata of each key-value pair.
const KV_OVERHEAD: u64 = 256;
/// Bytes charged against the space quota for each lease.
pub const LEASE_COST: u64 = 64;

/// Estimates the bytes that a v2 request adds to the store. The path and value count twice, because both the
/// node and its event contain them.
pub fn v2_cost(request: &V2Request) -> u64 {
    if request.method == Method::Delete as i32 {
        return 0;
    }
    let lease = if request.ttl.is_some() { LEASE_COST } else { 0 };
    2 * (KV_OVERHEAD + request.path.len() as u64 + request.value.len() as u64) + lease
}

/// Estimates the bytes that a put adds to the store: its key, value and metadata.
pub fn put_cost(put: &PutRequest) -> u64 {
    KV_OVERHEAD + put.key.len() as u64 + put.value.len() as u64
}

/// Estimates the bytes that a transaction adds to the store, assuming that the larger branch runs.
pub fn txn_cost(txn: &TxnRequest) -> u64 {
    branch_cost(&txn.success).max(branch_cost(&txn.failure))
}

fn branch_cost(ops: &[RequestOp]) -> u64 {
    ops.iter()
        .map(|op| match &op.request {
            Some(request_op::Request::RequestPut(put)) => put_cost(put),
            Some(request_op::Request::RequestTxn(txn)) => txn_cost(txn),
            Some(
                request_op::Request::RequestRange(_) | request_op::Request::RequestDeleteRange(_),
            )
            | None => 0,
        })
        .sum()
}

#[cfg(test)]
mod tests {
    use kvd_api::pb::etcdserverpb::{DeleteRangeRequest, RangeRequest};

    use kvd_api::pb::kvdcommandpb::command::Request;

    use super::*;
    use crate::apply::commands::cost;

    fn put(key: &'static str, value: &'static str) -> PutRequest {
        PutRequest { key: key.into(), value: value.into(), ..Default::default() }
    }

    fn op(request: request_op::Request) -> RequestOp {
        RequestOp { request: Some(request) }
    }

    #[test]
    fn put_costs_its_bytes_and_the_overhead() {
        assert_eq!(cost(&Request::Put(put("key", "value"))), 256 + 3 + 5);
    }

    #[test]
    fn txn_costs_its_dearer_branch_with_nested_txns() {
        let nested = TxnRequest {
            success: vec![op(request_op::Request::RequestPut(put("a", "")))],
            failure: vec![op(request_op::Request::RequestPut(put("a", "bc")))],
            ..Default::default()
        };
        let txn = TxnRequest {
            success: vec![
                op(request_op::Request::RequestTxn(nested)),
                op(request_op::Request::RequestPut(put("b", "1"))),
                op(request_op::Request::RequestRange(RangeRequest::default())),
            ],
            failure: vec![op(request_op::Request::RequestPut(put("c", "")))],
            ..Default::default()
        };
        assert_eq!(cost(&Request::Txn(txn)), (256 + 3) + (256 + 2));
    }

    #[test]
    fn requests_that_cannot_grow_the_store_cost_nothing() {
        let delete = DeleteRangeRequest { key: "a".into(), ..Default::default() };
        assert_eq!(cost(&Request::DeleteRange(delete.clone())), 0);
        let txn = TxnRequest {
            success: vec![
                op(request_op::Request::RequestDeleteRange(delete)),
                RequestOp::default(),
            ],
            ..Default::default()
        };
        assert_eq!(cost(&Request::Txn(txn)), 0);
    }
}
