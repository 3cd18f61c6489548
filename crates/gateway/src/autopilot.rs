//! Autopilot's HTTP endpoints: `/v1/autopilot`, discovery and joining on the peer port, and the responses of
//! a process that is not a member yet.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::any;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::request::Parts;
use http::{Method, StatusCode, header};
use kvd_api::error::WireError;

use crate::error::{self, JSON, ok};
use crate::login::{AutopilotSummary, LoginChecker};
use crate::member::MemberError;
use crate::paths::with_not_found;
use crate::rest;

/// The size limit of a join request. axum's own limit is far higher.
const JOIN_BYTES_MAX: usize = 64 * 1024;

/// Handles requests from processes that are discovering or joining a cluster. Requests and responses are
/// JSON.
pub trait AutopilotPeer: Send + Sync + 'static {
    /// The identity of this process.
    fn identity(&self) -> String;

    /// Handles a request to join the cluster. Fails if the request cannot be parsed.
    fn join(&self, request: Bytes) -> BoxFuture<'_, Result<String, MemberError>>;

    /// Returns this member's local view of the autopilot status, without asking the leader.
    fn status(&self) -> String;
}

/// A process that is not a member yet.
pub trait Waiting: Send + Sync + 'static {
    /// The JSON of `/v1/autopilot`.
    fn status(&self) -> String;

    /// Returns a one-line explanation of why the process is not a member yet.
    fn reason(&self) -> String;

    /// The text of `/metrics`, or `None` if the process has no metrics.
    fn metrics(&self) -> Option<String> {
        None
    }

    /// The response to gRPC calls. Its code must let clients try another endpoint.
    fn refusal(&self) -> tonic::Status {
        WireError::NoLeader.into()
    }
}

/// Creates the router for `/autopilot/…` on the peer port, to be merged with the port's other
/// routes.
pub fn autopilot_peer_router(peer: Arc<dyn AutopilotPeer>) -> Router {
    Router::new()
        .route("/autopilot/identity", any(identity))
        .route("/autopilot/status", any(local_status))
        .route("/autopilot/join", any(join))
        .with_state(peer)
}

/// Creates the router for the client and metrics ports of a process that is not a member yet. It is
/// alive but not ready.
pub fn waiting_router(process: Arc<dyn Waiting>) -> Router {
    Router::new()
        .route("/v1/autopilot", any(waiting_status))
        .route("/livez", any(alive))
        .route("/livez/serializable_read", any(alive))
        .route("/health", any(waiting_health))
        .route("/metrics", any(waiting_metrics))
        .fallback(not_ready)
        .with_state(process)
}

/// Creates the router for the peer port of a process that is not a member yet.
pub fn waiting_peer_router(peer: Arc<dyn AutopilotPeer>) -> Router {
    with_not_found(autopilot_peer_router(peer), |_| error::page_not_found())
}

fn json_response(body: String) -> Response {
    let mut response = ok(JSON, body);
    let headers = response.headers_mut();
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, error::NOSNIFF);
    headers.insert(header::CACHE_CONTROL, http::HeaderValue::from_static("no-store"));
    response
}

/// Answers `/v1/autopilot` of a member.
pub(crate) async fn status(State(login_checker): State<LoginChecker>, head: Parts) -> Response {
    if head.method != Method::GET {
        return error::method_not_get();
    }
    let status = login_checker.member.autopilot().await;
    let summary = AutopilotSummary::of(&status);
    // Also consult `summary`, which normally comes from the leader, because this member may not have learned
    // yet that authentication is on.
    let is_private = login_checker.member.requires_login() || summary.auth_enabled;
    if is_private && !login_checker.is_authenticated(&head).await {
        json_response(summary.to_public_json())
    } else {
        json_response(status)
    }
}

async fn identity(State(peer): State<Arc<dyn AutopilotPeer>>, method: Method) -> Response {
    match method {
        Method::GET => json_response(peer.identity()),
        _ => error::method_not_get(),
    }
}

async fn local_status(State(peer): State<Arc<dyn AutopilotPeer>>, method: Method) -> Response {
    match method {
        Method::GET => json_response(peer.status()),
        _ => error::method_not_get(),
    }
}

async fn join(
    State(peer): State<Arc<dyn AutopilotPeer>>,
    method: Method,
    headers: http::HeaderMap,
    request: Bytes,
) -> Response {
    if method != Method::POST {
        return error::text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    }
    // Browsers send this header with every POST, and members never do.
    if headers.contains_key(header::ORIGIN) {
        return error::text_response(StatusCode::FORBIDDEN, "a web page cannot add a member");
    }
    if request.len() > JOIN_BYTES_MAX {
        return error::text_response(StatusCode::PAYLOAD_TOO_LARGE, "the request is too large");
    }
    match peer.join(request).await {
        Ok(reply) => json_response(reply),
        Err(why) => error::text_response(StatusCode::BAD_REQUEST, &why.to_string()),
    }
}

async fn waiting_status(State(process): State<Arc<dyn Waiting>>, method: Method) -> Response {
    let status = process.status();
    let summary = AutopilotSummary::of(&status);
    match method {
        Method::GET if summary.auth_enabled => json_response(summary.to_public_json()),
        Method::GET => json_response(status),
        _ => error::method_not_get(),
    }
}

async fn alive(method: Method) -> Response {
    match method {
        Method::GET => error::text_response(StatusCode::OK, "ok"),
        _ => error::method_not_get(),
    }
}

/// Answers `/health`. It succeeds for `serializable=true`, which manifests written for etcd 3.5 use as a
/// liveness probe.
async fn waiting_health(process: State<Arc<dyn Waiting>>, head: Parts) -> Response {
    let query = head.uri.query().unwrap_or_default();
    if head.method == Method::GET && query.split('&').any(|it| it == "serializable=true") {
        return crate::monitoring::probes::healthy();
    }
    not_ready(process, head).await
}

async fn waiting_metrics(process: State<Arc<dyn Waiting>>, head: Parts) -> Response {
    match process.metrics() {
        Some(text) => crate::monitoring::metrics::page(text),
        None => not_ready(process, head).await,
    }
}

/// Reports that the process is unavailable, in the format that the client expects.
async fn not_ready(State(process): State<Arc<dyn Waiting>>, head: Parts) -> Response {
    let content_type = head.headers.get(header::CONTENT_TYPE);
    if content_type
        .is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
    {
        return process.refusal().into_http::<Body>();
    }
    rest::defer_event_source(&head).unwrap_or_else(|| error::unhealthy(&process.reason()))
}
