//! A handler that sends everything back, and a client that sends any frames.

use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Buf, Bytes};
use http::{Request, Response};
use http_body::Frame;
use kvd_http2::{
    Body, BodyError, Connection, FastPathResponse, Handler, MessageBytes, Options, PREFACE,
};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex};

/// A timeout that no test reaches, even on a slow machine.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Echoes each request with its trailers. `/quick` takes the fast path. `/whole`, and requests that expect
/// 100 Continue, are read completely first. `/early` responds without reading the body.
pub struct Echo;

pub enum EchoBody {
    Streaming(Body),
    Whole(Bytes),
}

impl http_body::Body for EchoBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match &mut *self {
            EchoBody::Streaming(body) => Pin::new(body).poll_frame(context),
            EchoBody::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            EchoBody::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            EchoBody::Streaming(body) => body.is_end_stream(),
            EchoBody::Whole(bytes) => bytes.is_empty(),
        }
    }
}

impl Handler for Echo {
    type Route = ();
    type FastPathFuture = Pin<Box<dyn Future<Output = FastPathResponse<EchoBody>> + Send>>;
    type CallFuture = Pin<Box<dyn Future<Output = Response<EchoBody>> + Send>>;
    type Body = EchoBody;

    fn route(&self, head: &Request<()>) -> Option<()> {
        (head.uri().path() == "/quick").then_some(())
    }

    fn call_fast_path(&self, (): &(), _: Option<Duration>, body: Bytes) -> Self::FastPathFuture {
        Box::pin(async move {
            tokio::task::yield_now().await;
            if body.len().is_multiple_of(2) {
                return FastPathResponse::Message(body.into());
            }
            let middle = body.len() / 2;
            let parts = body.slice(..middle).chain(body.slice(middle..));
            FastPathResponse::Message(MessageBytes::Parts(Box::new(parts)))
        })
    }

    fn call(&self, request: Request<Body>) -> Self::CallFuture {
        assert_ne!(request.uri().path(), "/panic");
        let (parts, mut body) = request.into_parts();
        Box::pin(async move {
            let echo = match parts.uri.path() {
                "/early" => EchoBody::Whole(Bytes::from_static(b"early")),
                path if path == "/whole" || parts.headers.contains_key("expect") => {
                    let mut whole = Vec::new();
                    while let Some(Ok(frame)) = std::future::poll_fn(|it| {
                        http_body::Body::poll_frame(Pin::new(&mut body), it)
                    })
                    .await
                    {
                        whole.extend(frame.into_data().unwrap_or_default());
                    }
                    EchoBody::Whole(whole.into())
                }
                _ => EchoBody::Streaming(body),
            };
            let mut response = Response::new(echo);
            let headers = parts.headers.into_iter();
            let repeated = headers.filter(|(name, _)| {
                name.as_ref().is_some_and(|name| name.as_str().starts_with("x-"))
            });
            response.headers_mut().extend(repeated);
            response
        })
    }
}

pub fn block_on<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let within = async { tokio::time::timeout(TEST_TIMEOUT, future).await.expect("it hangs") };
    runtime.block_on(within)
}

/// Types of frames.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RST_STREAM: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const GOAWAY: u8 = 7;
pub const WINDOW_UPDATE: u8 = 8;

/// Flags of frames.
pub const END_STREAM: u8 = 0x1;
pub const END_HEADERS: u8 = 0x4;
pub const PADDED: u8 = 0x8;

pub fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(payload);
    frame
}

/// Encodes a header block without using the dynamic table.
pub fn block(headers: &[(&str, &str)]) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in headers {
        block.push(0);
        for text in [name, value] {
            block.push(text.len() as u8);
            block.extend(text.as_bytes());
        }
    }
    block
}

/// Returns the headers of a POST with more headers.
pub fn post(path: &str, more: &[(&str, &str)]) -> Vec<u8> {
    let head = [(":method", "POST"), (":scheme", "http"), (":path", path), (":authority", "x")];
    block(&[&head, more].concat())
}

/// A frame of the server.
#[derive(Clone, Debug)]
pub struct Received {
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
    pub payload: Vec<u8>,
}

impl Received {
    /// Returns the number at the start of the payload.
    pub fn number(&self) -> u32 {
        u32::from_be_bytes(self.payload[..4].try_into().unwrap())
    }

    pub fn ends(&self, stream: u32) -> bool {
        self.stream == stream && matches!(self.kind, DATA | HEADERS) && self.flags & END_STREAM != 0
    }
}

/// A client that sends any frames.
pub struct Raw<S = DuplexStream> {
    stream: S,
    buffer: Vec<u8>,
}

impl Raw {
    /// Starts a server, connects to it and sends the preface.
    pub async fn connect(options: Options) -> Raw {
        let (near, far) = duplex(1 << 20);
        tokio::spawn(Connection::new(far, Echo, options));
        Raw::greet(near).await
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Raw<S> {
    pub async fn greet(stream: S) -> Raw<S> {
        let buffer = Vec::new();
        let mut client = Raw { stream, buffer };
        client.send(PREFACE).await;
        client.send(&frame(SETTINGS, 0, 0, &[])).await;
        client
    }

    pub async fn send(&mut self, frames: &[u8]) {
        self.stream.write_all(frames).await.unwrap();
    }

    /// Returns the next frame, or `None` at the end of the connection.
    pub async fn next(&mut self) -> Option<Received> {
        loop {
            if let Some((head, rest)) = self.buffer.split_first_chunk::<9>() {
                let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
                if rest.len() >= length {
                    let received = Received {
                        kind: head[3],
                        flags: head[4],
                        stream: u32::from_be_bytes(head[5..].try_into().unwrap()),
                        payload: rest[..length].to_vec(),
                    };
                    self.buffer.drain(..9 + length);
                    return Some(received);
                }
            }
            if self.stream.read_buf(&mut self.buffer).await.unwrap() == 0 {
                return None;
            }
        }
    }

    /// Returns the next frames, up to the first that satisfies `is_last`.
    pub async fn until(&mut self, is_last: impl Fn(&Received) -> bool) -> Vec<Received> {
        let mut frames = Vec::new();
        while let Some(frame) = self.next().await {
            assert_ne!(frame.kind, GOAWAY, "{}", String::from_utf8_lossy(&frame.payload));
            frames.push(frame);
            if frames.last().is_some_and(&is_last) {
                return frames;
            }
        }
        panic!("the connection has ended after {frames:?}");
    }
}
