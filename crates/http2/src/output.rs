//! Buffers a connection's outgoing bytes, so that many frames go out in one write.

use std::cell::Cell;
use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes};
use tokio::io::AsyncWrite;

/// With this many bytes unsent, the connection stops reading frames and polling streams.
const OUTPUT_FULL_BYTES: usize = 64 * 1024;
/// Payloads of at least this many bytes are queued by reference instead of being copied.
const ZERO_COPY_BYTES_MIN: usize = 4 * 1024;
/// Maximum number of slices in one vectored write.
const WRITE_SLICES_MAX: usize = 32;
/// Maximum capacity of an empty output buffer that is kept for reuse, in bytes.
const SPARE_BUFFER_BYTES_MAX: usize = 2 * OUTPUT_FULL_BYTES;

thread_local! {
    /// An empty output buffer that this thread's connections reuse, so that idle connections need not keep
    /// one each.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The bytes to send: first `chunks`, then `buffer`.
#[derive(Debug, Default)]
pub(crate) struct OutputBuffer {
    chunks: VecDeque<Bytes>,
    buffer: Vec<u8>,
    /// Number of bytes at the front of the buffer that were sent.
    sent: usize,
    unsent_bytes: usize,
    /// True if the socket was written to since its last flush. TLS may buffer data until then.
    needs_flush: bool,
}

impl OutputBuffer {
    /// Lets `write` append to the buffer.
    pub(crate) fn append_with(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        if self.buffer.capacity() == 0 {
            self.buffer = SPARE_BUFFER.take();
        }
        let before = self.buffer.len();
        write(&mut self.buffer);
        self.unsent_bytes += self.buffer.len() - before;
    }

    /// Adds a payload, without a copy if it is large.
    pub(crate) fn push_payload(&mut self, payload: Bytes) {
        if payload.len() < ZERO_COPY_BYTES_MIN {
            return self.append_with(|out| out.extend_from_slice(&payload));
        }
        if self.sent < self.buffer.len() {
            let mut chunk = Bytes::from(std::mem::take(&mut self.buffer));
            chunk.advance(std::mem::take(&mut self.sent));
            self.chunks.push_back(chunk);
        }
        self.unsent_bytes += payload.len();
        self.chunks.push_back(payload);
    }

    pub(crate) fn unsent_bytes(&self) -> usize {
        self.unsent_bytes
    }

    /// Returns true if no more frames should be produced until the client has read some.
    pub(crate) fn is_full(&self) -> bool {
        self.unsent_bytes >= OUTPUT_FULL_BYTES
    }

    /// Drops everything, as if the client had read it.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(crate) fn clear(&mut self) {
        *self = OutputBuffer::default();
    }

    /// Writes and flushes all unsent bytes.
    pub(crate) fn poll_send<S>(
        &mut self,
        stream: &mut S,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>>
    where
        S: AsyncWrite + Unpin,
    {
        while self.unsent_bytes > 0 {
            let rest = &self.buffer[self.sent..];
            let sent = if self.chunks.is_empty() {
                ready!(Pin::new(&mut *stream).poll_write(context, rest))?
            } else {
                let mut slices = [IoSlice::new(&[]); WRITE_SLICES_MAX];
                let chunks = self.chunks.iter().map(Bytes::as_ref).chain([rest]);
                let count = slices
                    .iter_mut()
                    .zip(chunks)
                    .map(|(slice, chunk)| *slice = IoSlice::new(chunk))
                    .count();
                ready!(Pin::new(&mut *stream).poll_write_vectored(context, &slices[..count]))?
            };
            if sent == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.advance(sent);
            self.needs_flush = true;
        }
        if self.needs_flush {
            ready!(Pin::new(stream).poll_flush(context))?;
            self.needs_flush = false;
        }
        Poll::Ready(Ok(()))
    }

    fn advance(&mut self, mut sent: usize) {
        self.unsent_bytes -= sent;
        while let Some(chunk) = self.chunks.front_mut() {
            if sent < chunk.len() {
                return chunk.advance(sent);
            }
            sent -= chunk.len();
            self.chunks.pop_front();
        }
        self.sent += sent;
        debug_assert_eq!(
            self.unsent_bytes,
            self.buffer.len() - self.sent,
            "the unsent bytes are miscounted"
        );
        if self.sent == self.buffer.len() {
            self.sent = 0;
            let mut buffer = std::mem::take(&mut self.buffer);
            if buffer.capacity() <= SPARE_BUFFER_BYTES_MAX {
                buffer.clear();
                SPARE_BUFFER.set(buffer);
            }
        }
    }
}
