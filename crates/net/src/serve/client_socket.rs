//! A client's socket, which follows its connection to another thread.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpStream, UnixStream};
use tokio::runtime::{Handle, Id};

/// A stream that a runtime watches.
pub(super) trait Watched: AsyncRead + AsyncWrite + Sized + Send + Unpin + 'static {
    /// Lets the current runtime watch it.
    fn register(self) -> io::Result<Self>;
}

impl Watched for TcpStream {
    fn register(self) -> io::Result<TcpStream> {
        TcpStream::from_std(self.into_std()?)
    }
}

impl Watched for UnixStream {
    fn register(self) -> io::Result<UnixStream> {
        UnixStream::from_std(self.into_std()?)
    }
}

/// A socket that is watched by the runtime that uses it. Otherwise another thread would wake this one for
/// each request.
pub(super) struct ClientSocket<S> {
    /// `None` after it could not be moved.
    stream: Option<S>,
    runtime: Id,
}

impl<S: Watched> ClientSocket<S> {
    /// Takes a stream that the current runtime watches.
    pub(super) fn new(stream: S) -> ClientSocket<S> {
        ClientSocket { stream: Some(stream), runtime: Handle::current().id() }
    }

    fn here(&mut self) -> io::Result<Pin<&mut S>> {
        let runtime = Handle::current().id();
        if runtime != self.runtime {
            self.stream = self.stream.take().map(S::register).transpose()?;
            self.runtime = runtime;
        }
        self.stream
            .as_mut()
            .map(Pin::new)
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, "the socket is closed"))
    }
}

impl<S: Watched> AsyncRead for ClientSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.here()?.poll_read(context, buffer)
    }
}

impl<S: Watched> AsyncWrite for ClientSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.here()?.poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.here()?.poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.here()?.poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.as_ref().is_some_and(S::is_write_vectored)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.here()?.poll_write_vectored(context, slices)
    }
}
