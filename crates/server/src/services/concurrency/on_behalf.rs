//! Calls of one service to another, with the credentials of the original caller.
//!
//! Locks and elections consist of keys, leases and watches, so their services are clients within
//! the process. Every such call has the caller's identity, and the called service checks permissions
//! as for any other call.
//!
//! Source: etcd `server/etcdserver/api/v3client/v3client.go`.

use std::sync::Arc;

use kvd_api::error::{internal, unknown};
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::response_op::Response as OpResponse;
use kvd_api::pb::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, LeaseGrantRequest, RangeRequest, RequestOp,
    ResponseHeader, TxnRequest, TxnResponse,
};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_api::wire::RangeResponse;
use kvd_member::replica::context::MemberContext;
use kvd_state::auth::Rule;
use tonic::{Code, Status};

use crate::error::Result;
use crate::services::call::Call;
use crate::services::{kv, lease};

/// TTL in seconds of a lease that the server grants if the caller has none. Source: etcd
/// `client/v3/concurrency/session.go`, `defaultSessionTTL`.
const SESSION_TTL_SECONDS: i64 = 60;

/// The caller of a request, for further calls.
#[derive(Clone)]
pub(crate) struct OnBehalf {
    call: Call,
}

impl OnBehalf {
    /// Makes further calls for the client of `call`.
    pub(crate) fn new(mut call: Call) -> OnBehalf {
        // The called services check each request.
        call.rule = Rule::Messages;
        OnBehalf { call }
    }

    /// The member's context.
    pub(crate) fn member(&self) -> &Arc<MemberContext> {
        &self.call.member
    }

    /// Makes a call as if the client had sent it, on the same connection and with the same token.
    /// Identifies the caller again, because much time may have passed since the last call.
    ///
    /// Errors: those of [`Call::identify`] and of the service.
    async fn call<R: Clone, T, F>(&self, service: fn(Call, R) -> F, request: R) -> Result<T, Status>
    where
        F: Future<Output = Result<T>>,
    {
        let mut call = self.call.clone();
        call.identify().await?;
        let answer = call.retrying(move |call| service(call, request.clone()));
        answer.await.map_err(as_of_a_client)
    }

    /// Returns `lease`, or grants a new one if it is 0. The caller must keep it alive.
    ///
    /// Errors: those of LeaseGrant.
    pub(crate) async fn session(&self, lease: i64) -> Result<i64, Status> {
        if lease != 0 {
            return Ok(lease);
        }
        let grant = LeaseGrantRequest { ttl: SESSION_TTL_SECONDS, id: 0 };
        Ok(self.call(lease::grant, grant).await?.id)
    }

    /// Runs a transaction.
    ///
    /// Errors: those of Txn.
    pub(crate) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        let answer = self.call(kv::txn, txn).await?;
        Ok(answer.message().await?)
    }

    /// Deletes a range of keys.
    ///
    /// Errors: those of DeleteRange.
    pub(crate) async fn delete(
        &self,
        delete: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        Ok(self.call(kv::delete_range, delete).await?.message().await?)
    }

    /// Reads a range linearizably. Returns its header and pairs.
    ///
    /// Errors: those of Range.
    pub(crate) async fn range(
        &self,
        range: RangeRequest,
    ) -> Result<(ResponseHeader, Vec<KeyValue>), Status> {
        let answer = self.call(kv::range, range).await?.message().await?;
        Ok((answer.header.unwrap_or_default(), pairs(&answer)?))
    }
}

/// Converts an error like etcd's inner client, which keeps only the text. An error for a caller
/// that gave up keeps its code.
fn as_of_a_client(status: Status) -> Status {
    match status.code() {
        Code::Cancelled | Code::DeadlineExceeded => status,
        _ => unknown(status.message()),
    }
}

fn pairs(range: &RangeResponse) -> Result<Vec<KeyValue>, Status> {
    range
        .decode_kvs()
        .map_err(|error| internal(format!("a stored pair cannot be decoded: {error}")))
}

/// Returns the pairs of the range at operation `index` of a transaction.
pub(crate) fn pairs_of(txn: &TxnResponse, index: usize) -> Result<Vec<KeyValue>, Status> {
    match txn.responses.get(index).map(|answer| &answer.response) {
        Some(Some(OpResponse::ResponseRange(range))) => pairs(range),
        other => Err(internal(format!("a range was answered with {other:?}"))),
    }
}

/// Makes an operation of a transaction.
pub(crate) fn op(request: Op) -> RequestOp {
    RequestOp { request: Some(request) }
}
