//! The JSON gateway: `/v3/*` to gRPC and back.
//!
//! Source: etcd's generated gateway, grpc-gateway v2.

pub(crate) mod hangup;
pub(crate) mod lines;
pub(crate) mod stream;
pub(crate) mod transcoder;
pub(crate) mod websocket;

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::request::Parts;
use http::{HeaderMap, Method, header};
use kvd_api::call::{PeerInfo, parse_timeout};
use kvd_api::error::WireError;
use prost_reflect::{MessageDescriptor, MethodDescriptor};
use tokio::time::Instant;

use self::lines::Transport;
use self::stream::JsonRequestReader;
use self::transcoder::{RECLAIMABLE_BYTES_MIN, Transcoder};
use crate::call::{self, Messages, Replies, Rpcs};
use crate::error::{Error, Result};
use crate::login::basic_credentials;
use crate::routes;

/// How far an encoded message may exceed `--max-request-bytes`, to allow for gRPC overhead. Source: etcd
/// `embed.grpcOverheadBytes`.
const GRPC_OVERHEAD_BYTES: usize = 512 * 1024;
/// A request's JSON may be this many times as large as the protobuf size limit. Base64 alone adds a third.
const JSON_SIZE_FACTOR: usize = 2;

/// The JSON gateway: the routes, and the RPCs that they lead to.
pub(crate) struct Gateway {
    rpcs: Arc<dyn Rpcs>,
    routes: HashMap<&'static str, Rpc>,
    max_message_bytes: usize,
}

/// What the gateway needs to know to call one RPC.
pub(crate) struct Rpc {
    /// `/pkg.Service/Method`.
    path: String,
    /// The request's type.
    input: MessageDescriptor,
    /// The reply's type.
    output: MessageDescriptor,
    has_request_stream: bool,
    has_reply_stream: bool,
}

impl Gateway {
    /// Creates a gateway to `rpcs`, for requests of at most `max_request_bytes`.
    pub(crate) fn new(rpcs: Arc<dyn Rpcs>, max_request_bytes: usize) -> Gateway {
        let routes = routes::rpcs().map(|(path, method)| (path, Rpc::new(&method)));
        Gateway {
            rpcs,
            routes: routes.collect(),
            max_message_bytes: max_request_bytes.saturating_add(GRPC_OVERHEAD_BYTES),
        }
    }

    /// Returns the size up to which a watch response is converted as a whole.
    fn joined_bytes_max(&self, transport: Transport) -> usize {
        match transport {
            // This covers any put with its previous value, and any response of a catch-up.
            Transport::Http1 => self.max_message_bytes.saturating_mul(2),
            Transport::Http2 => RECLAIMABLE_BYTES_MIN,
            Transport::WebSocket => usize::MAX,
        }
    }

    /// Maximum size of one JSON request.
    pub(crate) fn max_body_bytes(&self) -> usize {
        self.max_message_bytes.saturating_mul(JSON_SIZE_FACTOR)
    }

    /// Splits a request into its head and a reader for its JSON body, and creates a transcoder for its
    /// client.
    pub(crate) fn open(&self, request: Request) -> (Parts, Transcoder, JsonRequestReader) {
        let (head, body) = request.into_parts();
        let transcoder = Transcoder {
            rpcs: Arc::clone(&self.rpcs),
            peer: call::peer_of(&head),
            max_message_bytes: self.max_message_bytes,
        };
        let length = head
            .headers
            .get(header::CONTENT_LENGTH)
            .and_then(|length| length.to_str().ok()?.parse().ok());
        let requests =
            JsonRequestReader::new(body, transcoder.clone(), self.max_body_bytes(), length);
        (head, transcoder, requests)
    }

    /// Calls `rpc` for an HTTP request with this `head`.
    async fn call(&self, rpc: &Rpc, head: &Parts, messages: Messages) -> Result<Replies> {
        let deadline = deadline(&head.headers)?;
        call::call(&self.rpcs, &rpc.path, head, messages, deadline)
            .await
            .map_err(|error| add_login_hint(error, &head.headers))
    }

    /// Returns the RPC for `path`.
    fn find_rpc(&self, path: &str) -> Option<&Rpc> {
        // `/v3beta/` is an alias for `/v3/`, as in etcd.
        match path.strip_prefix("/v3beta/") {
            Some(rest) => self.routes.get(format!("/v3/{rest}").as_str()),
            None => self.routes.get(path),
        }
    }

    /// Returns true if the RPC for `path` takes a stream of requests.
    pub(crate) fn takes_stream(&self, path: &str) -> bool {
        self.find_rpc(path).is_some_and(|rpc| rpc.has_request_stream)
    }

    /// Returns the RPC for a request, if the request uses POST.
    fn rpc(&self, request: &Request) -> Result<&Rpc> {
        let rpc = self.find_rpc(request.uri().path()).ok_or(Error::NotFound)?;
        if request.method() != Method::POST {
            return Err(Error::MethodNotAllowed);
        }
        Ok(rpc)
    }

    /// Handles an RPC with one request and one reply.
    async fn unary(&self, rpc: &Rpc, request: Request) -> Result<Response> {
        let (parts, transcoder, body) = self.open(request);
        let message = transcoder.decode(&rpc.input, body.read_all().await?).await?;
        let mut replies = self.call(rpc, &parts, call::single_message(message)).await?;
        let Some(message) = replies.next().await? else {
            return Err(Error::BadReply("the gRPC call ended without a reply".into()));
        };
        let text = transcoder.encode(&rpc.output, message, ["", ""]).await?;
        let mut response = match Transport::of(&parts) {
            Transport::WebSocket => Response::new(text.into()),
            Transport::Http1 | Transport::Http2 => transcoder.respond(text),
        };
        stream::set_headers(&mut response);
        Ok(response)
    }

    /// Handles an RPC with one request and a stream of replies.
    async fn server_stream(&self, rpc: &Rpc, request: Request) -> Result<Response> {
        let (parts, transcoder, body) = self.open(request);
        let message = transcoder.decode(&rpc.input, body.read_all().await?).await?;
        let replies = self.call(rpc, &parts, call::single_message(message)).await;
        Ok(stream::respond(transcoder, Transport::of(&parts), rpc.output.clone(), replies).await)
    }

    /// Handles an RPC with a stream of requests and a stream of replies.
    async fn bidi_stream(&self, rpc: &Rpc, request: Request) -> Result<Response> {
        let (mut parts, transcoder, mut requests) = self.open(request);
        let transport = Transport::of(&parts);
        parts.extensions.get_or_insert_default::<PeerInfo>().joined_bytes_max =
            self.joined_bytes_max(transport);
        // Decode the first request before the call starts, so that an invalid one gets an ordinary error
        // response.
        let first_request = requests.message(&rpc.input).await?;
        let messages = stream::messages(rpc.input.clone(), first_request, requests);
        let replies = self.call(rpc, &parts, messages).await;
        Ok(stream::respond(transcoder, transport, rpc.output.clone(), replies).await)
    }
}

impl Rpc {
    fn new(method: &MethodDescriptor) -> Rpc {
        Rpc {
            path: format!("/{}/{}", method.parent_service().full_name(), method.name()),
            input: method.input(),
            output: method.output(),
            has_request_stream: method.is_client_streaming(),
            has_reply_stream: method.is_server_streaming(),
        }
    }
}

/// Handles an HTTP request by calling the RPC that its path maps to.
pub(crate) async fn respond(gateway: Arc<Gateway>, request: Request) -> Response {
    let path = request.uri().path().to_string();
    let outcome = match gateway.rpc(&request) {
        Ok(rpc) if rpc.has_request_stream => gateway.bidi_stream(rpc, request).await,
        Ok(rpc) if rpc.has_reply_stream => gateway.server_stream(rpc, request).await,
        Ok(rpc) => gateway.unary(rpc, request).await,
        Err(error) => Err(error),
    };
    outcome.unwrap_or_else(|error| {
        tracing::debug!(path, %error, "a gRPC call through the gateway failed");
        error.into_response()
    })
}

/// Appends login instructions if the client sent a password where `/v3` expects a token. Other errors keep
/// etcd's text.
fn add_login_hint(mut error: Error, headers: &HeaderMap) -> Error {
    if let Error::Rpc { message, .. } = &mut error
        && message == WireError::InvalidAuthToken.message()
        && basic_credentials(headers).is_some()
        && !headers.contains_key("grpc-metadata-token")
    {
        message.push_str(
            ": /v3 does not accept a password (curl -u). Post the name and password to \
             /v3/auth/authenticate and send its token in the Authorization header, or use /v1/kv",
        );
    }
    error
}

/// Returns the deadline that the `Grpc-Timeout` header specifies, or `None` if there is no deadline.
///
/// Fails with [`Error::BadTimeout`].
fn deadline(headers: &HeaderMap) -> Result<Option<Instant>> {
    let Some(value) = headers.get("grpc-timeout") else {
        return Ok(None);
    };
    let value = value.as_bytes();
    let timeout = parse_timeout(value)
        .ok_or_else(|| Error::BadTimeout(String::from_utf8_lossy(value).into_owned()))?;
    // A timeout that overflows the clock means no deadline.
    Ok(Instant::now().checked_add(timeout))
}
