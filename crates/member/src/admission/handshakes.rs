//! Computes a surge of TLS handshakes on separate threads, so that no request waits behind them.
//!
//! A job only computes the answer to a complete ClientHello, so a slow client holds no thread. Each kind of
//! [`Origin`] has a queue, and the queues take turns. A probe thus passes a fleet of gRPC clients.

use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::ClientId;
use super::queue::{FairQueue, QueueId};
use crate::resources::pool::{HANDSHAKES, Job};

static QUEUE: LazyLock<Mutex<FairQueue<Job>>> = LazyLock::new(|| Mutex::new(FairQueue::new()));

/// The properties of a client that select the queue for its handshake.
#[derive(Clone, Copy)]
pub struct Origin {
    /// True if it offers HTTP/2 but not HTTP/1.1, as gRPC libraries do.
    pub is_grpc: bool,
    pub is_local: bool,
}

/// Runs `work` in its turn, unless the caller has given up. Returns `None` if it panics.
pub async fn compute<T: Send + 'static>(
    origin: Origin,
    work: impl FnOnce() -> T + Send + 'static,
) -> Option<T> {
    let (sender, receiver) = oneshot::channel();
    // The caller owns the work, so that an evicted connection is closed at once.
    let owner = Arc::new(Mutex::new(Some(Box::new(work))));
    let work = Arc::downgrade(&owner);
    let job = move || {
        if let Some(work) = work.upgrade().and_then(|work| work.lock().take()) {
            let _gone = sender.send(work());
        }
    };
    let id = ClientId { client: origin.is_grpc.into(), connection: origin.is_local.into() };
    QUEUE.lock().push(QueueId::Connection(id), 1, Box::new(job));
    // The thread picks the next job itself. A permit would make each job wait for a busy client thread.
    HANDSHAKES.spawn(Box::new(|| {
        let next = QUEUE.lock().pop();
        if let Some(job) = next {
            job();
        }
    }));
    receiver.await.ok()
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use futures_util::{FutureExt, poll};

    use super::*;

    #[tokio::test]
    async fn a_probe_passes_a_fleet() {
        crate::resources::reserve_threads();
        let mut releases = Vec::new();
        let mut fleet = Vec::new();
        for _ in 0..50 {
            let (release, hold) = mpsc::channel::<()>();
            let origin = Origin { is_grpc: true, is_local: false };
            let mut handshake = compute(origin, move || hold.recv()).boxed();
            assert!(poll!(&mut handshake).is_pending());
            releases.push(release);
            fleet.push(handshake);
        }
        drop(fleet.pop());
        assert!(releases[49].send(()).is_err(), "the queue holds the work of a caller that left");
        let probe = compute(Origin { is_grpc: false, is_local: false }, || 7);
        let probe = tokio::time::timeout(Duration::from_secs(60), probe);
        let (answer, ()) = tokio::join!(probe, async { drop(releases.drain(..5)) });
        assert_eq!(answer, Ok(Some(7)));
    }
}
