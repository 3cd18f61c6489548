//! Checks each HTTP request before any endpoint: host name, CORS, and certificates with a common
//! name.
//!
//! Differs from etcd, which by default serves the pages of every site.
//!
//! Source: etcd `embed/serve.go`, `accessController`; `pkg/httputil`.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::{HeaderValue, Method, header};
use kvd_api::call::PeerInfo;

use crate::error;
use crate::member::Member;
use crate::paths::KV_PATH;
use crate::rest::browser;

/// The headers that can carry a token.
const TOKEN_HEADERS: [&str; 4] = [
    "authorization",
    "grpc-metadata-authorization",
    "grpc-metadata-token",
    "sec-websocket-protocol",
];

/// The settings against which each HTTP request is checked.
pub(crate) struct Access {
    pub(crate) member: Arc<dyn Member>,
    /// Origins that web pages may call from. `*` allows all.
    pub(crate) cors: BTreeSet<String>,
    /// Host names that clients may use over plain HTTP. `*` allows all. An empty set allows all but
    /// those that suggest DNS rebinding.
    pub(crate) hosts: BTreeSet<String>,
    pub(crate) advertised_hosts: BTreeSet<String>,
    pub(crate) ports: BTreeSet<u16>,
    /// True if the common name in a client certificate is used as the user name.
    pub(crate) client_cert_auth: bool,
    pub(crate) gateway_enabled: bool,
}

impl Access {
    fn allows_host(&self, request: &Request, host: &str) -> bool {
        request.extensions().get::<PeerInfo>().is_some_and(|peer| peer.tls)
            || self.hosts.is_empty()
            || self.hosts.contains("*")
            || self.hosts.contains(host)
    }

    /// Returns true if a browser has reached a plain loopback socket under an unknown name, as the page of
    /// a site does whose name now resolves to this machine. Another port in `Host` indicates a proxy.
    fn suggests_rebinding(&self, request: &Request, host: &str) -> bool {
        let headers = request.headers();
        let is_plain_loopback = request.extensions().get::<PeerInfo>().is_some_and(|peer| {
            !peer.tls && peer.address.is_some_and(|address| address.ip().is_loopback())
        });
        if !self.hosts.is_empty()
            || !is_plain_loopback
            || !browser::is_from_browser(request)
            || headers.contains_key(browser::FETCH_SITE)
        {
            return false;
        }
        let name = host.trim_matches(['[', ']']).to_ascii_lowercase();
        let is_known_name = name.parse::<IpAddr>().is_ok()
            || name.rsplit('.').next() == Some("localhost")
            || self.advertised_hosts.contains(&name);
        let is_allowed_page = headers.get(header::ORIGIN).is_some_and(|origin| {
            !browser::is_same_host(request, origin) && self.allowed_origin(request).is_some()
        });
        let port = authority(request).rsplit_once(':').map_or(Ok(80), |(_, port)| port.parse());
        !is_known_name && !is_allowed_page && port.is_ok_and(|port| self.ports.contains(&port))
    }

    /// Returns the value of `Access-Control-Allow-Origin` if the caller's page may read the response.
    fn allowed_origin(&self, request: &Request) -> Option<HeaderValue> {
        if self.cors.contains("*") {
            return Some(HeaderValue::from_static("*"));
        }
        let origin = request.headers().get(header::ORIGIN)?;
        let is_listed =
            self.cors.contains(origin.to_str().ok()?) || browser::is_listed(origin, &self.cors);
        is_listed.then(|| origin.clone())
    }

    /// Returns true if the client's certificate could authorise this request without a token. That is never
    /// the case for `/v3` while authentication is on.
    fn trusts_certificate(&self, request: &Request) -> bool {
        request.extensions().get::<PeerInfo>().is_some_and(|peer| peer.common_name.is_some())
            && !(request.uri().path().starts_with("/v3") && self.member.auth_enabled())
    }

    /// Returns true if a `/v3` request tries to authenticate with only a client certificate's common name.
    /// The JSON gateway does not support that, so the request must be rejected.
    ///
    /// Differs from etcd, which rejects such a certificate even for a login or a request with a token.
    fn is_certificate_only_v3_login(&self, request: &Request) -> bool {
        let path = request.uri().path();
        let rpc = path.strip_prefix("/v3/").or_else(|| path.strip_prefix("/v3beta/"));
        self.client_cert_auth
            && self.gateway_enabled
            && rpc.is_some_and(|rpc| !matches!(rpc, "auth/authenticate" | "auth/status"))
            && request.method() != Method::OPTIONS
            && !TOKEN_HEADERS.iter().any(|name| request.headers().contains_key(*name))
            && request
                .extensions()
                .get::<PeerInfo>()
                .and_then(|peer| peer.common_name.as_ref())
                .is_some_and(|name| !name.is_empty())
            && self.member.auth_enabled()
    }
}

/// Rejects a request that fails the host, origin or certificate checks, answers CORS preflights, and passes
/// the rest to `next`.
pub(crate) async fn middleware(
    State(access): State<Arc<Access>>,
    request: Request,
    next: Next,
) -> Response {
    let host = host_name(&request);
    if !access.allows_host(&request, &host) {
        tracing::warn!(host, "refused an HTTP request because its Host is not in --host-whitelist");
        return error::misdirected(&host_rejection_message(&host));
    }
    if access.suggests_rebinding(&request, &host) {
        tracing::warn!(host, "refused a browser's request because its Host suggests DNS rebinding");
        return error::misdirected(&format!(
            "kvd refuses browsers under the unknown name {host:?}, to prevent DNS rebinding: use localhost \
             or an IP address, or add the name to --advertise-client-urls. Alternatively, list all names \
             and addresses that clients use in --host-whitelist"
        ));
    }
    if access.is_certificate_only_v3_login(&request) {
        return error::bad_request(
            "CommonName of client sending a request against gateway will be ignored and not used \
             as expected: send a token from /v3/auth/authenticate, or use /v1/kv",
        );
    }
    if request.uri().path().starts_with(KV_PATH) {
        // `/v1/kv` applies its own, stricter CORS rules.
        return next.run(request).await;
    }
    let origin = access.allowed_origin(&request);
    let is_admitted = origin.is_some() || browser::is_left_to_cors(&request);
    if (!is_admitted || access.trusts_certificate(&request))
        && let Some(refusal) = browser::reject_cross_site(&request, &access.cors)
    {
        return refusal;
    }
    let mut response = if request.method() == Method::OPTIONS {
        Response::new(Body::empty())
    } else {
        next.run(request).await
    };
    if let Some(origin) = origin {
        let headers = response.headers_mut();
        headers.insert(
            header::ACCESS_CONTROL_ALLOW_METHODS,
            HeaderValue::from_static("POST, GET, OPTIONS, PUT, DELETE"),
        );
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        headers.insert(
            header::ACCESS_CONTROL_ALLOW_HEADERS,
            HeaderValue::from_static("accept, content-type, authorization"),
        );
    }
    response
}

/// Returns the host and port that the client used.
fn authority(request: &Request) -> &str {
    let host_header = request.headers().get(header::HOST).and_then(|host| host.to_str().ok());
    host_header.or_else(|| request.uri().authority().map(|a| a.as_str())).unwrap_or("")
}

/// Returns the host name that the client used, without port and brackets.
fn host_name(request: &Request) -> String {
    let host = authority(request);
    match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => {
            match name.strip_prefix('[').and_then(|name| name.strip_suffix(']')) {
                Some(name) => name.to_string(),
                // An IPv6 address without brackets has no port to remove.
                None if name.contains(':') => host.to_string(),
                None => name.to_string(),
            }
        }
        _ => host.to_string(),
    }
}

/// Returns the text that explains to a user how to allow a host.
fn host_rejection_message(host: &str) -> String {
    format!(
        "
kvd received your request, but the Host header was unrecognized.

To fix this, choose one of the following options:
- Enable TLS, then any HTTPS request will be allowed.
- Add the hostname you want to use to the whitelist in settings.
  - e.g. kvd --host-whitelist {host:?}

This requirement has been added to help prevent \"DNS Rebinding\" attacks (CVE-2018-5702).
"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn takes_the_port_off_the_host() {
        for (host, want) in [
            ("example.com:2379", "example.com"),
            ("example.com", "example.com"),
            ("[::1]:2379", "::1"),
            ("[::1]", "[::1]"),
            ("::1", "::1"),
            ("127.0.0.1:1", "127.0.0.1"),
        ] {
            let request = Request::builder().header("host", host).body(Body::empty());
            assert_eq!(host_name(&request.expect("a request")), want, "{host}");
        }
    }
}
