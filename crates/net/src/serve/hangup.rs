//! Notices that the client of an HTTP/1 connection has sent its last byte.
//!
//! A client may close its half of the connection after its request and wait for the response, as `nc -N`
//! does. hyper allows that, but then it does not notice a client that is gone, because it reads only when
//! it expects a request. [`HangupConnection`] reads in its place, and reports the end of the client's data
//! ([`HungUp`](kvd_api::hangup::HungUp)).
//!
//! hyper gives up a connection that becomes a websocket. [`HangupConnection::websocket`] waits for its end.

use std::future::Future;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{oneshot, watch};

/// Maximum number of bytes that are read before hyper asks for them.
const AHEAD_MAX: usize = 512;

/// The stream, with the bytes that were read ahead.
#[derive(Debug)]
struct Input<S> {
    stream: S,
    /// Bytes that were read before hyper asked for them.
    ahead: BytesMut,
    /// True if hyper has asked for bytes since it was last polled.
    is_wanted: bool,
    /// True after the last byte.
    is_over: bool,
    /// The reader to wake when the connection is cut.
    reader: Waker,
}

impl<S: AsyncRead + Unpin> Input<S> {
    /// Reads in hyper's place. Returns true if the client has sent its last byte.
    ///
    /// Fails if the connection is broken.
    fn listen(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        if self.is_wanted || self.is_over || !self.ahead.is_empty() {
            return Ok(false);
        }
        let mut buffer = [0; AHEAD_MAX];
        let mut piece = ReadBuf::new(&mut buffer);
        if let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(context, &mut piece) {
            read?;
            self.ahead.extend_from_slice(piece.filled());
            self.is_over = piece.filled().is_empty();
        }
        Ok(self.is_over)
    }
}

/// The stream that hyper reads and writes.
#[derive(Debug)]
pub(super) struct HangupStream<S> {
    input: Arc<Mutex<Input<S>>>,
    /// Dropped with the stream.
    _open: oneshot::Sender<()>,
}

/// A connection on a [`HangupStream`] stream.
pub(super) struct HangupConnection<S, C> {
    input: Arc<Mutex<Input<S>>>,
    connection: Pin<Box<C>>,
    hung_up: watch::Sender<bool>,
    closed: oneshot::Receiver<()>,
}

/// Makes a connection on `stream` by `connect`. Sets `hung_up` when the client has sent its last byte.
pub(super) fn overheard<S, C>(
    stream: S,
    hung_up: watch::Sender<bool>,
    connect: impl FnOnce(HangupStream<S>) -> C,
) -> HangupConnection<S, C> {
    let input = Arc::new(Mutex::new(Input {
        stream,
        ahead: BytesMut::new(),
        is_wanted: false,
        is_over: false,
        reader: Waker::noop().clone(),
    }));
    let (open, closed) = oneshot::channel();
    let listened = HangupStream { input: Arc::clone(&input), _open: open };
    HangupConnection { input, connection: Box::pin(connect(listened)), hung_up, closed }
}

impl<S, C> HangupConnection<S, C> {
    pub(super) fn connection(&mut self) -> Pin<&mut C> {
        self.connection.as_mut()
    }

    /// Waits for the end of the websocket that the connection may have become. After `cut` it reads
    /// an end of the stream.
    pub(super) async fn websocket(self, cut: impl Future<Output = ()>) {
        let HangupConnection { input, connection, closed, .. } = self;
        drop(connection);
        tokio::select! {
            // The sender is dropped with the stream and never sends.
            _ = closed => {}
            () = cut => {
                let mut input = input.lock();
                input.is_over = true;
                input.reader.wake_by_ref();
            }
        }
    }
}

impl<S, C, E> Future for HangupConnection<S, C>
where
    S: AsyncRead + Unpin,
    C: Future<Output = Result<(), E>>,
{
    type Output = C::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<C::Output> {
        let this = self.get_mut();
        this.input.lock().is_wanted = false;
        let polled = this.connection.as_mut().poll(context);
        if polled.is_ready() {
            return polled;
        }
        match this.input.lock().listen(context) {
            Ok(false) => {}
            Ok(true) => {
                this.hung_up.send_replace(true);
            }
            // Nothing can be answered any more.
            Err(_) => return Poll::Ready(Ok(())),
        }
        Poll::Pending
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HangupStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let input = &mut *self.input.lock();
        input.is_wanted = true;
        if !input.ahead.is_empty() {
            let count = input.ahead.len().min(buffer.remaining());
            buffer.put_slice(&input.ahead[..count]);
            input.ahead.advance(count);
            return Poll::Ready(Ok(()));
        }
        if input.is_over {
            return Poll::Ready(Ok(()));
        }
        if !input.reader.will_wake(context.waker()) {
            input.reader = context.waker().clone();
        }
        Pin::new(&mut input.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HangupStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.input.lock().stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.input.lock().stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.input.lock().stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.input.lock().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.input.lock().stream).poll_shutdown(context)
    }
}
