//! Error responses for `/v1/kv`. Each has an HTTP status, and a message that ends with advice on what to do.

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, StatusCode, header};
use kvd_api::error::{ErrorKind, WireError};
use serde_json::json;
use tonic::Code;

use crate::error::{Error, JSON, http_status};

pub(super) type Result<T> = std::result::Result<T, Problem>;

/// The methods of `/v1/kv`.
pub(super) const METHODS: &str = "GET, HEAD, PUT, DELETE";
const BASIC_AUTH_CHALLENGE: &str = "Basic realm=\"kvd\", charset=\"UTF-8\"";
const TOO_LARGE: (StatusCode, &str) =
    (StatusCode::PAYLOAD_TOO_LARGE, "send a smaller value, or raise --max-request-bytes");

/// An error response: the HTTP status and a message.
#[derive(Debug)]
pub(super) struct Problem {
    pub(super) status: StatusCode,
    kind: ErrorKind,
    message: String,
}

impl Problem {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Problem {
        Problem { status, kind: ErrorKind::Other, message: message.into() }
    }

    pub(super) fn with_message(self, message: String) -> Problem {
        Problem { message, ..self }
    }

    pub(super) fn invalid(message: impl Into<String>) -> Problem {
        Problem::new(StatusCode::BAD_REQUEST, message)
    }

    pub(super) fn not_ready() -> Problem {
        Problem::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "this member is not ready: check that a majority of members is running, or see /readyz",
        )
    }

    pub(super) fn no_such_key() -> Problem {
        Problem::new(
            StatusCode::NOT_FOUND,
            "the key does not exist: check its leading slash, or add ?prefix for the keys that begin with it",
        )
    }

    /// The error for a key that does not satisfy `If-Match` or `If-None-Match`.
    pub(super) fn precondition_failed() -> Problem {
        Problem::new(
            StatusCode::PRECONDITION_FAILED,
            "the key does not satisfy If-Match or If-None-Match: read it again to get its ETag",
        )
    }

    pub(super) fn is(&self, error: WireError) -> bool {
        self.kind == ErrorKind::Wire(error)
    }

    /// Returns true if the token is missing or outdated.
    pub(super) fn is_token_error(&self) -> bool {
        use WireError::{InvalidAuthToken, RevisionOfAuthStoreIsOld, UserNameIsEmpty};
        matches!(
            self.kind,
            ErrorKind::Wire(InvalidAuthToken | RevisionOfAuthStoreIsOld | UserNameIsEmpty)
        )
    }

    /// Returns true if the request was rejected, and so has certainly not changed the store.
    pub(super) fn is_refusal(&self) -> bool {
        self.status.is_client_error() || self.status == StatusCode::INSUFFICIENT_STORAGE
    }

    /// Adds a warning if this is the error of a write whose outcome is unknown.
    pub(super) fn for_write(mut self) -> Problem {
        if self.status == StatusCode::SERVICE_UNAVAILABLE {
            self.message.push_str("; a write may have been applied");
        }
        self
    }

    /// Returns the body as one line.
    pub(super) fn to_json(&self) -> String {
        format!("{}\n", json!({ "status": self.status.as_u16(), "error": self.message }))
    }
}

/// Returns the error for a parameter or header whose value is invalid.
pub(super) fn bad_value(name: &str, value: &[u8], expected: &str) -> Problem {
    let value = String::from_utf8_lossy(value);
    Problem::invalid(format!("invalid {name} {value:?}: expected {expected}"))
}

fn status_and_remedy(error: &Error, kind: ErrorKind) -> (StatusCode, &'static str) {
    use ErrorKind::{QuotaFull, Wire, WriteExceedsQuota};
    use WireError::*;
    match (kind, error.code()) {
        (Wire(UserNameIsEmpty), _) => (
            StatusCode::UNAUTHORIZED,
            "log in with a password (curl -u), a bearer token or a client certificate",
        ),
        (Wire(AuthFailed), _) => (StatusCode::UNAUTHORIZED, "check the user name and password"),
        (Wire(InvalidAuthToken | RevisionOfAuthStoreIsOld), _) => (
            StatusCode::UNAUTHORIZED,
            "get a new token from /v3/auth/authenticate, or send the password (curl -u)",
        ),
        (Wire(PermissionDenied), _) => (
            StatusCode::FORBIDDEN,
            "the user needs a role with access to these keys: see `kvctl role grant-permission`",
        ),
        (Wire(FollowsReadOnly), _) => {
            (StatusCode::FORBIDDEN, "this cluster is a read-only copy: write to the source cluster")
        }
        (Wire(Compacted), _) => {
            (StatusCode::GONE, "read the current keys, and resume from their revision")
        }
        (Wire(FutureRevision), _) => {
            (StatusCode::BAD_REQUEST, "use an earlier revision, or omit it")
        }
        (QuotaFull | WriteExceedsQuota, _) => {
            (StatusCode::INSUFFICIENT_STORAGE, "/v1/quotas shows the limits and their usage")
        }
        (Wire(NoSpace), _) => (
            StatusCode::INSUFFICIENT_STORAGE,
            "delete keys and compact, or raise the quota; `kvctl doctor` lists the steps",
        ),
        (Wire(RequestIsTooLarge), _) => TOO_LARGE,
        (Wire(TooLargeLeaseTtl), _) => (StatusCode::BAD_REQUEST, "use a shorter ttl"),
        (Wire(AnswerTooLong), _) => {
            (StatusCode::BAD_REQUEST, "add ?limit to read the keys in pages")
        }
        _ if matches!(error, Error::BodyTooLarge { .. } | Error::MessageTooLarge { .. }) => {
            TOO_LARGE
        }
        (Wire(TooManyRequests), _) | (_, Code::ResourceExhausted) => (
            StatusCode::TOO_MANY_REQUESTS,
            "try again later, or request less data; `kvctl limit list` shows the rate limits",
        ),
        (Wire(NotSupportedForLearner | RequestedLeaseNotFound), _)
        | (_, Code::Unavailable | Code::DeadlineExceeded | Code::DataLoss | Code::Cancelled) => {
            (StatusCode::SERVICE_UNAVAILABLE, "try again on this or another member")
        }
        (_, Code::InvalidArgument) => (StatusCode::BAD_REQUEST, "see /openapi.json"),
        (_, code) => (http_status(code), "run `kvctl doctor`"),
    }
}

impl From<Error> for Problem {
    fn from(error: Error) -> Problem {
        let kind = match &error {
            Error::Rpc { code, message } => ErrorKind::of(*code, message),
            _ => ErrorKind::Other,
        };
        if kind == ErrorKind::AnswerExceedsMemory {
            return Problem::invalid(error.to_string());
        }
        let (status, remedy) = status_and_remedy(&error, kind);
        Problem { status, kind, message: format!("{error}: {remedy}") }
    }
}

impl From<tonic::Status> for Problem {
    fn from(status: tonic::Status) -> Problem {
        Error::from(status).into()
    }
}

impl From<WireError> for Problem {
    fn from(error: WireError) -> Problem {
        tonic::Status::from(error).into()
    }
}

impl From<prost::DecodeError> for Problem {
    fn from(error: prost::DecodeError) -> Problem {
        Error::BadReply(error.to_string()).into()
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        let mut response =
            (self.status, [(header::CONTENT_TYPE, JSON)], self.to_json()).into_response();
        let (name, value) = match self.status {
            StatusCode::UNAUTHORIZED => (header::WWW_AUTHENTICATE, BASIC_AUTH_CHALLENGE),
            StatusCode::UNSUPPORTED_MEDIA_TYPE => (header::ACCEPT_ENCODING, "identity"),
            StatusCode::METHOD_NOT_ALLOWED => (header::ALLOW, METHODS),
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                (header::RETRY_AFTER, "1")
            }
            _ => return response,
        };
        response.headers_mut().insert(name, HeaderValue::from_static(value));
        response
    }
}
