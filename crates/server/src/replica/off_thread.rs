//! Runs long reads of the store away from the threads that serve connections.
//!
//! Their threads have a lower priority, because puts and small reads should not wait for them when the
//! CPUs are busy.

use std::sync::LazyLock;
use std::thread::available_parallelism;

use kvd_mvcc::Store;
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;

use crate::error::{Error, Result};

/// Niceness of the threads for long reads. They get a third of the time of another busy thread.
const NICENESS: i32 = 5;

/// Places for long reads, one for each CPU. More at once would only take time from short requests.
static PLACES: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(available_parallelism().map_or(1, usize::from)));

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

/// Runs a part of a long read on a thread that may block, when there is a place for it. `read` must not
/// wait for anything but the disk.
pub(crate) async fn read_off_thread<T: Send + 'static>(
    store: &Store,
    read: impl FnOnce(&Store) -> Result<T> + Send + 'static,
) -> Result<T> {
    let store = store.clone();
    // A task of its own, because the caller is not polled while its client does not read. It would keep
    // its place, and no other long read could begin.
    let reading = tokio::spawn(async move {
        let _place = PLACES.acquire().await;
        let read = move || read(&store);
        match &*THREADS {
            Some(threads) => threads.spawn_blocking(read).await,
            None => tokio::task::spawn_blocking(read).await,
        }
    });
    finished(reading.await.flatten())
}

/// Runs `read` on a thread that may block.
pub(crate) async fn off_thread<T: Send + 'static>(
    store: &Store,
    read: impl FnOnce(&Store) -> Result<T> + Send + 'static,
) -> Result<T> {
    let store = store.clone();
    finished(tokio::task::spawn_blocking(move || read(&store)).await)
}

fn finished<T>(read: std::result::Result<Result<T>, tokio::task::JoinError>) -> Result<T> {
    read.unwrap_or_else(|error| Err(Error::Internal(format!("a read did not finish: {error}"))))
}
