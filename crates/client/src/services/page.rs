//! HTTP pages of a member, fetched on the connection that gRPC uses or on one of their own.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use tokio::time::{Instant, timeout, timeout_at};
use tonic::body::Body;
use tonic::codegen::http::{Method, Request, Response, StatusCode};
use tower::{Service, ServiceExt};

use crate::channel::Turn;
use crate::client::Client;
use crate::dial::Route;
use crate::duplex::HTTP1;
use crate::error::{Error, Result, root_cause};
use crate::http1;
use crate::login::Token;

/// Limit of a response in bytes.
const BYTES_MAX: usize = 16 << 20;
/// Limit of a response to a plain HTTP request.
const FETCHED_BYTES_MAX: usize = 64 << 20;

impl Client {
    /// Fetches `path`, such as `/v1/autopilot`, from the member behind `endpoint`. Returns the
    /// status and the body. The request is sent over HTTP/2 and without a token.
    ///
    /// Fails with [`Error::NoConnection`], [`Error::ConnectionLost`], [`Error::DeadlineExceeded`].
    pub async fn page(&self, endpoint: &str, path: &str) -> Result<(StatusCode, Vec<u8>)> {
        let member = self.only(endpoint)?;
        let response = member.send_empty(Method::GET, path, None, Turn::default()).await?;
        Ok((response.status(), response.into_body()))
    }

    /// Fetches `path`, such as `/v1/folders`, from any endpoint as this client's user. Returns the status
    /// and the body.
    ///
    /// Fails like [`Client::page`], or if the login fails.
    pub async fn user_page(&self, path: &str) -> Result<(StatusCode, Vec<u8>)> {
        self.send_empty_as_user(Method::GET, path).await
    }

    /// Sends an empty POST to `path`, such as `/v1/follow/take-over`, as [`Client::user_page`] sends a GET.
    pub async fn user_post(&self, path: &str) -> Result<(StatusCode, Vec<u8>)> {
        self.send_empty_as_user(Method::POST, path).await
    }

    /// Returns the ID of the cluster behind `endpoint`. This needs no login, unless the server is etcd or
    /// has its v2 API turned off.
    pub async fn cluster_id(&self, endpoint: &str) -> Result<u64> {
        let client = self.only(endpoint)?;
        let refusal = match client.any_status().await {
            Ok(status) => return Ok(status.header.unwrap_or_default().cluster_id),
            Err(error) if error.is_permission_denied() => error,
            Err(error) => return Err(error),
        };
        let response =
            client.send_empty(Method::GET, "/v2/auth/enable", None, Turn::default()).await?;
        let header = response.headers().get("x-etcd-cluster-id");
        header.and_then(|id| u64::from_str_radix(id.to_str().ok()?, 16).ok()).ok_or(refusal)
    }

    async fn send_empty_as_user(
        &self,
        method: Method,
        path: &str,
    ) -> Result<(StatusCode, Vec<u8>)> {
        let turn = self.next_turn();
        let token = self.who(turn).await?;
        let response = self.send_empty(method, path, token.as_ref(), turn).await?;
        Ok((response.status(), response.into_body()))
    }

    /// Sends an empty request for `path` to any endpoint, with this token.
    async fn send_empty(
        &self,
        method: Method,
        path: &str,
        token: Option<&Token>,
        mut turn: Turn,
    ) -> Result<Response<Vec<u8>>> {
        let deadline = Instant::now() + self.request_timeout();
        let connection = self.balancer().connect(&mut turn, deadline).await?;
        let mut request = Request::builder().method(method).uri(path);
        if let Some(token) = token {
            request = request.header("authorization", token.as_encoded_bytes());
        }
        let request = request
            .body(Body::empty())
            .map_err(|error| connection.explain_loss(error.to_string()))?;
        let asking = async {
            let mut channel = connection.unchecked_channel();
            let ready = channel
                .ready()
                .await
                .map_err(|error| connection.explain_loss(root_cause(&error)))?;
            let response = ready
                .call(request)
                .await
                .map_err(|error| connection.explain_loss(root_cause(&error)))?;
            let (mut head, body) = response.into_parts();
            // A port for gRPC alone takes every request for a call, and refuses it with status 200.
            if head.headers.contains_key("grpc-status") {
                head.status = StatusCode::NOT_FOUND;
                return Ok(Response::from_parts(head, Vec::new()));
            }
            let body = Limited::new(body, BYTES_MAX)
                .collect()
                .await
                .map_err(|error| connection.explain_loss(error.to_string()))?;
            Ok(Response::from_parts(head, body.to_bytes().to_vec()))
        };
        match timeout_at(deadline, asking).await {
            Ok(response) => response,
            Err(_) => Err(Error::DeadlineExceeded),
        }
    }

    /// Fetches a page from the first endpoint over HTTP/1 and without a token. Without TLS, etcd serves its
    /// pages only in this way.
    ///
    /// Fails with [`Error::DeadlineExceeded`], or with [`Error::ConnectionLost`], which includes every status
    /// other than 200.
    pub async fn fetch(&self, path: &str) -> Result<String> {
        let balancer = self.balancer();
        let route = balancer.first();
        let asking = ask(route, path, self.dial_timeout());
        timeout(self.request_timeout(), asking).await.map_err(|_| Error::DeadlineExceeded)?.map_err(
            |err| Error::ConnectionLost {
                endpoint: route.endpoint.as_str().to_owned(),
                reason: err.to_string(),
            },
        )
    }
}

async fn ask(route: &Route, path: &str, dial_timeout: Duration) -> io::Result<String> {
    let stream = timeout(dial_timeout, route.open(HTTP1, Some(dial_timeout)))
        .await
        .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
    let request = Request::get(path)
        .header("host", route.endpoint.authority().to_string())
        .body(Bytes::new())
        .map_err(io::Error::other)?;
    let (head, body) = http1::send(stream, request).await?.into_parts();
    if head.status != StatusCode::OK {
        return Err(io::Error::other(format!("{path}: {}", head.status)));
    }
    String::from_utf8(body.read(FETCHED_BYTES_MAX).await?.into()).map_err(io::Error::other)
}
