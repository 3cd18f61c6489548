//! Sends one HTTP request to another member, or to a service that members depend on, and reads the
//! whole response.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT, CONTENT_TYPE, HOST};
use http::{HeaderMap, HeaderName, Method, StatusCode};
use kvd_client::http1;
use kvd_raft::Dialing;
use tokio::time::timeout;

/// The size limit of a response body. The largest expected response is the member list.
const BODY_BYTES_MAX: usize = 16 << 20;

/// A GET, or a POST of JSON.
#[derive(Clone, Debug)]
pub struct Request<'a> {
    host: &'a str,
    path: &'a str,
    headers: Vec<(HeaderName, String)>,
    json: Option<String>,
}

/// A response of any status.
#[derive(Clone, Debug)]
pub struct HttpResponse {
    /// The HTTP status.
    pub status: StatusCode,
    /// The response headers.
    pub headers: HeaderMap,
    /// The complete body, at most 16 MiB.
    pub body: Bytes,
}

impl<'a> Request<'a> {
    /// Creates a GET of `path`. `url` is the server's URL, or its `HOST:PORT`.
    pub fn get(url: &'a str, path: &'a str) -> Request<'a> {
        Request {
            host: url.split_once("://").map_or(url, |(_, host)| host),
            path,
            headers: Vec::new(),
            json: None,
        }
    }

    /// Creates a POST of the text `json` to `path`; see [`Request::get`].
    pub fn post(url: &'a str, path: &'a str, json: String) -> Request<'a> {
        Request { json: Some(json), ..Request::get(url, path) }
    }

    /// Adds a header besides `Host`, `Accept` and `Content-Type`, which are always sent.
    pub fn header(mut self, name: HeaderName, value: String) -> Request<'a> {
        self.headers.push((name, value));
        self
    }

    /// Waits for `dialing` to connect, sends the request, and reads the response.
    ///
    /// Fails on a connection error, or if the response is not complete within `limit`.
    pub async fn send(self, dialing: Dialing, limit: Duration) -> Result<HttpResponse, String> {
        match timeout(limit, self.exchange(dialing)).await {
            Ok(response) => response.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no response within {limit:?}")),
        }
    }

    /// Like [`Request::send`], but without a timeout.
    pub(crate) async fn exchange(self, dialing: Dialing) -> io::Result<HttpResponse> {
        let request = self.build().map_err(io::Error::other)?;
        let (head, body) = http1::send(dialing.await?, request).await?.into_parts();
        Ok(HttpResponse {
            status: head.status,
            headers: head.headers,
            body: body.read(BODY_BYTES_MAX).await?,
        })
    }

    fn build(self) -> http::Result<http::Request<Bytes>> {
        let method = match self.json {
            Some(_) => Method::POST,
            None => Method::GET,
        };
        let mut request = http::Request::builder()
            .method(method)
            .uri(self.path)
            .header(HOST, self.host)
            .header(ACCEPT, "application/json")
            .header(CONTENT_TYPE, "application/json");
        for (name, value) in self.headers {
            request = request.header(name, value);
        }
        request.body(Bytes::from(self.json.unwrap_or_default()))
    }
}
