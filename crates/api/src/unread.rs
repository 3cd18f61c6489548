//! Frees the memory of an answer that its client does not read.
//!
//! A connection does not poll an answer while its client has no room for it. So a task of its own watches the
//! answer, and drops it after a deadline. The connection gets short copies, because a slice would keep a
//! whole piece in memory.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use futures_util::stream::{self, BoxStream, StreamExt};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tonic::Status;

/// Time for which a client may pause in the middle of a long message.
pub const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Maximum size of the copies, in bytes.
const COPY_BYTES: usize = 64 * 1024;
/// Time between two checks.
const CHECK: Duration = Duration::from_secs(1);

/// The pieces of an answer. An error is the last item.
pub type Pieces = BoxStream<'static, Result<Bytes, Status>>;

struct Sending {
    /// `None` after the deadline.
    pieces: Option<Pieces>,
    /// The unsent part of the current piece.
    rest: Bytes,
    /// The time of the last copy. `None` while the client waits for the server.
    sent_at: Option<Instant>,
}

/// Ends the task when the answer is dropped.
struct Watchdog(JoinHandle<()>);

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Returns the bytes of `pieces`. Drops them when `is_too_long` returns true for the time since the client
/// last read. The answer then ends with the status that `end` returns.
pub fn with_deadline(
    pieces: Pieces,
    is_too_long: impl Fn(Duration) -> bool + Send + 'static,
    end: fn() -> Status,
) -> Pieces {
    let sending = Arc::new(Mutex::new(Sending {
        pieces: Some(pieces),
        rest: Bytes::new(),
        sent_at: Some(Instant::now()),
    }));
    let watched = Arc::downgrade(&sending);
    let watchdog = Watchdog(tokio::spawn(async move {
        loop {
            sleep(CHECK).await;
            let Some(sending) = watched.upgrade() else {
                return;
            };
            let mut sending = lock(&sending);
            if sending.sent_at.is_some_and(|at| is_too_long(at.elapsed())) {
                (sending.pieces, sending.rest) = (None, Bytes::new());
                return;
            }
        }
    }));
    let copies = stream::poll_fn(move |context| {
        let _until_sent = &watchdog;
        lock(&sending).poll_copy(context, end)
    });
    copies.boxed()
}

/// Returns `bytes`, which keep `kept` until the last slice of them is dropped.
pub fn keeping(bytes: impl Into<Bytes>, kept: impl Send + 'static) -> Bytes {
    struct Keeping<T> {
        bytes: Bytes,
        _kept: T,
    }
    impl<T> AsRef<[u8]> for Keeping<T> {
        fn as_ref(&self) -> &[u8] {
            &self.bytes
        }
    }
    Bytes::from_owner(Keeping {
        bytes: bytes.into(),
        _kept: kept,
    })
}

fn lock(sending: &Mutex<Sending>) -> MutexGuard<'_, Sending> {
    sending.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Sending {
    fn poll_copy(
        &mut self,
        context: &mut Context<'_>,
        end: fn() -> Status,
    ) -> Poll<Option<Result<Bytes, Status>>> {
        let Some(pieces) = &mut self.pieces else {
            self.pieces = Some(stream::empty().boxed());
            return Poll::Ready(Some(Err(end())));
        };
        while self.rest.is_empty() {
            (self.rest, self.sent_at) = (Bytes::new(), None);
            match ready!(pieces.poll_next_unpin(context)) {
                Some(Ok(piece)) => self.rest = piece,
                last => return Poll::Ready(last),
            }
        }
        let copy = Bytes::copy_from_slice(&self.rest[..self.rest.len().min(COPY_BYTES)]);
        self.rest.advance(copy.len());
        self.sent_at = Some(Instant::now());
        Poll::Ready(Some(Ok(copy)))
    }
}
