//! Runs long reads of the store away from the threads that serve connections.
//!
//! Their threads have a lower priority, because puts and small reads should not wait for them when the
//! CPUs are busy. Clients take turns at them. The first read of a connection has places of its own, so it
//! never waits for a connection that has many reads under way.

use std::collections::HashSet;
use std::sync::{Arc, LazyLock};

use kvd_mvcc::Store;
use parking_lot::Mutex;
use tokio::runtime::Runtime;
use tokio_util::task::AbortOnDropHandle;

use crate::admission::{ClientId, Turns};
use crate::error::{Error, Result};
use crate::limits;

/// Niceness of the threads for long reads. They get a third of the time of another busy thread.
const NICENESS: i32 = 5;

/// Cost of a turn besides its bytes.
const TURN_COST: u64 = 64 * 1024;

/// Places for the first read of a connection, and for further ones. More at once would only take time from
/// short requests.
static FIRST_PLACES: LazyLock<Arc<Turns>> = LazyLock::new(Turns::for_each_cpu);
static FURTHER_PLACES: LazyLock<Arc<Turns>> = LazyLock::new(Turns::for_each_cpu);

/// The connections whose first read is under way.
static READING: LazyLock<Mutex<HashSet<ClientId>>> = LazyLock::new(Mutex::default);

/// The first read of a connection, until it is dropped.
struct FirstRead(ClientId);

impl Drop for FirstRead {
    fn drop(&mut self) {
        READING.lock().remove(&self.0);
    }
}

/// The threads for long reads. `None` if the system does not allow more threads.
static THREADS: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let threads = tokio::runtime::Builder::new_current_thread()
        .thread_name("long-reads")
        .on_thread_start(|| {
            // On Linux this is for the calling thread alone.
            if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
                tracing::debug!(%error, "long reads have the priority of other threads");
            }
        })
        .build();
    threads
        .inspect_err(|error| tracing::warn!(%error, "there are no threads for long reads"))
        .ok()
});

/// Runs a part of a long read on a thread that may block, when it is the client's turn. `bytes` is about as
/// much as it handles. `read` must not wait for anything but the disk.
pub(crate) async fn in_turn<T: Send + 'static>(
    client: ClientId,
    bytes: u64,
    read: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    // A task of its own, because the caller is not polled while its client does not read. It would keep
    // its place, and no other long read could begin.
    let reading = AbortOnDropHandle::new(tokio::spawn(async move {
        let is_first = READING.lock().insert(client);
        let first = is_first.then(|| FirstRead(client));
        let places = if is_first {
            &FIRST_PLACES
        } else {
            &FURTHER_PLACES
        };
        let turn = places.take(client, 1, TURN_COST + bytes).await;
        // The work goes on if the caller gives up, so it keeps its place until it is done.
        let read = move || {
            let _places = (turn, first);
            read()
        };
        match &*THREADS {
            Some(threads) => threads.spawn_blocking(read).await,
            None => tokio::task::spawn_blocking(read).await,
        }
    }));
    finished(reading.await.flatten())
}

/// Runs a read of unknown size [in its turn](in_turn).
pub(crate) async fn read_off_thread<T: Send + 'static>(
    store: &Store,
    client: ClientId,
    read: impl FnOnce(&Store) -> Result<T> + Send + 'static,
) -> Result<T> {
    let store = store.clone();
    in_turn(client, limits::INLINE_RANGE_BYTES as u64, move || {
        read(&store)
    })
    .await
}

/// Runs `read` on a thread that may block.
pub(crate) async fn off_thread<T: Send + 'static>(
    store: &Store,
    read: impl FnOnce(&Store) -> Result<T> + Send + 'static,
) -> Result<T> {
    let store = store.clone();
    blocking(move || read(&store)).await
}

/// Runs `work` on a thread that may block.
pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    finished(tokio::task::spawn_blocking(work).await)
}

fn finished<T>(read: std::result::Result<Result<T>, tokio::task::JoinError>) -> Result<T> {
    read.unwrap_or_else(|error| {
        Err(Error::Internal(format!(
            "work on another thread did not finish: {error}"
        )))
    })
}
