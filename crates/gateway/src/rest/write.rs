//! Handles puts and deletes. A request with `If-Match` or `If-None-Match` runs as a transaction.

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http::header;
use kvd_api::pb::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RequestOp, TxnResponse,
    request_op, response_op,
};
use serde_json::json;

use super::condition::etag;
use super::lease;
use super::problem::{Problem, Result};
use super::query::Query;
use super::session::Session;
use crate::error::{Error, uncached_json};

const PUT: &str = "/etcdserverpb.KV/Put";
const DELETE: &str = "/etcdserverpb.KV/DeleteRange";
const TXN: &str = "/etcdserverpb.KV/Txn";

pub(super) async fn put(session: &mut Session, query: &Query, value: &Bytes) -> Result<Response> {
    let mut request =
        PutRequest { key: query.key.clone(), value: value.clone(), ..PutRequest::default() };
    let mut body = json!({});
    if let Some(ttl) = query.ttl_seconds {
        let grant = lease::grant(session, &query.key, ttl).await?;
        request.lease = grant.id;
        body["ttl"] = grant.ttl.into();
    }
    let new_lease = request.lease;
    let outcome = if query.condition.is_set() {
        let operation = request_op::Request::RequestPut(request);
        write_conditionally(session, query, operation).await.map(|reply| reply.header)
    } else {
        session.call_unary(PUT, &request).await.map(|reply: PutResponse| reply.header)
    };
    if new_lease != 0 && outcome.as_ref().is_err_and(Problem::is_refusal) {
        lease::release(session, new_lease).await;
    }
    let revision = outcome?.unwrap_or_default().revision;
    lease::release_replaced(session, &query.key, revision).await;
    body["revision"] = revision.into();
    Ok(([(header::ETAG, etag(revision))], uncached_json(&body)).into_response())
}

pub(super) async fn delete(session: &mut Session, query: &Query) -> Result<Response> {
    let (key, range_end) = query.bounds();
    let request = DeleteRangeRequest { key, range_end, prev_kv: false };
    let (header, deleted) = if query.condition.is_set() {
        let mut reply =
            write_conditionally(session, query, request_op::Request::RequestDeleteRange(request))
                .await?;
        match reply.responses.pop().and_then(|operation| operation.response) {
            Some(response_op::Response::ResponseDeleteRange(deletion)) => {
                (reply.header, deletion.deleted)
            }
            _ => {
                return Err(
                    Error::BadReply("the transaction returned no delete result".into()).into()
                );
            }
        }
    } else {
        let reply: DeleteRangeResponse = session.call_unary(DELETE, &request).await?;
        (reply.header, reply.deleted)
    };
    let revision = header.unwrap_or_default().revision;
    if !query.is_prefix {
        if deleted == 0 {
            return Err(Problem::no_such_key());
        }
        lease::release_replaced(session, &query.key, revision).await;
    }
    Ok(uncached_json(&json!({ "revision": revision, "deleted": deleted })))
}

/// Runs `operation` if the conditions hold.
async fn write_conditionally(
    session: &mut Session,
    query: &Query,
    operation: request_op::Request,
) -> Result<TxnResponse> {
    let operation = RequestOp { request: Some(operation) };
    let request = query.condition.to_transaction(&query.key, operation);
    let reply: TxnResponse = session.call_unary(TXN, &request).await?;
    if reply.responses.is_empty() {
        return Err(Problem::precondition_failed());
    }
    Ok(reply)
}
