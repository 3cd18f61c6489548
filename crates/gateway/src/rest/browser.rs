//! Blocks cross-site access to the keys, and stops browsers from executing a stored value.
//!
//! A browser attaches its client certificate and saved password to requests from any page. Only origins that
//! `--cors` lists explicitly may therefore use them, or `/v1/kv`. For those, `*` allows none.

use std::collections::BTreeSet;

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, Method, StatusCode, header};

use super::problem::{METHODS, Problem, Result};
use crate::v3::websocket::is_upgrade_request;

pub(crate) const FETCH_SITE: &str = "sec-fetch-site";
const PREFLIGHTED_TYPES: [&str; 2] = ["application/json", "application/octet-stream"];
const SECURITY_HEADERS: [(&str, &str); 4] = [
    ("cache-control", "no-store"),
    ("content-security-policy", "sandbox; default-src 'none'; frame-ancestors 'none'"),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];
/// `Access-Control-Allow-Credentials` is deliberately absent, so a page must supply its own password or
/// token.
const CORS_HEADERS: [(&str, &str); 3] = [
    ("access-control-allow-methods", METHODS),
    (
        "access-control-allow-headers",
        "authorization, content-type, if-match, if-none-match, last-event-id",
    ),
    ("access-control-expose-headers", "etag, kvd-revision"),
];

/// Checks a request's origin. Returns the origin if it is listed in `origins`, and `None` if the request is
/// not cross-origin.
///
/// Fails for a cross-origin request from an unlisted origin.
pub(super) fn check_origin(
    request: &Request,
    origins: &BTreeSet<String>,
) -> Result<Option<HeaderValue>> {
    let origin = request.headers().get(header::ORIGIN);
    if origin.is_some_and(|origin| is_listed(origin, origins)) {
        return Ok(origin.cloned());
    }
    let is_same_origin = match request.headers().get(FETCH_SITE) {
        Some(site) => site == "same-origin" || site == "none",
        // Browsers send `Sec-Fetch-Site` only over TLS or to loopback, so fall back to `Origin`.
        None => origin.is_none_or(|origin| is_same_host(request, origin)),
    };
    if is_same_origin {
        return Ok(None);
    }
    Err(Problem::new(
        StatusCode::FORBIDDEN,
        "the request comes from a cross-origin page: add its origin to --cors",
    ))
}

/// Rejects cross-site browser requests. Allows following a link, and non-browser clients, whose WebSocket
/// libraries invent an origin. `/v1/kv` has a stricter check.
pub(crate) fn reject_cross_site(request: &Request, origins: &BTreeSet<String>) -> Option<Response> {
    let is_link = request.method() == Method::GET
        && request.headers().get("sec-fetch-mode").is_some_and(|mode| mode == "navigate");
    if !is_from_browser(request) || is_link {
        return None;
    }
    check_origin(request, origins).err().map(Problem::into_response)
}

/// Recognises a browser by its user agent too, because it sends no `Sec-Fetch-Site` over plain HTTP, and may
/// omit it from a WebSocket handshake. A page cannot forge the user agent of a handshake. PowerShell's
/// begins like a browser's.
pub(crate) fn is_from_browser(request: &Request) -> bool {
    let headers = request.headers();
    let agent =
        headers.get(header::USER_AGENT).map(|value| String::from_utf8_lossy(value.as_bytes()));
    headers.contains_key(FETCH_SITE)
        || agent
            .is_some_and(|agent| agent.starts_with("Mozilla/") && !agent.contains("PowerShell/"))
}

/// Returns true if the request lacks `Sec-Fetch-Site`, and CORS alone keeps a foreign page from misusing it:
/// the page cannot read the response to a GET, and cannot send these POSTs without a successful preflight.
///
/// The web UI sends only such requests. Behind a proxy that rewrites `Host`, its `Origin` looks foreign.
pub(crate) fn is_left_to_cors(request: &Request) -> bool {
    let headers = request.headers();
    let content_type = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let media_type = content_type.and_then(|text| text.split(';').next()).unwrap_or("").trim();
    !headers.contains_key(FETCH_SITE)
        && match *request.method() {
            Method::GET => !is_upgrade_request(request),
            Method::POST => {
                PREFLIGHTED_TYPES.iter().any(|name| media_type.eq_ignore_ascii_case(name))
            }
            _ => false,
        }
}

/// Returns true if `origins` contains `origin`. Browsers write it in lower case and without a default port.
pub(crate) fn is_listed(origin: &HeaderValue, origins: &BTreeSet<String>) -> bool {
    origins.iter().any(|listed| origin == without_default_port(&listed.to_ascii_lowercase()))
}

fn without_default_port(origin: &str) -> &str {
    let port = if origin.starts_with("https:") { ":443" } else { ":80" };
    origin.strip_suffix(port).unwrap_or(origin)
}

pub(crate) fn is_same_host(request: &Request, origin: &HeaderValue) -> bool {
    let Some((_, host)) = origin.to_str().unwrap_or_default().split_once("://") else {
        return false;
    };
    request.headers().get(header::HOST).is_some_and(|request_host| request_host == host)
        || request.uri().authority().is_some_and(|request_host| request_host == host)
}

/// Adds the security headers and, if `origin` is given, the CORS headers that let it read the response.
pub(super) fn add_security_headers(
    mut response: Response,
    origin: Option<HeaderValue>,
) -> Response {
    let headers = response.headers_mut();
    for (name, value) in SECURITY_HEADERS {
        headers.insert(name, HeaderValue::from_static(value));
    }
    if let Some(origin) = origin {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        for (name, value) in CORS_HEADERS {
            headers.insert(name, HeaderValue::from_static(value));
        }
    }
    response
}
