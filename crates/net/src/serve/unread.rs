//! Closes an HTTP/1 connection whose client has stopped reading a large message while memory is short.
//!
//! Most large responses are written in small copies, and the member can end them between two writes. An HTTP
//! chunk or a WebSocket message is handed over whole, so only closing the connection frees it. This module
//! sits on the socket, because only there is a slow client distinguishable from one that has stopped.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_member::admission::reclaim::{ClientResources, Resource};
use kvd_member::limits::SHORT_RESPONSE_BYTES;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::sleep;
use tonic::Status;

/// How long a write may be blocked before the reclaimer's own 3 seconds begin.
///
/// A blocked socket accepts data again only after its client has read about 200 kB, so 20 seconds protect a
/// client that reads 10 kB per second. A longer time would let requests that wait for this memory time out.
const GRACE: Duration = Duration::from_secs(17);

/// A stream whose blocked write fails if the member reclaims the message that is being written.
pub(super) struct ReclaimableStream<S> {
    inner: S,
    resources: ClientResources,
    /// Size of the largest buffer since the last flush. All of it stays allocated until its end is written.
    held_bytes: usize,
    reclaimed: Option<BoxFuture<'static, Status>>,
}

impl<S> ReclaimableStream<S> {
    pub(super) fn new(inner: S, resources: ClientResources) -> Self {
        ReclaimableStream { inner, resources, held_bytes: 0, reclaimed: None }
    }

    fn poll_reclaimed(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        let reclaimed = self.reclaimed.get_or_insert_with(|| {
            let resources = self.resources.clone();
            let memory = Resource::Memory(self.held_bytes as u64);
            Box::pin(async move {
                sleep(GRACE).await;
                resources.reclaimed(memory).await
            })
        });
        let status = ready!(reclaimed.as_mut().poll(context));
        self.reclaimed = None;
        Poll::Ready(status)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ReclaimableStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for ReclaimableStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.held_bytes = slices.iter().map(|slice| slice.len()).fold(self.held_bytes, usize::max);
        let result = Pin::new(&mut self.inner).poll_write_vectored(context, slices);
        if result.is_pending() && self.held_bytes > SHORT_RESPONSE_BYTES {
            return self.poll_reclaimed(context).map(|status| Err(io::Error::other(status)));
        }
        self.reclaimed = None;
        result
    }

    fn is_write_vectored(&self) -> bool {
        // Otherwise hyper would copy each chunk, and release its reservation early.
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.held_bytes = 0;
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}
