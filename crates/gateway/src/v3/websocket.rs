//! The JSON gateway over websocket: `ws://HOST/v3/watch` and every other path of the gateway.
//!
//! Each message from the client is a JSON request. Each message back is a line of the response. An
//! RPC with a single request gets only the first message. The call ends when the client leaves.
//!
//! Differs from etcd: an `Authorization` header is passed on, a cookie named `token` is not.
//!
//! Source: github.com/tmc/grpc-websocket-proxy, which etcd puts before its gateway.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::ws::{Message, WebSocket, WebSocketUpgrade};
use axum::extract::{FromRequestParts, Request};
use axum::response::{IntoResponse, Response};
use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, SplitSink, SplitStream};
use futures_util::{SinkExt, StreamExt};
use http::request::Parts;
use http::{HeaderValue, Method, header};
use http_body_util::BodyExt;
use kvd_api::call::PeerInfo;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::call::{Rpcs, Stage};
use crate::error::Error;
use crate::v3::transcoder::RECLAIMABLE_BYTES_MIN;
use crate::v3::{self, Gateway};

/// The subprotocol with which a web page sends a token, because it cannot set headers: `Bearer,
/// TOKEN`.
const BEARER: &str = "Bearer";
/// A WebSocket message must be buffered whole. Any part beyond this size needs a memory reservation.
const UNRESERVED_BYTES_MAX: usize = 4 << 20;
/// How long to wait for the client to accept the close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns true if the client asks for a websocket.
pub(crate) fn is_upgrade_request(request: &Request) -> bool {
    request
        .headers()
        .get(header::UPGRADE)
        .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Upgrades the connection to a WebSocket, and passes its messages to `gateway`.
pub(crate) async fn serve(gateway: Arc<Gateway>, request: Request) -> Response {
    let (mut parts, _) = request.into_parts();
    let upgrade = match WebSocketUpgrade::from_request_parts(&mut parts, &()).await {
        Ok(upgrade) => upgrade,
        Err(refusal) => return refusal.into_response(),
    };
    let limit = gateway.max_body_bytes();
    upgrade
        .protocols([BEARER])
        .max_message_size(limit)
        .max_frame_size(limit)
        .on_upgrade(move |socket| run_connection(gateway, to_post_request(parts), socket))
}

/// Turns the upgrade request into the equivalent POST, moving a token from the subprotocol to
/// `Authorization`.
fn to_post_request(mut parts: Parts) -> Parts {
    parts.method = Method::POST;
    let token = parts
        .headers
        .get(header::SEC_WEBSOCKET_PROTOCOL)
        .and_then(|value| value.to_str().ok()?.strip_prefix(BEARER)?.strip_prefix(','))
        .and_then(|token| HeaderValue::from_str(&format!("{BEARER} {}", token.trim())).ok());
    if let Some(token) = token {
        parts.headers.insert(header::AUTHORIZATION, token);
    }
    parts
}

async fn run_connection(gateway: Arc<Gateway>, parts: Parts, socket: WebSocket) {
    let (mut to_client, from_client) = socket.split();
    let (request_sender, mut receiver) = mpsc::channel(1);
    let is_stream = gateway.takes_stream(parts.uri.path());
    let body = stream::poll_fn(move |context| receiver.poll_recv(context));
    let request = Request::from_parts(parts, Body::from_stream(body.map(Ok::<_, Infallible>)));
    tokio::select! {
        () = forward_requests(from_client, request_sender, is_stream) => {}
        () = respond(gateway, request, &mut to_client) => {}
    }
    // An error means that the client has gone.
    let _close_result = timeout(CLOSE_TIMEOUT, to_client.close()).await;
}

/// Forwards the client's messages to `request_sender` until the client disconnects. If `is_stream` is false,
/// all messages after the first are discarded.
async fn forward_requests(
    mut from_client: SplitStream<WebSocket>,
    request_sender: mpsc::Sender<Bytes>,
    is_stream: bool,
) {
    let mut request_sender = Some(request_sender);
    while let Some(Ok(message)) = from_client.next().await {
        let mut request_json = match message {
            Message::Text(text) => BytesMut::from(text.as_bytes()),
            Message::Binary(bytes) => BytesMut::from(bytes),
            Message::Ping(_) | Message::Pong(_) => continue,
            Message::Close(_) => return,
        };
        request_json.extend_from_slice(b"\n");
        if let Some(sender) = &request_sender {
            // Ignore a failed send. It means that the call has ended, so `respond` returns and the connection
            // is closed.
            let _send_result = sender.send(request_json.freeze()).await;
        }
        if !is_stream {
            request_sender = None;
        }
    }
}

/// Sends the response, each line as a message.
async fn respond(
    gateway: Arc<Gateway>,
    request: Request,
    to_client: &mut SplitSink<WebSocket, Message>,
) {
    let peer = request.extensions().get::<PeerInfo>().cloned().unwrap_or_default();
    let rpcs = gateway.rpcs();
    let mut body = v3::respond(gateway, request).await.into_body();
    let mut line = BytesMut::new();
    let mut reservations = Vec::new();
    while let Some(Ok(frame)) = body.frame().await {
        let Ok(data) = frame.into_data() else {
            continue;
        };
        if line.len() > UNRESERVED_BYTES_MAX {
            // Reserve twice the size, because the socket copies the line.
            match rpcs.reserve(&peer, Stage::Decoding, 2 * data.len() as u64).await {
                Ok(reservation) => reservations.push(reservation),
                Err(refusal) => {
                    line = BytesMut::from(Error::from(refusal).to_stream_line().trim_end());
                    break;
                }
            }
        }
        // A unary reply has no trailing newline, and is sent after the loop.
        let final_part = data.strip_suffix(b"\n");
        line.extend_from_slice(final_part.unwrap_or(&data));
        if final_part.is_some() {
            if !send(&*rpcs, &peer, to_client, std::mem::take(&mut line).freeze()).await {
                return;
            }
            reservations.clear();
        }
    }
    if !line.is_empty() {
        send(&*rpcs, &peer, to_client, line.freeze()).await;
    }
}

/// Sends a message. Returns false if the client has disconnected, or stalls on a large message while memory
/// is short.
async fn send(
    rpcs: &dyn Rpcs,
    peer: &PeerInfo,
    to_client: &mut SplitSink<WebSocket, Message>,
    line: Bytes,
) -> bool {
    let length = line.len();
    // JSON is always UTF-8.
    let Ok(text) = line.try_into() else {
        return false;
    };
    tokio::select! {
        biased;
        sent = to_client.send(Message::Text(text)) => sent.is_ok(),
        _ = rpcs.reclaimed(peer, length), if length > RECLAIMABLE_BYTES_MIN => false,
    }
}
