//! A [`PeerChannel`] is the connection to a peer for one kind of traffic. It connects on first use, and
//! reconnects after it breaks.
//!
//! A peer can disappear without closing its connections, for example when a pod loses its address. Requests
//! on such a connection get neither an error nor a response. Each channel detects this with HTTP/2 pings. But
//! a ping waits behind the data that was sent before it, so only the control channel, which carries nothing
//! large, can have a short timeout. If the probes on the control channel reach a different process than
//! before, all channels to the peer [disconnect](PeerChannel::disconnect).

use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Instant;

use hyper_util::rt::TokioIo;
use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::refusal::PeerRefusal;
use kvd_base::ids::MemberId;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::runtime::Handle;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::{Channel, Endpoint, Uri};
use tonic::{Request, Status};

use super::MESSAGE_BYTES_MAX;
use super::hints::{Hints, PeerAddresses};
use super::identity::Headers;
use super::resolve::{Connection, Dialer};
use crate::limits::{Limits, Purpose};

pub(crate) type Client = pb::peer_client::PeerClient<Channel>;

/// HTTP/2 flow-control window of one stream.
const WINDOW_BYTES: u32 = 8 << 20;

/// The peer that a gRPC channel connects to. Its URLs may change with the membership.
#[derive(Clone)]
pub(crate) struct Target {
    pub(crate) id: MemberId,
    /// Read again for every new connection, because a membership change may update the URLs.
    pub(crate) urls: Arc<Mutex<Vec<String>>>,
    pub(crate) dialer: Arc<dyn Dialer>,
    pub(crate) addresses: Arc<Mutex<PeerAddresses>>,
}

/// The connection to one peer for one kind of traffic.
pub(crate) struct PeerChannel {
    channel: Channel,
    client: Client,
    /// Cancelling this token closes the current connection.
    current: Arc<Mutex<CancellationToken>>,
    /// True once a probe has succeeded on the current connection. Only the connection holds a strong
    /// reference to the flag, so a closed connection never counts as verified.
    is_verified: Arc<Mutex<Weak<AtomicBool>>>,
    /// The time at which the latest attempt to connect succeeded, or the reason why it failed.
    last_dial: Arc<Mutex<Option<Result<Instant, String>>>>,
    pub(super) hints: Hints,
}

impl PeerChannel {
    /// Creates a channel without a connection. Its task runs on the current runtime.
    pub(crate) fn new(purpose: Purpose, target: &Target, limits: Limits) -> PeerChannel {
        let current = Arc::new(Mutex::new(CancellationToken::new()));
        let target = target.clone();
        let tokens = current.clone();
        let hints = Hints::new(&target.addresses, matches!(purpose, Purpose::Control));
        let dial_hints = hints.clone();
        let is_verified = Arc::<Mutex<Weak<AtomicBool>>>::default();
        let current_flag = Arc::clone(&is_verified);
        let last_dial = Arc::<Mutex<_>>::default();
        let dial_outcome = Arc::clone(&last_dial);
        let connector = tower::service_fn(move |_: Uri| {
            // Clone the cancellation token before resolving the host name, so that a `disconnect` during the
            // DNS lookup also closes this connection.
            let token = tokens.lock().clone();
            dial_hints.forget_connection();
            let urls = target.urls.lock().clone();
            let dialing = target.dialer.dial_with(target.id, urls, dial_hints.clone());
            let flag = Arc::default();
            *current_flag.lock() = Arc::downgrade(&flag);
            let dial_outcome = Arc::clone(&dial_outcome);
            async move {
                let connection = dialing.await.map_err(NotConnected);
                let outcome = connection.as_ref().map(|_| Instant::now());
                *dial_outcome.lock() = Some(outcome.map_err(ToString::to_string));
                let connection = connection?;
                Ok::<_, NotConnected>(TokioIo::new(ClosableConnection {
                    connection,
                    _is_verified: flag,
                    has_waited: false,
                    cut: Box::pin(token.cancelled_owned()),
                }))
            }
        });
        let (interval, timeout) = limits.pings(purpose);
        // tonic requires a URI, but this one is a placeholder: the connector dials the peer's real URLs.
        let channel = Endpoint::from_static("http://peer.kvd")
            .http2_keep_alive_interval(interval)
            .keep_alive_timeout(timeout)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES * 2)
            .connect_with_connector_lazy(connector);
        let client = Client::new(channel.clone())
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX);
        PeerChannel { channel, client, current, is_verified, last_dial, hints }
    }

    pub(super) fn last_dial(&self) -> Option<Result<Instant, String>> {
        self.last_dial.lock().clone()
    }

    pub(crate) fn client(&self) -> Client {
        self.client.clone()
    }

    pub(crate) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Returns true if a connection is open and a probe has succeeded on it.
    pub(super) fn is_verified(&self) -> bool {
        let flag = self.is_verified.lock().upgrade();
        flag.is_some_and(|it| it.load(Ordering::Relaxed))
    }

    /// Records that a probe has succeeded on the current connection.
    pub(super) fn mark_verified(&self) {
        if let Some(flag) = self.is_verified.lock().upgrade() {
            flag.store(true, Ordering::Relaxed);
        }
    }

    /// Closes the connection if a probe on it was refused and its address came from a host name. Another
    /// process may have taken over that address, and the next connection may find the peer elsewhere.
    pub(super) fn disconnect_if_refused(&self, failure: &Status) {
        let is_response = failure.source().is_none();
        if is_response && self.hints.connected().is_some() {
            self.disconnect();
        }
    }

    /// Closes the current connection, or the one being made. The next use connects again.
    pub(crate) fn disconnect(&self) {
        let old = std::mem::take(&mut *self.current.lock());
        old.cancel();
        *self.is_verified.lock() = Weak::new();
    }
}

/// What a background task needs to call a peer: a gRPC client, a runtime, and the request metadata that
/// identifies the cluster, the sender and the receiver.
pub(crate) struct Route {
    client: Client,
    metadata: Headers,
    pub(crate) runtime: Handle,
}

impl Route {
    /// Must be called on the tokio runtime that runs `channel`, because background calls are spawned there.
    pub(crate) fn new(channel: &PeerChannel, metadata: &Headers) -> Route {
        Route { client: channel.client(), metadata: metadata.clone(), runtime: Handle::current() }
    }

    /// Returns a gRPC client, and a request with `message` and the metadata that identifies the cluster, the
    /// sender and the receiver.
    pub(crate) fn prepare<T>(&self, message: T) -> (Client, Request<T>) {
        (self.client.clone(), with_metadata(&self.metadata, message))
    }
}

pub(crate) fn with_metadata<T>(metadata: &Headers, message: T) -> Request<T> {
    let mut request = Request::new(message);
    *request.metadata_mut() = metadata.current();
    request
}

/// Marks a failure that happened before anything was sent.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect: {0}")]
struct NotConnected(io::Error);

/// Returns true if a failed call certainly never reached the peer.
pub fn was_not_sent(status: &Status) -> bool {
    connect_error(status).is_some()
}

/// Returns true if a call failed because no process listens at the peer's address.
pub(crate) fn was_refused(status: &Status) -> bool {
    connect_error(status).is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Returns true if a call failed because its connection stopped carrying data, so that a ping went
/// unanswered.
pub fn has_stalled(status: &Status) -> bool {
    std::iter::successors(status.source(), |error| (*error).source())
        .any(|error| error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_timeout))
}

fn connect_error(status: &Status) -> Option<&io::Error> {
    std::iter::successors(status.source(), |error| (*error).source())
        .find_map(|error| Some(&error.downcast_ref::<NotConnected>()?.0))
}

/// Returns the message of the innermost error of a failed call.
pub(crate) fn innermost(status: &Status) -> String {
    if let Some(refusal @ PeerRefusal::OtherOrigin) = PeerRefusal::of(status) {
        return refusal.reason().to_owned();
    }
    let mut text = status.message().to_owned();
    let mut cause = status.source();
    while let Some(error) = cause {
        text = error.to_string();
        cause = error.source();
    }
    text
}

/// A connection that [`PeerChannel::disconnect`] can close from outside.
struct ClosableConnection {
    connection: Box<dyn Connection>,
    _is_verified: Arc<AtomicBool>,
    /// True if this connection has already yielded to other tasks since its last flush. It yields once before
    /// writing, so that small writes are combined.
    has_waited: bool,
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl ClosableConnection {
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.cut.as_mut().poll(cx) {
            Poll::Pending => Ok(()),
            Poll::Ready(()) => Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the peer has been restarted, perhaps at another address",
            )),
        }
    }

    /// Yields to other tasks once before writing, so that writes are combined. HTTP/2 produces the headers,
    /// the message and the end of a request separately, and each write could wake the peer.
    fn poll_others(&mut self, cx: &Context<'_>) -> Poll<()> {
        if std::mem::replace(&mut self.has_waited, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl AsyncRead for ClosableConnection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.connection).poll_read(cx, buffer)
    }
}

impl AsyncWrite for ClosableConnection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_others(cx));
        Pin::new(&mut self.connection).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.has_waited = false;
        Pin::new(&mut self.connection).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.connection).poll_shutdown(cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.connection.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_others(cx));
        Pin::new(&mut self.connection).poll_write_vectored(cx, slices)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::PlainDialer;

    #[tokio::test]
    async fn a_line_that_hangs_up_closes_its_connection_and_makes_another() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        let target = Target {
            id: MemberId(1),
            urls: Arc::new(Mutex::new(vec![url])),
            dialer: Arc::new(PlainDialer),
            addresses: Arc::default(),
        };
        let second = Duration::from_secs(1);
        let channel = PeerChannel::new(Purpose::Control, &target, Limits::new(second / 10, second));
        for _ in 0..2 {
            let mut client = channel.client();
            let call = tokio::spawn(async move { client.probe(pb::ProbeRequest::default()).await });
            // The server never responds, like a peer that has disappeared.
            let (mut there, _) = listener.accept().await.expect("a connection");
            let mut preface = [0; 14];
            there.read_exact(&mut preface).await.expect("HTTP/2 begins");
            channel.disconnect();
            let failed = call.await.expect("no panic").expect_err("cut");
            assert!(innermost(&failed).contains("has been restarted"));
            let mut rest = Vec::new();
            there.read_to_end(&mut rest).await.expect("it was closed");
        }
    }
}
