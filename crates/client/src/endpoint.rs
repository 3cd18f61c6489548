//! Endpoints and the forms in which they are written.
//!
//! | Form | Meaning |
//! |---|---|
//! | `host:port` | TCP, with TLS if the client has options for it; `:port` is on 127.0.0.1 |
//! | `http://host:port`, `https://host:port` | TCP, the latter with TLS |
//! | `unix:path`, `unix://path` | a socket file; three slashes begin an absolute path |
//! | `unixs:path`, `unixs://path` | the same with TLS |
//!
//! Names are resolved at each connection attempt.
//!
//! Source: etcd `client/v3/internal/endpoint/endpoint.go`.

use std::time::Duration;

use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::{Authority, InvalidUri};

use crate::error::{Error, Result, root_cause};

/// The address of a server: `host:port`, `http://…`, `https://…`, `unix:PATH` or `unixs:PATH`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Endpoint {
    text: String,
    address: Address,
    security: Security,
}

/// The target of a connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Address {
    Tcp { host: String, port: u16 },
    Unix { path: String },
}

/// The use of TLS on an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Security {
    Never,
    IfConfigured,
    Always,
}

impl Endpoint {
    /// Parses an endpoint.
    ///
    /// Fails with [`Error::BadEndpoint`] for another scheme, a bad port, or a missing host or path.
    pub fn parse(text: &str) -> Result<Self> {
        let socket = [("unix:", Security::Never), ("unixs:", Security::Always)]
            .into_iter()
            .find_map(|(scheme, security)| Some((text.strip_prefix(scheme)?, security)));
        let (address, security) = if let Some((rest, security)) = socket {
            let path = rest.strip_prefix("//").unwrap_or(rest).to_owned();
            if path.is_empty() {
                return Err(refuse_endpoint(text, "no socket path"));
            }
            (Address::Unix { path }, security)
        } else {
            let (security, default_port, url) = match text.split_once("://") {
                Some(("http", _)) => (Security::Never, 80, text.to_owned()),
                Some(("https", _)) => (Security::Always, 443, text.to_owned()),
                Some((scheme, _)) => {
                    return Err(refuse_endpoint(
                        text,
                        &format!("scheme {scheme:?} is not http, https, unix or unixs"),
                    ));
                }
                None => (Security::IfConfigured, 80, format!("http://{text}")),
            };
            // As in Go, a port alone is one of this machine.
            let parsed: Uri = url
                .replacen("://:", "://127.0.0.1:", 1)
                .parse()
                .map_err(|err: InvalidUri| refuse_endpoint(text, &err.to_string()))?;
            let authority = parsed.authority().ok_or_else(|| refuse_endpoint(text, "no host"))?;
            let host = authority.host().to_ascii_lowercase();
            if host.is_empty() {
                return Err(refuse_endpoint(text, "no host"));
            }
            let port = match authority.as_str().rsplit_once(authority.host()) {
                // As in gRPC's and Go's dialers.
                None | Some((_, "" | ":")) => default_port,
                Some(_) => authority
                    .port_u16()
                    .ok_or_else(|| refuse_endpoint(text, "invalid port number"))?,
            };
            (Address::Tcp { host, port }, security)
        };
        Ok(Endpoint { text: text.to_owned(), address, security })
    }

    pub(crate) fn address(&self) -> &Address {
        &self.address
    }

    pub(crate) fn security(&self) -> Security {
        self.security
    }

    /// Returns the name that the server's certificate must have: the host, or the last part of a
    /// socket's path, which etcd names `host:port`.
    pub(crate) fn host(&self) -> &str {
        match &self.address {
            Address::Tcp { host, .. } => host,
            Address::Unix { path } => {
                let last = path.rsplit('/').next().unwrap_or(path);
                last.rsplit_once(':').map_or(last, |(host, _)| host)
            }
        }
    }

    /// Returns the server's name in HTTP: host and port, or the last part of a socket's path if
    /// that is a valid name.
    pub(crate) fn authority(&self) -> String {
        match &self.address {
            Address::Tcp { host, port } => format!("{host}:{port}"),
            Address::Unix { path } => {
                let last = path.rsplit('/').next().unwrap_or(path);
                match last.parse::<Authority>() {
                    Ok(_) => last.to_owned(),
                    Err(_) => "localhost".to_owned(),
                }
            }
        }
    }

    /// Returns the address for tonic, which never handles TLS itself.
    pub(crate) fn uri(&self) -> String {
        match &self.address {
            Address::Tcp { host, port } => format!("http://{host}:{port}"),
            Address::Unix { path } => format!("unix:{path}"),
        }
    }

    /// Returns the endpoint as it was written.
    pub fn as_str(&self) -> &str {
        &self.text
    }

    /// Returns tonic's dialer for this endpoint. `is_secured` only sets the scheme that requests
    /// name, because the TLS handshake happens elsewhere.
    pub(crate) fn dialer(
        &self,
        is_secured: bool,
        keep_alive: Option<(Duration, Duration)>,
    ) -> Result<tonic::transport::Endpoint> {
        let scheme = if is_secured { "https" } else { "http" };
        let origin: Uri = format!("{scheme}://{}", self.authority())
            .parse()
            .map_err(|_| self.refuse("the host is not a valid server name".to_owned()))?;
        let mut dialer = tonic::transport::Endpoint::from_shared(self.uri())
            .map_err(|error| self.refuse(root_cause(&error)))?
            .origin(origin)
            // A stream carries one window per round trip. A few unread streams must not block the others.
            .initial_stream_window_size(8 << 20)
            .initial_connection_window_size(64 << 20)
            .user_agent(concat!("kvd-client/", env!("CARGO_PKG_VERSION")))
            .map_err(|error| self.refuse(root_cause(&error)))?;
        if let Some((interval, timeout)) = keep_alive {
            // etcd disconnects a client that pings more often than every 5 s; its own client
            // never pings more often than every 10 s.
            dialer = dialer
                .http2_keep_alive_interval(interval.max(Duration::from_secs(10)))
                .keep_alive_timeout(timeout);
        }
        Ok(dialer)
    }

    fn refuse(&self, reason: String) -> Error {
        Error::BadEndpoint { endpoint: self.text.clone(), reason }
    }
}

fn refuse_endpoint(text: &str, reason: &str) -> Error {
    Error::BadEndpoint { endpoint: text.to_owned(), reason: reason.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_form_is_read() {
        for (text, uri) in [
            ("127.0.0.1:2379", "http://127.0.0.1:2379"),
            ("http://db.example:2379", "http://db.example:2379"),
            ("http://db.example:2379/", "http://db.example:2379"),
            ("localhost:1", "http://localhost:1"),
            ("[::1]:2379", "http://[::1]:2379"),
            ("http://db.example", "http://db.example:80"),
            ("unix:///run/kvd.sock", "unix:/run/kvd.sock"),
            ("unix://kvd.sock", "unix:kvd.sock"),
            ("unix:kvd.sock", "unix:kvd.sock"),
        ] {
            let endpoint = Endpoint::parse(text).expect(text);
            assert_eq!(endpoint.uri(), uri);
            assert_eq!(endpoint.as_str(), text);
            endpoint.dialer(false, None).expect(text);
        }
    }

    #[test]
    fn the_scheme_says_whether_tls_is_spoken() {
        for (text, security, host) in [
            ("a:1", Security::IfConfigured, "a"),
            ("http://a:1", Security::Never, "a"),
            ("https://a:1", Security::Always, "a"),
            ("unix:///run/x", Security::Never, "x"),
            ("unixs:///run/x", Security::Always, "x"),
            ("unixs://x", Security::Always, "x"),
            ("unixs://127.0.0.1:2379", Security::Always, "127.0.0.1"),
        ] {
            let endpoint = Endpoint::parse(text).expect(text);
            assert_eq!(endpoint.security(), security, "{text}");
            assert_eq!(endpoint.host(), host, "{text}");
        }
        let endpoint = Endpoint::parse("https://a").expect("endpoint");
        assert_eq!(endpoint.authority(), "a:443");
        for (text, authority) in [
            ("unix:///run/kvd.sock", "kvd.sock"),
            ("unix:localhost:2379", "localhost:2379"),
            ("unix:///run/a b", "localhost"),
        ] {
            let endpoint = Endpoint::parse(text).expect(text);
            assert_eq!(endpoint.authority(), authority, "{text}");
        }
    }

    #[test]
    fn nonsense_is_refused_by_name() {
        for text in ["", "ftp://a:1", "unix://", "http://", "a b:1", "host:99999"] {
            let err = Endpoint::parse(text).expect_err(text);
            assert!(matches!(err, Error::BadEndpoint { .. }), "{text}: {err}");
        }
    }
}
