//! Sends one HTTP request to one endpoint.

use std::time::Duration;

use bytes::Bytes;
use http::{Method, StatusCode, Uri, header};
use kvd_client::{Endpoint, TlsOptions, connect_http1, http1};
use tokio::time::timeout;

/// The reason why a request to one endpoint failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RequestError {
    /// The message, as Go would word it.
    pub(super) text: String,
    /// True if the endpoint cannot be reached.
    pub(super) is_connection: bool,
    /// True if the request may have reached the server.
    pub(super) may_be_sent: bool,
}

impl RequestError {
    pub(super) fn other(text: impl Into<String>) -> RequestError {
        RequestError { text: text.into(), is_connection: false, may_be_sent: false }
    }

    fn connection_failed(text: impl Into<String>) -> RequestError {
        RequestError { text: text.into(), is_connection: true, may_be_sent: false }
    }

    pub(super) fn after_sending(self) -> RequestError {
        RequestError { may_be_sent: true, ..self }
    }
}

#[derive(Debug)]
pub(super) struct HttpResponse {
    pub(super) status: StatusCode,
    /// The value of `X-Etcd-Index`.
    pub(super) index: u64,
    pub(super) body: Bytes,
}

/// An HTTP request without a host, so that it can be sent to each endpoint in turn.
#[derive(Clone, Debug)]
pub(super) struct HttpRequest {
    pub(super) method: Method,
    /// Path and query, encoded.
    pub(super) target: String,
    /// The content type and the body.
    pub(super) body: Option<(&'static str, String)>,
    /// True for a watch, whose response arrives only when a key changes and so has no time limit.
    pub(super) is_long_poll: bool,
}

impl HttpRequest {
    pub(super) fn new(method: Method, target: impl Into<String>) -> HttpRequest {
        HttpRequest { method, target: target.into(), body: None, is_long_poll: false }
    }
}

/// The TLS settings and the login, which apply to all endpoints.
#[derive(Clone, Debug, Default)]
pub(super) struct Credentials {
    /// The TLS settings for `https://` endpoints.
    pub(super) tls: TlsOptions,
    /// The value of `Authorization`.
    pub(super) authorization: Option<String>,
}

/// Sends a request to an endpoint, `http://host:port`, and reads the response.
///
/// `header_timeout` is the time limit for the response headers.
pub(super) async fn send(
    endpoint: &str,
    request: &HttpRequest,
    credentials: &Credentials,
    header_timeout: Option<Duration>,
) -> Result<HttpResponse, RequestError> {
    let headers = connect_and_send(endpoint, request, credentials);
    let response = match header_timeout {
        Some(header_timeout) if !request.is_long_poll => {
            match timeout(header_timeout, headers).await {
                Ok(response) => response?,
                Err(_) => {
                    return Err(RequestError::other(format!(
                        "client: endpoint {endpoint} exceeded header timeout"
                    ))
                    .after_sending());
                }
            }
        }
        _ => headers.await?,
    };
    let status = response.status();
    let index =
        response.headers().get("x-etcd-index").and_then(|value| value.to_str().ok()?.parse().ok());
    let body = response
        .into_body()
        .read(usize::MAX)
        .await
        .map_err(|error| RequestError::connection_failed(error.to_string()).after_sending())?;
    Ok(HttpResponse { status, index: index.unwrap_or(0), body })
}

async fn connect_and_send(
    endpoint: &str,
    request: &HttpRequest,
    credentials: &Credentials,
) -> Result<http::Response<http1::Body>, RequestError> {
    let uri: Uri = endpoint
        .parse()
        .map_err(|error| RequestError::other(format!("parse {endpoint:?}: {error}")))?;
    let port = match uri.scheme_str() {
        Some("http") => uri.port_u16().unwrap_or(80),
        Some("https") => uri.port_u16().unwrap_or(443),
        other => {
            return Err(RequestError::other(format!(
                "unsupported protocol scheme {:?}",
                other.unwrap_or_default()
            )));
        }
    };
    let address = format!("{}:{port}", uri.host().unwrap_or_default());
    let server =
        Endpoint::parse(endpoint).map_err(|error| RequestError::other(error.to_string()))?;
    let stream = connect_http1(&server, &credentials.tls).await.map_err(|error| {
        RequestError::connection_failed(if is_unknown_host(&error) {
            format!("dial tcp: lookup {}: no such host", uri.host().unwrap_or_default())
        } else {
            format!("dial tcp {address}: connect: {}", go_error_text(&error))
        })
    })?;
    let mut wire_request = http::Request::builder()
        .method(request.method.clone())
        .uri(&request.target)
        .header(header::HOST, uri.authority().map_or("", |at| at.as_str()))
        .header(header::USER_AGENT, "kvctl");
    if let Some(authorization) = &credentials.authorization {
        wire_request = wire_request.header(header::AUTHORIZATION, authorization);
    }
    let mut body = Bytes::new();
    if let Some((kind, content)) = &request.body {
        wire_request = wire_request.header(header::CONTENT_TYPE, *kind);
        body = Bytes::from(content.clone());
    }
    let wire_request =
        wire_request.body(body).map_err(|error| RequestError::other(error.to_string()))?;
    http1::send(stream, wire_request)
        .await
        .map_err(|error| RequestError::connection_failed(error.to_string()).after_sending())
}

/// Reports whether the host name is unknown. The system resolver indicates that only in its message.
fn is_unknown_host(error: &std::io::Error) -> bool {
    error.to_string().starts_with("failed to lookup address information")
}

/// Returns Go's message for an operating system error.
fn go_error_text(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        std::io::ErrorKind::TimedOut => "connection timed out".to_owned(),
        _ => error.to_string(),
    }
}

/// Percent-encodes a key for use in a URL's path.
pub(super) fn encode_key_path(key: &str) -> String {
    percent_encode(key, b"/$&+,:;=@-_.~", false)
}

/// Encodes pairs as a query or form, sorted by name as in Go.
pub(super) fn encode_form(mut pairs: Vec<(&str, String)>) -> String {
    pairs.sort_by_key(|(name, _)| *name);
    let pairs = pairs.iter().map(|(name, value)| {
        let value = percent_encode(value, b"-_.~", true);
        format!("{name}={value}")
    });
    pairs.collect::<Vec<_>>().join("&")
}

fn percent_encode(text: &str, unescaped_bytes: &[u8], space_as_plus: bool) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b' ' if space_as_plus => encoded.push('+'),
            byte if byte.is_ascii_alphanumeric() || unescaped_bytes.contains(&byte) => {
                encoded.push(char::from(byte));
            }
            byte => encoded.push_str(&format!("%{byte:02X}")),
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_lookup_is_recognised() {
        use std::net::ToSocketAddrs;

        // The resolver rejects an empty label without asking a server.
        assert!(is_unknown_host(&("a..b", 0).to_socket_addrs().expect_err("an invalid name")));
        assert!(!is_unknown_host(&std::io::ErrorKind::ConnectionRefused.into()));
    }

    #[test]
    fn queries_and_paths_are_encoded_as_in_go() {
        let pairs = vec![("value", "a b&c".to_owned()), ("ttl", "5".to_owned())];
        assert_eq!(encode_form(pairs), "ttl=5&value=a+b%26c");
        assert_eq!(encode_key_path("/a b/ü?#"), "/a%20b/%C3%BC%3F%23");
    }
}
