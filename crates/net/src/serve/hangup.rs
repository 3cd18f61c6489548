//! Detects that the client of an HTTP/1 connection has closed its sending side.
//!
//! A client may half-close its connection after the request and wait for the response, as `nc -N` does. hyper
//! can allow that, but then reads only when it expects a request, and so never notices a client that has
//! gone. [`HangupDetectingConnection`] reads while hyper does not, and reports end of file as
//! [`HangupSignal`](kvd_api::hangup::HangupSignal).
//!
//! hyper's future completes when a connection is upgraded to a WebSocket, so
//! [`HangupDetectingConnection::wait_for_websocket_close`] waits for the stream itself to close.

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
const READ_AHEAD_BYTES_MAX: usize = 512;

/// The stream, with the bytes that were read ahead.
#[derive(Debug)]
struct ReadAheadStream<S> {
    stream: S,
    /// Bytes that were read before hyper asked for them.
    ahead: BytesMut,
    /// True if hyper is waiting for bytes. After a read that succeeded, nothing would wake it for a hangup.
    is_hyper_reading: bool,
    /// True once the stream has reached end of file, or the server has forced the connection to close.
    is_eof: bool,
    /// True once the server has forced the connection to close.
    is_cut: bool,
    /// The reader to wake when the server forces the connection to close.
    reader: Waker,
}

impl<S> ReadAheadStream<S> {
    /// Turns a blocked write into an error once the server has forced the connection to close.
    fn fail_if_cut<T>(&self, write: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if write.is_pending() && self.is_cut {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        write
    }
}

impl<S: AsyncRead + Unpin> ReadAheadStream<S> {
    /// Reads ahead if hyper is not reading. Returns true if this read reached end of file.
    ///
    /// Fails if the connection is broken.
    fn has_just_hung_up(&mut self, context: &mut Context<'_>) -> io::Result<bool> {
        if self.is_hyper_reading || self.is_eof {
            return Ok(false);
        }
        let mut buffer = [0; READ_AHEAD_BYTES_MAX];
        while !self.is_eof && self.ahead.len() < READ_AHEAD_BYTES_MAX {
            let mut read_buffer = ReadBuf::new(&mut buffer[self.ahead.len()..]);
            if Pin::new(&mut self.stream).poll_read(context, &mut read_buffer)?.is_pending() {
                break;
            }
            self.ahead.extend_from_slice(read_buffer.filled());
            self.is_eof = read_buffer.filled().is_empty();
        }
        Ok(self.is_eof)
    }
}

/// The stream that hyper reads and writes.
#[derive(Debug)]
pub(super) struct HangupDetectingStream<S> {
    input: Arc<Mutex<ReadAheadStream<S>>>,
    /// Dropping this tells the [`HangupDetectingConnection`] that the stream has closed.
    _open: oneshot::Sender<()>,
}

/// Wraps hyper's connection future, and watches its [`HangupDetectingStream`] for end of file.
pub(super) struct HangupDetectingConnection<S, C> {
    input: Arc<Mutex<ReadAheadStream<S>>>,
    connection: Pin<Box<C>>,
    hung_up: watch::Sender<bool>,
    closed: oneshot::Receiver<()>,
}

/// Creates a connection on `stream` with `connect`, and sets `hung_up` when the client closes its sending
/// side.
pub(super) fn with_hangup_detection<S, C>(
    stream: S,
    hung_up: watch::Sender<bool>,
    connect: impl FnOnce(HangupDetectingStream<S>) -> C,
) -> HangupDetectingConnection<S, C> {
    let input = Arc::new(Mutex::new(ReadAheadStream {
        stream,
        ahead: BytesMut::new(),
        is_hyper_reading: false,
        is_eof: false,
        is_cut: false,
        reader: Waker::noop().clone(),
    }));
    let (open, closed) = oneshot::channel();
    let hangup_stream = HangupDetectingStream { input: Arc::clone(&input), _open: open };
    HangupDetectingConnection {
        input,
        connection: Box::pin(connect(hangup_stream)),
        hung_up,
        closed,
    }
}

impl<S, C> HangupDetectingConnection<S, C> {
    pub(super) fn connection(&mut self) -> Pin<&mut C> {
        self.connection.as_mut()
    }

    /// If the connection was upgraded to a WebSocket, waits until that closes. If `force_close` resolves
    /// first, makes the WebSocket's reader see end of file, and its blocked writes fail.
    pub(super) async fn wait_for_websocket_close(self, force_close: impl Future<Output = ()>) {
        let HangupDetectingConnection { input, connection, closed, .. } = self;
        drop(connection);
        tokio::select! {
            // The sender is dropped with the stream and never sends.
            _ = closed => {}
            () = force_close => {
                let mut input = input.lock();
                input.is_eof = true;
                input.is_cut = true;
                input.reader.wake_by_ref();
            }
        }
    }
}

impl<S, C, E> Future for HangupDetectingConnection<S, C>
where
    S: AsyncRead + Unpin,
    C: Future<Output = Result<(), E>>,
{
    type Output = C::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<C::Output> {
        let this = self.get_mut();
        this.input.lock().is_hyper_reading = false;
        let polled = this.connection.as_mut().poll(context);
        if polled.is_ready() {
            return polled;
        }
        match this.input.lock().has_just_hung_up(context) {
            Ok(false) => {}
            Ok(true) => {
                this.hung_up.send_replace(true);
            }
            // The connection is broken, so no response can be delivered.
            Err(_) => return Poll::Ready(Ok(())),
        }
        Poll::Pending
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for HangupDetectingStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let input = &mut *self.input.lock();
        if !input.ahead.is_empty() {
            let count = input.ahead.len().min(buffer.remaining());
            buffer.put_slice(&input.ahead[..count]);
            input.ahead.advance(count);
            return Poll::Ready(Ok(()));
        }
        if input.is_eof {
            return Poll::Ready(Ok(()));
        }
        if !input.reader.will_wake(context.waker()) {
            input.reader = context.waker().clone();
        }
        let read = Pin::new(&mut input.stream).poll_read(context, buffer);
        input.is_hyper_reading = read.is_pending();
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for HangupDetectingStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let input = &mut *self.input.lock();
        let result = Pin::new(&mut input.stream).poll_write_vectored(context, slices);
        input.fail_if_cut(result)
    }

    fn is_write_vectored(&self) -> bool {
        self.input.lock().stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let input = &mut *self.input.lock();
        let result = Pin::new(&mut input.stream).poll_flush(context);
        input.fail_if_cut(result)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.input.lock().stream).poll_shutdown(context)
    }
}
