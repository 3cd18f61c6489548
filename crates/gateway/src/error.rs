//! The HTTP status of every response, and the bodies of errors.
//!
//! There are two formats, as in etcd. The JSON gateway answers `{"code":N,"message":"..."}` with
//! the HTTP status of the gRPC code. All other endpoints return one line of text. The errors of the
//! v2 API are in `v2/error`.

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use tonic::{Code, Status};

/// Result with this crate's [`Error`].
pub(crate) type Result<T, E = Error> = std::result::Result<T, E>;

/// An error of a call through the JSON gateway.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub(crate) enum Error {
    /// The RPC returned an error.
    #[error("{message}")]
    Rpc {
        /// The gRPC status code.
        code: Code,
        /// The gRPC status message.
        message: String,
    },
    /// The body is not valid JSON for the RPC's request. The text has the position and the reason.
    #[error("{0}")]
    BadJson(String),
    /// The body could not be read.
    #[error("reading the request body: {0}")]
    Body(String),
    /// The request's protobuf form is larger than the member accepts.
    #[error("grpc: received message larger than max ({size} vs. {max})")]
    MessageTooLarge {
        /// Encoded size in bytes.
        size: usize,
        /// The limit in bytes.
        max: usize,
    },
    /// The JSON is larger than any valid request can be.
    #[error("request body is larger than max ({max} bytes)")]
    BodyTooLarge {
        /// The limit in bytes.
        max: usize,
    },
    /// The `Grpc-Timeout` header is not a duration.
    #[error("invalid grpc-timeout: {0}")]
    BadTimeout(String),
    /// The member's reply does not match its descriptor.
    #[error("{0}")]
    BadReply(String),
    /// No RPC has this path.
    #[error("Not Found")]
    NotFound,
    /// The path belongs to an RPC, but the method is not POST.
    #[error("Method Not Allowed")]
    MethodNotAllowed,
}

impl From<Status> for Error {
    fn from(status: Status) -> Error {
        Error::Rpc { code: status.code(), message: status.message().to_owned() }
    }
}

/// Returns the error for a wrong argument of a request.
pub(crate) fn invalid_argument(message: String) -> Error {
    Error::Rpc { code: Code::InvalidArgument, message }
}

impl Error {
    /// The gRPC code in the body.
    pub(crate) fn code(&self) -> Code {
        match self {
            Error::Rpc { code, .. } => *code,
            Error::BadJson(_) | Error::Body(_) | Error::BadTimeout(_) => Code::InvalidArgument,
            Error::MessageTooLarge { .. } | Error::BodyTooLarge { .. } => Code::ResourceExhausted,
            Error::BadReply(_) => Code::Internal,
            Error::NotFound => Code::NotFound,
            Error::MethodNotAllowed => Code::Unimplemented,
        }
    }

    /// The body: `{"code":N,"message":"..."}`.
    pub(crate) fn to_json(&self) -> String {
        let message = serde_json::Value::String(self.to_string());
        format!("{{\"code\":{},\"message\":{message}}}", self.code() as i32)
    }

    /// Formats the error as a line of a streaming response: `{"error":{...}}`.
    pub(crate) fn to_stream_line(&self) -> String {
        format!("{{\"error\":{}}}\n", self.to_json())
    }

    /// The response if a stream fails before its first message.
    pub(crate) fn into_stream_response(self) -> Response {
        let mut response = with_body(http_status(self.code()), JSON, self.to_stream_line());
        response.extensions_mut().insert(self.code());
        response
    }
}

/// The content type of every JSON response.
pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// The content type of every response in text.
pub(crate) const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");
/// The value of `X-Content-Type-Options`.
pub(crate) const NOSNIFF: HeaderValue = HeaderValue::from_static("nosniff");

impl IntoResponse for Error {
    fn into_response(self) -> Response {
        let mut response = with_body(http_status(self.code()), JSON, self.to_json());
        // Attach the gRPC code for the audit log.
        response.extensions_mut().insert(self.code());
        if self.code() == Code::Unauthenticated {
            // Skip the header if the message is not a valid header value. The body contains it anyway.
            if let Ok(value) = HeaderValue::from_str(&self.to_string()) {
                response.headers_mut().insert(header::WWW_AUTHENTICATE, value);
            }
        }
        response
    }
}

/// Returns the HTTP status for a gRPC code. Source: grpc-gateway v2, `runtime/errors.go`.
pub fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        // Status 499 is not registered. It means that the client has closed the request.
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::REQUEST_TIMEOUT),
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
    }
}

pub(crate) fn with_body(
    status: StatusCode,
    content_type: HeaderValue,
    body: impl Into<Body>,
) -> Response {
    let mut response = Response::new(body.into());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
}

/// A response with status 200.
pub(crate) fn ok(content_type: HeaderValue, body: impl Into<Body>) -> Response {
    with_body(StatusCode::OK, content_type, body)
}

/// A successful response with one line of JSON, which no cache may store.
pub(crate) fn uncached_json(body: &serde_json::Value) -> Response {
    uncached(JSON, format!("{body}\n"))
}

/// A successful response that no cache may store.
pub(crate) fn uncached(content_type: HeaderValue, body: String) -> Response {
    let mut response = ok(content_type, body);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// An error status with one line of text, in the format of Go's `http.Error`.
pub(crate) fn text_response(status: StatusCode, line: &str) -> Response {
    let mut response = with_body(status, TEXT, format!("{line}\n"));
    response.headers_mut().insert(header::X_CONTENT_TYPE_OPTIONS, NOSNIFF);
    response
}

/// The response for an unknown path.
pub(crate) fn page_not_found() -> Response {
    text_response(StatusCode::NOT_FOUND, "404 page not found")
}

/// Redirects the client to `location`, preserving the method and body.
pub(crate) fn temporary_redirect(location: HeaderValue) -> Response {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::TEMPORARY_REDIRECT;
    response.headers_mut().insert(header::LOCATION, location);
    response
}

/// The 405 response of an endpoint that supports only GET.
pub(crate) fn method_not_get() -> Response {
    let mut response = text_response(StatusCode::METHOD_NOT_ALLOWED, "Method Not Allowed");
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("GET"));
    response
}

/// The 405 response of a route under `/v1` that supports only POST. `/v3` answers 501, as in etcd.
pub(crate) fn method_not_post() -> Response {
    let mut response = Error::MethodNotAllowed.into_response();
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(header::ALLOW, HeaderValue::from_static("POST"));
    response
}

/// The response of an unhealthy member, with the reason.
pub(crate) fn unhealthy(reason: &str) -> Response {
    text_response(StatusCode::SERVICE_UNAVAILABLE, reason)
}

/// The response for a host name that is not allowed.
pub(crate) fn misdirected(explanation: &str) -> Response {
    text_response(StatusCode::MISDIRECTED_REQUEST, explanation)
}

/// The response for a request that is meant for another cluster.
pub(crate) fn cluster_id_mismatch() -> Response {
    text_response(StatusCode::PRECONDITION_FAILED, "cluster ID mismatch")
}

/// The response for a member that was removed from the cluster.
pub(crate) fn removed() -> Response {
    text_response(StatusCode::GONE, "the member has been permanently removed from the cluster")
}

pub(crate) fn internal_server_error(reason: &str) -> Response {
    text_response(StatusCode::INTERNAL_SERVER_ERROR, reason)
}

/// The response for an invalid request, with the reason.
pub(crate) fn bad_request(reason: &str) -> Response {
    text_response(StatusCode::BAD_REQUEST, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_have_the_statuses_of_grpc_gateway() {
        let want =
            [200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401];
        for (code, status) in want.iter().enumerate() {
            let code = Code::from_i32(i32::try_from(code).expect("small"));
            assert_eq!(http_status(code).as_u16(), *status, "{code:?}");
        }
    }

    #[test]
    fn bodies_are_json_for_any_text() {
        let error = Error::Rpc { code: Code::Unknown, message: "a \"b\"\n\u{e9}".into() };
        assert_eq!(error.to_json(), "{\"code\":2,\"message\":\"a \\\"b\\\"\\n\u{e9}\"}");
        let line = Error::NotFound.to_stream_line();
        assert_eq!(line, "{\"error\":{\"code\":5,\"message\":\"Not Found\"}}\n");
    }
}
