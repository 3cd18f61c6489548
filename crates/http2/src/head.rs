//! The heads of requests.

use std::sync::Arc;

use http::header::{CONTENT_LENGTH, CONTENT_TYPE, EXPECT, HOST, TE, USER_AGENT};
use http::uri::{Authority, PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Method, Request, Uri, Version};

use crate::error::Error;
use crate::handler::Handler;
use crate::hpack::{Decoder, Field, Name};

/// Number of heads that a connection remembers. A client repeats the heads of a few calls.
const RECENT_MAX: usize = 8;

/// The head of a request. Requests that repeat it share it.
pub(crate) struct Head<R> {
    pub(crate) request: Request<()>,
    /// The short way for the call, if the handler has one.
    pub(crate) route: Option<R>,
    /// Size of the body, if the client has said it.
    pub(crate) length: Option<u64>,
    /// True if the client wants to hear that the server will read the body, before it sends it.
    pub(crate) expects_continue: bool,
    pub(crate) dialect: Dialect,
}

/// The kind of a client, which decides how it can be told of an error.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Dialect {
    Http,
    Grpc,
    /// Ignores a status inside a message and reports `unexpected EOF`, but shows the reason of a reset.
    GrpcGo,
}

impl Dialect {
    pub(crate) fn of(headers: &HeaderMap) -> Dialect {
        let kind = headers.get(CONTENT_TYPE);
        if !kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc")) {
            return Dialect::Http;
        }
        match headers.get(USER_AGENT).map(HeaderValue::to_str) {
            Some(Ok(agent)) if agent.contains("grpc-go/") => Dialect::GrpcGo,
            _ => Dialect::Grpc,
        }
    }
}

/// The content of a block of headers.
pub(crate) enum Block<R> {
    Head(Arc<Head<R>>),
    /// There is no method, so the block ends a request.
    Trailers(HeaderMap),
    /// The request is not valid HTTP.
    Malformed,
    /// The headers are larger than the server allows.
    TooLarge,
}

/// A head and the block that it was in.
struct RecentHead<R> {
    block: Box<[u8]>,
    head: Arc<Head<R>>,
}

/// Reads the heads of one connection.
pub(crate) struct Heads<R> {
    decoder: Decoder,
    bytes_max: usize,
    recent: Vec<RecentHead<R>>,
    /// The version of the decoder's table for which `recent` holds.
    version: u64,
}

impl<R> Heads<R> {
    pub(crate) fn new(bytes_max: u32) -> Heads<R> {
        Heads {
            decoder: Decoder::default(),
            bytes_max: bytes_max as usize,
            recent: Vec::new(),
            version: 0,
        }
    }

    /// Reads the next block as if no other had been like it.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) fn forget(&mut self) {
        self.recent.clear();
    }

    /// Reads a block.
    ///
    /// Fails like [`Decoder::decode`].
    pub(crate) fn read<H>(&mut self, block: &[u8], handler: &H) -> Result<Block<R>, Error>
    where
        H: Handler<Route = R>,
    {
        let before = self.decoder.version();
        if self.version != before {
            self.version = before;
            self.recent.clear();
        }
        let repeated = self.recent.iter().find(|head| *head.block == *block);
        if let Some(repeated) = repeated {
            return Ok(Block::Head(Arc::clone(&repeated.head)));
        }
        let mut parts = Parts::default();
        self.decoder.decode(block, |field| parts.take(field))?;
        if parts.size > self.bytes_max {
            return Ok(Block::TooLarge);
        }
        if parts.is_malformed {
            return Ok(Block::Malformed);
        }
        if parts.method.is_none() {
            let is_head = parts.path.is_some() || parts.scheme.is_some();
            return Ok(if is_head || parts.authority.is_some() {
                Block::Malformed
            } else {
                Block::Trailers(parts.headers)
            });
        }
        let Some((request, length)) = parts.request() else {
            return Ok(Block::Malformed);
        };
        let expected = request.headers().get(EXPECT);
        let expects_continue =
            expected.is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"100-continue"));
        // Nobody reads the message of a short call before it is whole.
        let route = if expects_continue { None } else { handler.route(&request) };
        let head = Arc::new(Head {
            dialect: Dialect::of(request.headers()),
            request,
            route,
            length,
            expects_continue,
        });
        if self.decoder.version() == before {
            if self.recent.len() == RECENT_MAX {
                self.recent.remove(0);
            }
            self.recent.push(RecentHead { block: block.into(), head: Arc::clone(&head) });
        }
        Ok(Block::Head(head))
    }
}

/// The headers of a request as they arrive.
#[derive(Default)]
struct Parts {
    method: Option<HeaderValue>,
    scheme: Option<HeaderValue>,
    authority: Option<HeaderValue>,
    path: Option<HeaderValue>,
    headers: HeaderMap,
    size: usize,
    is_malformed: bool,
}

impl Parts {
    fn take(&mut self, field: &Field) {
        self.size += field.size();
        let Some(value) = &field.value else {
            self.is_malformed = true;
            return;
        };
        let place = match &field.name {
            Name::Method => &mut self.method,
            Name::Scheme => &mut self.scheme,
            Name::Authority => &mut self.authority,
            Name::Path => &mut self.path,
            Name::Header(name) => {
                // HTTP/2 has no `connection` header and the like, and one value for `te`.
                self.is_malformed |=
                    name == TE && value != "trailers" || is_of_http1(name.as_str());
                // Refused rather than a panic: a map has an upper limit.
                self.is_malformed |= self.headers.try_append(name.clone(), value.clone()).is_err();
                return;
            }
            Name::OtherPseudo | Name::Malformed => {
                self.is_malformed = true;
                return;
            }
        };
        // These come once, and before the others.
        self.is_malformed |= place.is_some() || !self.headers.is_empty();
        *place = Some(value.clone());
    }

    /// Makes the request, with the size of its body if it is known. Returns `None` if it is malformed.
    fn request(mut self) -> Option<(Request<()>, Option<u64>)> {
        let method = Method::from_bytes(self.method?.as_bytes()).ok()?;
        let mut uri = http::uri::Parts::default();
        if let Some(authority) = self.authority {
            match Authority::try_from(authority.as_bytes()) {
                Ok(authority) => uri.authority = Some(authority),
                // Clients of gRPC for C send a list of addresses, and old ones of etcd a URL. Servers in
                // Go take both.
                Err(_) => {
                    self.headers.entry(HOST).or_insert(authority);
                }
            }
        }
        match (method == Method::CONNECT, self.path) {
            (true, None) => {}
            (false, Some(path)) if !path.is_empty() => {
                uri.path_and_query = Some(PathAndQuery::try_from(path.as_bytes()).ok()?);
                let scheme = Scheme::try_from(self.scheme?.as_bytes()).ok()?;
                uri.scheme = uri.authority.is_some().then_some(scheme);
            }
            _ => return None,
        }
        let length = length(&self.headers)?;
        let mut request = Request::new(());
        *request.method_mut() = method;
        *request.uri_mut() = Uri::from_parts(uri).ok()?;
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = self.headers;
        Some((request, length))
    }
}

/// Returns the size that the headers give the body, if they do. Returns `None` if it is no number, or if
/// there are different ones.
fn length(headers: &HeaderMap) -> Option<Option<u64>> {
    let mut length = None;
    for value in headers.get_all(CONTENT_LENGTH) {
        let digits = value.to_str().ok()?;
        let number = digits.parse().ok()?;
        if digits.starts_with('+') || length.is_some_and(|length| length != number) {
            return None;
        }
        length = Some(number);
    }
    Some(length)
}

/// Returns true for headers that describe an HTTP/1 connection.
pub(crate) fn is_of_http1(name: &str) -> bool {
    let names = ["connection", "transfer-encoding", "upgrade", "keep-alive", "proxy-connection"];
    names.contains(&name)
}
