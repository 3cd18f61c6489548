//! A client's socket that moves with its connection when the connection migrates to another thread.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::{Handle, Id};

/// A socket that is registered with a Tokio runtime.
pub(super) trait TokioSocket:
    AsyncRead + AsyncWrite + Sized + Send + Unpin + 'static
{
    /// Moves the socket's registration to the current runtime.
    fn move_to_current_runtime(self) -> io::Result<Self>;
}

impl TokioSocket for TcpStream {
    fn move_to_current_runtime(self) -> io::Result<TcpStream> {
        TcpStream::from_std(self.into_std()?)
    }
}

impl TokioSocket for UnixStream {
    fn move_to_current_runtime(self) -> io::Result<UnixStream> {
        UnixStream::from_std(self.into_std()?)
    }
}

/// A socket that registers itself with whichever Tokio runtime polls it. Without this, after a connection
/// migrates to another thread, its old thread would still receive the I/O events and have to wake the new
/// thread.
pub(super) struct ClientSocket<S> {
    /// `None` if registering with a new runtime has failed.
    stream: Option<S>,
    runtime: Id,
}

impl<S: TokioSocket> ClientSocket<S> {
    /// Wraps a socket that is registered with the current runtime.
    pub(super) fn new(stream: S) -> ClientSocket<S> {
        ClientSocket { stream: Some(stream), runtime: Handle::current().id() }
    }

    fn socket_on_current_runtime(&mut self) -> io::Result<Pin<&mut S>> {
        let runtime = Handle::current().id();
        if runtime != self.runtime {
            self.stream = self.stream.take().map(S::move_to_current_runtime).transpose()?;
            self.runtime = runtime;
        }
        self.stream
            .as_mut()
            .map(Pin::new)
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, "the socket is closed"))
    }
}

impl<S: TokioSocket> AsyncRead for ClientSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.socket_on_current_runtime()?.poll_read(context, buffer)
    }
}

impl<S: TokioSocket> AsyncWrite for ClientSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.socket_on_current_runtime()?.poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket_on_current_runtime()?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket_on_current_runtime()?.poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.as_ref().is_some_and(S::is_write_vectored)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.socket_on_current_runtime()?.poll_write_vectored(context, slices)
    }
}
