//! `/v2/keys`: reads, changes and watches.

use std::fmt::Display;
use std::sync::Arc;

use axum::body::{Body, HttpBody as _};
use axum::extract::{Request, State};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use http::{HeaderName, HeaderValue, Method, StatusCode, header};
use kvd_api::call::PeerInfo;
use kvd_api::pb::kvdcommandpb::v2_reply::Outcome;
use kvd_api::pb::kvdcommandpb::{V2Error, V2Event, V2Reply};
use kvd_api::unread::attach_guard;
use prost::Message;
use tonic::Status;

use super::body::read_body;
use super::context::{Api, V2Watching};
use super::error::{self, ETCD_INDEX, INVALID_FORM, RAFT_INTERNAL, UNAUTHORIZED};
use super::guard::{self, Caller};
use super::json;
use super::request::{self, KeysRequest};
use crate::call::{MemoryReservation, Rpcs, Stage};
use crate::error::JSON;
use crate::form::{self, Form};
use crate::member::MemberError;
use crate::v3::transcoder::{
    INLINE_BYTES_MAX, MEMORY_PER_JSON_BYTE, RECLAIMABLE_BYTES_MIN, run_long,
};

const PREFIX: &str = "/v2/keys";
const CLUSTER_ID: HeaderName = HeaderName::from_static("x-etcd-cluster-id");
const RAFT_INDEX: HeaderName = HeaderName::from_static("x-raft-index");
const RAFT_TERM: HeaderName = HeaderName::from_static("x-raft-term");
/// Maximum size of a form: 10 MiB, as in Go.
const FORM_BYTES_MAX: usize = 10 << 20;

/// Answers every request under `/v2/keys`.
pub(super) async fn serve(State(api): State<Arc<Api>>, request: Request) -> Response {
    let method = request.method().clone();
    let is_supported_method =
        [Method::HEAD, Method::GET, Method::PUT, Method::POST, Method::DELETE].contains(&method);
    if !is_supported_method {
        return error::method_not_allowed("HEAD,GET,PUT,POST,DELETE");
    }
    let headers = request.headers().clone();
    let peer = request.extensions().get::<PeerInfo>().cloned().unwrap_or_default();
    let _reservation =
        match reserve_body_memory(&api, &peer, request.body().size_hint().upper()).await {
            Ok(reservation) => reservation,
            Err(refusal) => return too_many_requests(refusal.message()),
        };
    let keys_request = read_request(&api, &peer, request).await;
    // Check the permission only after the body has arrived. A client can send the body arbitrarily slowly,
    // and may lose its permission meanwhile.
    let caller = guard::admit(&api, &peer, &headers).await;
    let mut response = match (keys_request, caller) {
        (Err(error), _) => error::keys_error(&error, 0),
        (Ok(_), None) => {
            let cause = Bytes::from(guard::refuse(&peer, &headers));
            error::keys_error(&V2Error { code: UNAUTHORIZED, cause }, 0)
        }
        (Ok(request), Some(caller)) => respond_throttled(&api, &peer, request, &caller).await,
    };
    response.headers_mut().insert(CLUSTER_ID, api.cluster_id());
    response
}

/// Reserves memory for a request body of this length, waiting if necessary. Small bodies need no reservation.
async fn reserve_body_memory(
    api: &Api,
    peer: &PeerInfo,
    length: Option<u64>,
) -> Result<Option<MemoryReservation>, Status> {
    let limit = FORM_BYTES_MAX as u64;
    let length = length.map_or(limit, |length| length.min(limit));
    if length <= INLINE_BYTES_MAX as u64 {
        return Ok(None);
    }
    api.rpcs.reserve(peer, Stage::Reading, length * MEMORY_PER_JSON_BYTE).await.map(Some)
}

/// Reserves memory for the node at `path`, which the response to a write contains, waiting if necessary.
/// After the write it would be too late to wait, because the node is then in memory.
async fn reserve_previous_node(
    api: &Api,
    peer: &PeerInfo,
    path: &[u8],
) -> Result<Option<MemoryReservation>, Status> {
    let bytes = api.tree.node_bytes(path).await?;
    if bytes <= RECLAIMABLE_BYTES_MIN as u64 {
        return Ok(None);
    }
    api.rpcs.reserve(peer, Stage::Responding, bytes * MEMORY_PER_JSON_BYTE).await.map(Some)
}

fn internal_error_response(cause: impl Display) -> Response {
    error::keys_error(&V2Error { code: RAFT_INTERNAL, cause: cause.to_string().into() }, 0)
}

fn too_many_requests(cause: impl Display) -> Response {
    (StatusCode::TOO_MANY_REQUESTS, internal_error_response(cause)).into_response()
}

/// Reads a request from its path, query and form.
async fn read_request(
    api: &Api,
    peer: &PeerInfo,
    request: Request,
) -> Result<KeysRequest, V2Error> {
    let (head, body) = request.into_parts();
    let mut form = Form::default();
    let is_form = head
        .headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok())
        .and_then(|value| value.split(';').next())
        .is_some_and(|kind| kind.trim().eq_ignore_ascii_case("application/x-www-form-urlencoded"));
    if is_form && [Method::PUT, Method::POST].contains(&head.method) {
        let length = body.size_hint().upper().map_or(FORM_BYTES_MAX, |length| length as usize);
        let body = tokio::select! {
            biased;
            body = read_body(body, FORM_BYTES_MAX) => body,
            error = api.rpcs.reclaimed(peer, length), if length > INLINE_BYTES_MAX => {
                Err(error.message().into())
            }
        };
        let body = body.map_err(|error| {
            invalid_form(if error.is::<http_body_util::LengthLimitError>() {
                "http: POST too large".to_owned()
            } else {
                error.to_string()
            })
        })?;
        let length = body.len();
        let parse = move || form.parse(&body).map(|()| form);
        let outcome = if length <= INLINE_BYTES_MAX {
            parse()
        } else {
            (run_long(&*api.rpcs, peer, length as u64, parse).await)
                .unwrap_or_else(|status| Err(status.message().to_owned()))
        };
        form = outcome.map_err(invalid_form)?;
    }
    form.parse(head.uri.query().unwrap_or_default().as_bytes()).map_err(invalid_form)?;
    let escaped_path = head.uri.path().strip_prefix(PREFIX).unwrap_or_default();
    let path = form::unescape(escaped_path.as_bytes(), false).map_err(invalid_form)?;
    request::parse(&head.method, path.into(), &form)
}

fn invalid_form(cause: String) -> V2Error {
    V2Error { code: INVALID_FORM, cause: cause.into() }
}

/// Answers a request within the rate limits of its client.
async fn respond_throttled(
    api: &Api,
    peer: &PeerInfo,
    request: KeysRequest,
    caller: &Caller,
) -> Response {
    let as_root = matches!(caller, Caller::Root(_));
    let bytes = match &request {
        KeysRequest::Write(request, _) => request.path.len() + request.value.len(),
        _ => 0,
    };
    if let Err(cause) = api.tree.throttle(peer, as_root, bytes as u64).await {
        return too_many_requests(cause);
    }
    let is_read = matches!(request, KeysRequest::Get { .. });
    let response =
        respond(api, peer, request, caller).await.unwrap_or_else(internal_error_response);
    let length = response
        .headers()
        .get(header::CONTENT_LENGTH)
        .and_then(|it| it.to_str().ok()?.parse().ok());
    let bytes = length.unwrap_or(response.body().size_hint().lower());
    if is_read && bytes > RECLAIMABLE_BYTES_MIN as u64 {
        // Delay a large response until the client's rate limit allows it. Otherwise a client could start any
        // number of large reads before the first is counted against its limit.
        return api
            .tree
            .throttle_response(peer, as_root, bytes)
            .await
            .map_or_else(too_many_requests, |()| response);
    }
    api.tree.charge_response(peer, as_root, bytes);
    response
}

async fn respond(
    api: &Api,
    peer: &PeerInfo,
    request: KeysRequest,
    caller: &Caller,
) -> Result<Response, MemberError> {
    let as_root = matches!(caller, Caller::Root(_));
    Ok(match request {
        KeysRequest::Get { path, recursive, quorum } => {
            to_http_response(api, peer, api.tree.get(peer, path, recursive, quorum).await?, false)
                .await
        }
        KeysRequest::Write(request, omits_nodes) => {
            let reservation = match reserve_previous_node(api, peer, &request.path).await {
                Ok(reservation) => reservation,
                Err(refusal) => return Ok(too_many_requests(refusal.message())),
            };
            let reply = api.tree.write(peer, request, as_root).await?;
            // The response makes a reservation of its own, which must find this memory free.
            drop(reservation);
            to_http_response(api, peer, reply, omits_nodes).await
        }
        KeysRequest::Watch { path, recursive, stream, since } => {
            watch(api, api.tree.watch(path, recursive, since, as_root).await?, stream)
        }
    })
}

async fn to_http_response(
    api: &Api,
    peer: &PeerInfo,
    reply: V2Reply,
    omits_nodes: bool,
) -> Response {
    match reply.outcome {
        Some(Outcome::Event(event)) => {
            let is_creation = is_creation(&event);
            let mut response = if event.encoded_len() <= INLINE_BYTES_MAX {
                json_response(api, json::event(&event, omits_nodes).into(), reply.index)
            } else {
                match large_event_response(api, peer, event, omits_nodes, reply.index).await {
                    Ok(response) => response,
                    Err(refusal) => return too_many_requests(refusal.message()),
                }
            };
            if is_creation {
                *response.status_mut() = StatusCode::CREATED;
            }
            response
        }
        Some(Outcome::Error(error)) => error::keys_error(&error, reply.index),
        None => {
            let cause = Bytes::from_static(b"received response with no Event/Watcher");
            error::keys_error(&V2Error { code: RAFT_INTERNAL, cause }, 0)
        }
    }
}

/// Builds the response for a large event on a worker thread, within the member's memory budget.
///
/// Fails if there is no memory for a read. Waiting is not an option, because it would keep the event in
/// memory.
async fn large_event_response(
    api: &Api,
    peer: &PeerInfo,
    event: V2Event,
    omits_nodes: bool,
    index: u64,
) -> Result<Response, Status> {
    let rpcs = Arc::clone(&api.rpcs);
    let bytes = event.encoded_len() as u64;
    let mut reservation = reserve_now(&*rpcs, peer, &event, bytes)?;
    let (escape_overhead, event) = run_long(&*rpcs, peer, bytes, move || {
        let escape_overhead = json::escape_overhead(event.node.as_slice())
            + json::escape_overhead(event.prev_node.as_slice());
        (escape_overhead, event)
    })
    .await?;
    if escape_overhead > RECLAIMABLE_BYTES_MIN as u64 {
        drop(reservation);
        reservation = reserve_now(&*rpcs, peer, &event, bytes + escape_overhead)?;
    }
    let text = run_long(&*rpcs, peer, bytes, move || {
        attach_guard(json::event(&event, omits_nodes), reservation)
    })
    .await?;
    let length = HeaderValue::from(text.len());
    let pieces = rpcs.reclaimable(peer, text);
    let mut response = json_response(api, Body::from_stream(pieces), index);
    response.headers_mut().insert(header::CONTENT_LENGTH, length);
    Ok(response)
}

/// Reserves memory for `bytes` of JSON without waiting. If none is available, a large read fails, and any
/// other response is sent without a reservation.
fn reserve_now(
    rpcs: &dyn Rpcs,
    peer: &PeerInfo,
    event: &V2Event,
    bytes: u64,
) -> Result<Option<MemoryReservation>, Status> {
    let reservation =
        rpcs.reserve(peer, Stage::Responding, bytes * MEMORY_PER_JSON_BYTE).now_or_never();
    if reservation.is_none() && event.action == "get" && bytes > RECLAIMABLE_BYTES_MIN as u64 {
        return Err(rpcs.refuse());
    }
    reservation.transpose()
}

fn is_creation(event: &V2Event) -> bool {
    event.action == "create" || (event.action == "set" && event.prev_node.is_none())
}

/// Streams the watch's events as they arrive, one per line. If `stream` is false, the response ends after the
/// first event.
fn watch(api: &Api, watching: V2Watching, stream: bool) -> Response {
    let events = match watching.events {
        Ok(events) => events,
        Err(error) => return error::keys_error(&error, watching.index),
    };
    let limit = if stream { usize::MAX } else { 1 };
    let lines = events.take(limit).map(|event| {
        let event_json = Bytes::from(json::event(&event, false));
        Ok::<_, std::convert::Infallible>(event_json)
    });
    json_response(api, Body::from_stream(lines), watching.index)
}

fn json_response(api: &Api, body: Body, index: u64) -> Response {
    let mut response = Response::new(body);
    let (raft_index, term) = api.tree.raft();
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, JSON);
    headers.insert(ETCD_INDEX, HeaderValue::from(index));
    headers.insert(RAFT_INDEX, HeaderValue::from(raft_index.0));
    headers.insert(RAFT_TERM, HeaderValue::from(term.0));
    response
}
