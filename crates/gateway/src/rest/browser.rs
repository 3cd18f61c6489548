//! Keeps other sites away from the keys, and keeps browsers from running a value.
//!
//! A browser adds its client certificate and a remembered password to the requests of any page. So only an
//! origin that `--cors` names may call. The default, `*`, names none.

use std::collections::BTreeSet;

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use http::{HeaderValue, Method, StatusCode, header};

use super::problem::{METHODS, Problem, Result};

const PROTECTION: [(&str, &str); 4] = [
    ("cache-control", "no-store"),
    ("content-security-policy", "sandbox; default-src 'none'; frame-ancestors 'none'"),
    ("cross-origin-resource-policy", "same-origin"),
    ("x-content-type-options", "nosniff"),
];
/// It has no `Access-Control-Allow-Credentials`, so a page must send a password or token of its own.
const CORS: [(&str, &str); 3] = [
    ("access-control-allow-methods", METHODS),
    (
        "access-control-allow-headers",
        "authorization, content-type, if-match, if-none-match, last-event-id",
    ),
    ("access-control-expose-headers", "etag, kvd-revision"),
];

/// Returns the origin of the calling page if it is one of `origins`, and `None` if no other site calls.
///
/// Fails if any other site calls.
pub(super) fn admit(request: &Request, origins: &BTreeSet<String>) -> Result<Option<HeaderValue>> {
    let origin = request.headers().get(header::ORIGIN);
    if origin.is_some_and(|origin| is_listed(origin, origins)) {
        return Ok(origin.cloned());
    }
    let is_own = match request.headers().get("sec-fetch-site") {
        Some(site) => site == "same-origin" || site == "none",
        // Browsers send that header only with TLS, or to loopback.
        None => origin.is_none_or(|origin| is_same_host(request, origin)),
    };
    if is_own {
        return Ok(None);
    }
    Err(Problem::new(
        StatusCode::FORBIDDEN,
        "the request comes from a cross-origin page: add its origin to --cors",
    ))
}

/// Returns the refusal for a page of another site that would use the browser's certificate on a path outside
/// of `/v1/kv`. Links pass, and so do programs, whose WebSocket libraries make up an origin.
pub(crate) fn refuse_other_site(request: &Request, origins: &BTreeSet<String>) -> Option<Response> {
    let headers = request.headers();
    // A WebSocket may come without the first header. A page cannot change its user agent there.
    let is_browser = headers.contains_key("sec-fetch-site")
        || headers
            .get(header::USER_AGENT)
            .is_some_and(|agent| agent.as_bytes().starts_with(b"Mozilla/"));
    let is_link = request.method() == Method::GET
        && headers.get("sec-fetch-mode").is_some_and(|mode| mode == "navigate");
    if !is_browser || is_link {
        return None;
    }
    admit(request, origins).err().map(Problem::into_response)
}

/// Returns true if `origins` contains `origin`. Browsers write it in lower case and without a default port.
pub(crate) fn is_listed(origin: &HeaderValue, origins: &BTreeSet<String>) -> bool {
    origins.iter().any(|listed| origin == without_default_port(&listed.to_ascii_lowercase()))
}

fn without_default_port(origin: &str) -> &str {
    let port = if origin.starts_with("https:") { ":443" } else { ":80" };
    origin.strip_suffix(port).unwrap_or(origin)
}

fn is_same_host(request: &Request, origin: &HeaderValue) -> bool {
    let Some((_, host)) = origin.to_str().unwrap_or_default().split_once("://") else {
        return false;
    };
    request.headers().get(header::HOST).is_some_and(|own| own == host)
        || request.uri().authority().is_some_and(|own| own == host)
}

/// Adds the headers of every response, and lets the pages of `origin` read it.
pub(super) fn protect(mut response: Response, origin: Option<HeaderValue>) -> Response {
    let headers = response.headers_mut();
    for (name, value) in PROTECTION {
        headers.insert(name, HeaderValue::from_static(value));
    }
    if let Some(origin) = origin {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        for (name, value) in CORS {
            headers.insert(name, HeaderValue::from_static(value));
        }
    }
    response
}
