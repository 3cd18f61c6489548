//! The JSON gateway over websocket: `ws://HOST/v3/watch` and every other path of the gateway.
//!
//! Each message from the client is a JSON request. Each message back is a line of the response. An
//! RPC with a single request gets only the first message. The call ends when the client leaves.
//!
//! Differs from etcd: an `Authorization` header is passed on, a cookie named `token` is not.
//!
//! Source: github.com/tmc/grpc-websocket-proxy, which etcd puts before its gateway.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::{FromRequestParts, Request};
use axum::response::{IntoResponse, Response};
use bytes::{Buf, Bytes};
use futures_util::{FutureExt, SinkExt, StreamExt, stream};
use http::request::Parts;
use http::{HeaderValue, Method, StatusCode, header};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::FrameHeader;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Message, Result};

use crate::v3::lines::Transport;
use crate::v3::{self, Gateway};

type WebSocket = WebSocketStream<TokioIo<Upgraded>>;

/// The subprotocol with which a web page sends a token, because it cannot set headers: `Bearer,
/// TOKEN`.
const BEARER: &str = "Bearer";
/// Size of the read buffer that every connection keeps. It grows for a larger request.
const READ_BUFFER_BYTES: usize = 4096;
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
    // axum validates the request, but its socket hides the stream that `send` needs.
    let on_upgrade = parts.extensions.get::<OnUpgrade>().cloned();
    let upgrade = match WebSocketUpgrade::from_request_parts(&mut parts, &()).await {
        Ok(upgrade) => upgrade.protocols([BEARER]),
        Err(refusal) => return refusal.into_response(),
    };
    let (Some(on_upgrade), Some(key)) = (on_upgrade, parts.headers.get(header::SEC_WEBSOCKET_KEY))
    else {
        return StatusCode::BAD_REQUEST.into_response();
    };
    let response = (
        StatusCode::SWITCHING_PROTOCOLS,
        [(header::UPGRADE, "websocket"), (header::CONNECTION, "Upgrade")],
        [(header::SEC_WEBSOCKET_ACCEPT, derive_accept_key(key.as_bytes()))],
        upgrade.selected_protocol().map(|name| [(header::SEC_WEBSOCKET_PROTOCOL, name.clone())]),
        (),
    );
    tokio::spawn(async move {
        if let Ok(stream) = on_upgrade.await {
            run_connection(gateway, to_post_request(parts), stream).await;
        }
    });
    response.into_response()
}

/// Turns the upgrade request into the equivalent POST, moving a token from the subprotocol to
/// `Authorization`.
fn to_post_request(mut parts: Parts) -> Parts {
    parts.method = Method::POST;
    parts.extensions.insert(Transport::WebSocket);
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

async fn run_connection(gateway: Arc<Gateway>, parts: Parts, stream: Upgraded) {
    let limit = Some(gateway.max_body_bytes());
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .max_message_size(limit)
        .max_frame_size(limit);
    let mut socket =
        WebSocket::from_raw_socket(TokioIo::new(stream), Role::Server, Some(config)).await;
    match run_call(gateway, parts, &mut socket).await {
        // An error means that the client has gone.
        Ok(()) => drop(timeout(CLOSE_TIMEOUT, SinkExt::close(&mut socket)).await),
        // A close frame could land in the middle of a message.
        Err(error) => tracing::debug!(%error, "cannot write to a WebSocket"),
    }
}

/// Passes messages in both directions until the call ends or the client leaves. Fails if a write fails.
async fn run_call(gateway: Arc<Gateway>, parts: Parts, socket: &mut WebSocket) -> Result<()> {
    let (request_sender, mut receiver) = mpsc::channel(1);
    let requests_max = if gateway.takes_stream(parts.uri.path()) { usize::MAX } else { 1 };
    let requests = stream::poll_fn(move |context| receiver.poll_recv(context)).take(requests_max);
    let request = Request::from_parts(parts, Body::from_stream(requests.map(Ok::<_, Infallible>)));
    let response = v3::respond(gateway, request);
    let mut lines = pin!(response.map(|it| it.into_body().into_data_stream()).flatten_stream());
    loop {
        tokio::select! {
            is_open = forward_request(socket, &request_sender) => if !is_open {
                return Ok(());
            },
            line = lines.next() => match line {
                Some(Ok(line)) => send(socket, line.strip_suffix(b"\n").unwrap_or(&line)).await?,
                _ => return Ok(()),
            },
        }
    }
}

/// Passes the client's next message to the call, or discards it if the call takes no more. Returns false if
/// the client has left. Cancelling this loses no message.
async fn forward_request(socket: &mut WebSocket, request_sender: &mpsc::Sender<Bytes>) -> bool {
    let permit = request_sender.reserve().await;
    match socket.next().await {
        None | Some(Err(_) | Ok(Message::Close(_))) => return false,
        Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
        Some(Ok(message)) => {
            if let Ok(permit) = permit {
                permit.send([&message.into_data()[..], b"\n"].concat().into());
            }
        }
    }
    true
}

/// Sends `text` as one frame, because some clients do not join fragments. It bypasses the library, which
/// would copy the text into a buffer that never shrinks.
async fn send(socket: &mut WebSocket, text: &[u8]) -> Result<()> {
    // The library may have written only a part of a pong.
    socket.flush().await?;
    let mut header = Vec::new();
    FrameHeader { opcode: OpCode::Data(Data::Text), ..FrameHeader::default() }
        .format(text.len() as u64, &mut header)?;
    let stream = socket.get_mut();
    stream.write_all_buf(&mut Buf::chain(&header[..], text)).await?;
    Ok(stream.flush().await?)
}
