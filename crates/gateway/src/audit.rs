//! Reports each HTTP request on the client port to the member's audit log.
//!
//! A JSON gateway request that reaches its RPC is omitted, because the RPC is audited itself. Handlers add
//! details through a task-local, which exists only while the audit log is on.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Instant;

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use bytes::Bytes;
use http::{HeaderMap, Method, StatusCode};
use kvd_api::call::PeerInfo;
use tonic::Code;

use crate::member::{HttpCall, Member};
use crate::paths::KV_PATH;
use crate::{form, metadata};

tokio::task_local! {
    static AUDIT_ENTRY: PendingAuditEntry;
}

/// Records that the client has logged in as root.
pub(crate) fn record_root_login() {
    let _audit_disabled = AUDIT_ENTRY.try_with(|audit_entry| audit_entry.is_root.set(true));
}

/// Records the token that was issued for the request's password, so that the audit log can identify the user.
pub(crate) fn record_login_token(headers: &HeaderMap) {
    let _audit_disabled = AUDIT_ENTRY
        .try_with(|audit_entry| audit_entry.metadata.set(metadata::from_headers(headers)));
}

/// Records that the request has reached an RPC.
pub(crate) fn record_rpc_call() {
    let _audit_disabled = AUDIT_ENTRY.try_with(|audit_entry| audit_entry.has_called_rpc.set(true));
}

/// Writes a request's audit entry when dropped, so that it is written even if the client disconnects.
struct PendingAuditEntry {
    member: Arc<dyn Member>,
    route: String,
    began: Instant,
    metadata: Cell<HeaderMap>,
    /// The operation and key of a `/v2/keys` request.
    op: Option<(&'static str, Bytes)>,
    is_audited_by_rpc: bool,
    outcome: Cell<Option<(StatusCode, Code)>>,
    peer: PeerInfo,
    is_root: Cell<bool>,
    has_called_rpc: Cell<bool>,
}

impl Drop for PendingAuditEntry {
    fn drop(&mut self) {
        let outcome = self.outcome.get();
        // Report a timeout here too: the gateway drops the RPC at the deadline, so the RPC's own entry has no
        // status code.
        let has_timed_out = matches!(outcome, Some((_, Code::DeadlineExceeded)));
        if self.is_audited_by_rpc && self.has_called_rpc.get() && !has_timed_out {
            return;
        }
        self.member.audit(HttpCall {
            route: std::mem::take(&mut self.route),
            peer: self.peer.clone(),
            began: self.began,
            metadata: self.metadata.take(),
            is_root: self.is_root.get(),
            op: self.op.take(),
            outcome,
        });
    }
}

/// Middleware that runs the request and then writes its audit log entry.
pub(crate) async fn record(
    State(member): State<Arc<dyn Member>>,
    request: Request,
    next: Next,
) -> Response {
    let method = request.method();
    let path = request.uri().path();
    let is_audited_by_rpc = path.starts_with("/v3") || path.starts_with(KV_PATH);
    let audit_entry = PendingAuditEntry {
        member,
        route: format!("{method} {path}"),
        began: Instant::now(),
        metadata: Cell::new(metadata::from_headers(request.headers())),
        op: v2_operation_and_key(method, path),
        is_audited_by_rpc,
        outcome: Cell::new(None),
        peer: request.extensions().get().cloned().unwrap_or_default(),
        is_root: Cell::new(false),
        has_called_rpc: Cell::new(false),
    };
    AUDIT_ENTRY
        .scope(audit_entry, async {
            let response = next.run(request).await;
            AUDIT_ENTRY.with(|audit_entry| {
                audit_entry.outcome.set(Some((response.status(), grpc_code(&response))))
            });
            response
        })
        .await
}

fn v2_operation_and_key(method: &Method, path: &str) -> Option<(&'static str, Bytes)> {
    let escaped_key = path.strip_prefix("/v2/keys")?.as_bytes();
    let op = match *method {
        Method::GET | Method::HEAD => "range",
        Method::PUT | Method::POST => "put",
        Method::DELETE => "delete",
        _ => return None,
    };
    Some((op, form::unescape(escaped_key, false).ok()?.into()))
}

/// Returns the gRPC code attached to `response`. If there is none, derives a code from the HTTP status.
fn grpc_code(response: &Response) -> Code {
    if let Some(code) = response.extensions().get::<Code>() {
        return *code;
    }
    match response.status().as_u16() {
        ..=399 => Code::Ok,
        401 => Code::Unauthenticated,
        403 | 421 => Code::PermissionDenied,
        404 | 410 => Code::NotFound,
        405 | 501 => Code::Unimplemented,
        409 | 412 => Code::FailedPrecondition,
        503 => Code::Unavailable,
        500.. => Code::Internal,
        _ => Code::InvalidArgument,
    }
}
