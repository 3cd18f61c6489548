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
use kvd_member::admission::WhenLate;
use kvd_member::admission::budget::Reservation;
use kvd_member::replica::context::MemberContext;
use kvd_state::auth::simple::SentToken;
use kvd_state::auth::{Credentials, ROOT_USER, Rule};
use tonic::{Code, Status};

use crate::error::Result;
use crate::services::call::Call;
use crate::services::responses::joined::reserve_whole;
use crate::services::{kv, lease};

/// TTL in seconds of a lease that the server grants if the caller has none. Source: etcd
/// `client/v3/concurrency/session.go`, `defaultSessionTTL`.
const SESSION_TTL_SECONDS: i64 = 60;

/// An in-process client that calls the KV and lease services with the credentials of the original caller.
#[derive(Clone)]
pub(crate) struct OnBehalf {
    call: Call,
}

impl OnBehalf {
    pub(crate) fn new(mut call: Call) -> OnBehalf {
        // No RPC-level rule applies, because the called services check the permissions of each request.
        call.rule = Rule::Messages;
        // A refusal promises that nothing was written, but these calls may write several times.
        call.when_late = WhenLate::Proceed;
        call.hold_token();
        OnBehalf { call }
    }

    /// Returns a client with root's rights, to undo what the caller did even if it has lost its own.
    pub(crate) fn as_root(&self) -> OnBehalf {
        let credentials = Credentials::new(None, Some(ROOT_USER.into()));
        OnBehalf { call: Call { credentials, ..self.call.clone() } }
    }

    pub(crate) fn has_jwt(&self) -> bool {
        self.call.credentials.token.as_deref().is_some_and(|it| SentToken::parse(it).is_none())
    }

    /// Fails if the caller's simple token has been revoked. A stream outlives a JWT.
    pub(crate) async fn check_login(&self) -> Result<()> {
        if self.has_jwt() { Ok(()) } else { self.call.clone().identify().await }
    }

    pub(crate) fn member(&self) -> &Arc<MemberContext> {
        &self.call.member
    }

    /// Waits for memory to send the caller an event of `length` bytes. Returns `None` if it may never fit.
    pub(crate) async fn reserve_event(&self, length: usize) -> Option<Reservation> {
        reserve_whole(&self.call, self.call.client(), length as u64).await
    }

    /// Makes a call as if the client had sent it, on the same connection and with the same token. Identifies
    /// the caller again, because it may have waited a long time since the last call.
    async fn call<R: Clone, T, F>(&self, service: fn(Call, R) -> F, request: R) -> Result<T, Status>
    where
        F: Future<Output = Result<T>>,
    {
        let mut call = self.call.clone();
        call.identify().await?;
        call.retrying(move |call| service(call, request.clone())).await.map_err(as_of_a_client)
    }

    /// Returns `lease`, or grants a new lease if it is 0. The client must keep it alive.
    pub(crate) async fn session(&self, lease: i64) -> Result<i64, Status> {
        if lease != 0 {
            return Ok(lease);
        }
        let grant = LeaseGrantRequest { ttl: SESSION_TTL_SECONDS, id: 0 };
        Ok(self.call(lease::grant, grant).await?.id)
    }

    pub(crate) async fn txn(&self, txn: TxnRequest) -> Result<TxnResponse, Status> {
        Ok(self.call(kv::txn, txn).await?.message().await?)
    }

    pub(crate) async fn delete(
        &self,
        delete: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        Ok(self.call(kv::delete_range, delete).await?.message().await?)
    }

    /// Reads a range, and returns the response header and the decoded key-value pairs.
    pub(crate) async fn range(
        &self,
        range: RangeRequest,
    ) -> Result<(ResponseHeader, Vec<KeyValue>), Status> {
        let response = self.call(kv::range, range).await?.message().await?;
        Ok((response.header.unwrap_or_default(), pairs(&response)?))
    }
}

/// Converts an error to code Unknown, as etcd's in-process client does. Cancellations and timeouts keep their
/// code.
fn as_of_a_client(status: Status) -> Status {
    match status.code() {
        Code::Cancelled | Code::DeadlineExceeded => status,
        _ => unknown(status.message()),
    }
}

fn pairs(range: &RangeResponse) -> Result<Vec<KeyValue>, Status> {
    range
        .decode_kvs()
        .map_err(|error| internal(format!("cannot decode a stored key-value pair: {error}")))
}

/// Returns the pairs of the range at operation `index` of a transaction.
pub(crate) fn pairs_of(txn: &TxnResponse, index: usize) -> Result<Vec<KeyValue>, Status> {
    match txn.responses.get(index).map(|response| &response.response) {
        Some(Some(OpResponse::ResponseRange(range))) => pairs(range),
        other => Err(internal(format!("unexpected result for a range: {other:?}"))),
    }
}

pub(crate) fn op(request: Op) -> RequestOp {
    RequestOp { request: Some(request) }
}
