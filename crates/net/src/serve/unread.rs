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
use kvd_member::limits::{MEMORY_WAIT, SHORT_RESPONSE_BYTES};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep};
use tonic::Status;

/// After this long, the kernel's buffers are full, so further progress shows that the client is reading.
const BUFFERS_FULL_AFTER: Duration = Duration::from_secs(1);
/// The time for which a write to an unknown client may block before the reclaimer's own 3 seconds begin.
///
/// A blocked socket accepts data again only after its client has read about 200 kB, so 10 seconds protect a
/// client that reads 20 kB per second. Other watchers wait this long for the memory of a paused client.
const FIRST_GRACE: Duration = Duration::from_secs(7);

/// A stream whose blocked write fails if the member reclaims the message that is being written.
pub(super) struct ReclaimableStream<S> {
    inner: S,
    resources: ClientResources,
    /// Size of the largest buffer since the last flush. All of it stays allocated until its end is written.
    held_bytes: usize,
    /// When the first write since the last flush was blocked.
    blocked_at: Option<Instant>,
    /// Extra time before the message can be reclaimed. It grows once the client has shown that it reads.
    grace: Duration,
    reclaimed: Option<BoxFuture<'static, Status>>,
}

impl<S> ReclaimableStream<S> {
    pub(super) fn new(inner: S, resources: ClientResources) -> Self {
        ReclaimableStream {
            inner,
            resources,
            held_bytes: 0,
            blocked_at: None,
            grace: FIRST_GRACE,
            reclaimed: None,
        }
    }

    fn poll_reclaimed(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        self.blocked_at.get_or_insert_with(Instant::now);
        let reclaimed = self.reclaimed.get_or_insert_with(|| {
            let resources = self.resources.clone();
            let memory = Resource::Memory(self.held_bytes as u64);
            let grace = sleep(self.grace);
            Box::pin(async move {
                grace.await;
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
        if self.blocked_at.is_some_and(|at| at.elapsed() >= BUFFERS_FULL_AFTER) {
            self.grace = MEMORY_WAIT;
        }
        result
    }

    fn is_write_vectored(&self) -> bool {
        // Otherwise hyper would copy each chunk, and release its reservation early.
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.held_bytes = 0;
        self.blocked_at = None;
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}
