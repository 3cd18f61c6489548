//! Runs long reads, and reads that wait for the disk, away from the threads that serve connections.
//!
//! The threads for long reads have a lower priority, because puts and small reads should not wait for them
//! when the CPUs are busy. Short reads that miss the page cache have a separate queue, so they never wait
//! behind a list. Clients take turns in each queue.

use std::sync::{Arc, LazyLock};

use kvd_base::tasks::{self, Task};
use kvd_mvcc::Store;
use kvd_state::error::{Error, Result};
use tokio::runtime::{Handle, Runtime};
use tokio::task::JoinError;

use super::context::MemberContext;
use crate::admission::{ClientId, Turns};
use crate::limits;

/// Niceness of the threads for long reads. They get a third of the time of another busy thread.
const NICENESS: i32 = 5;

/// Cost of a turn besides its bytes.
const TURN_COST: u64 = 64 * 1024;

/// Places for long reads. More at once would only take time from short requests.
static PLACES: LazyLock<Arc<Turns>> = LazyLock::new(Turns::for_each_cpu);

/// Places for decoding and compressing long messages.
static CODEC_PLACES: LazyLock<Arc<Turns>> = LazyLock::new(Turns::for_each_cpu);

/// Places for short reads that wait for the disk. The log's syncs would queue behind more of them.
static DISK_PLACES: LazyLock<Arc<Turns>> = LazyLock::new(|| Turns::new(32));

/// The threads for long reads.
static THREADS: LazyLock<Runtime> = LazyLock::new(|| {
    let threads = tokio::runtime::Builder::new_current_thread()
        .thread_name("long-reads")
        .on_thread_start(|| {
            // On Linux this is for the calling thread alone.
            if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
                tracing::debug!(%error, "long reads have the priority of other threads");
            }
        })
        .build();
    threads.expect("a runtime without drivers asks the system for nothing")
});

/// Gives up the wait for a turn when the caller leaves.
struct AbortOnDrop<T>(Task<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Runs a part of a long read on a thread that may block, when it is the client's turn. `bytes` is about as
/// much as it handles. `read` must not wait for anything but the disk.
pub async fn in_turn<T: Send + 'static>(
    client: ClientId,
    bytes: u64,
    read: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    queue(&PLACES, THREADS.handle().clone(), client, bytes, read).await
}

/// Does the same for `work` on a message, which reads no file and so must not wait behind the disk.
pub async fn transcode<T: Send + 'static>(
    client: ClientId,
    bytes: u64,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    queue(&CODEC_PLACES, THREADS.handle().clone(), client, bytes, work).await
}

/// Runs a short read that has [missed the page cache](kvd_mvcc::cached_only) on a thread that may block.
pub async fn read_from_disk<T: Send + 'static>(
    client: ClientId,
    read: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    queue(&DISK_PLACES, Handle::current(), client, 0, read).await
}

async fn queue<T: Send + 'static>(
    places: &'static Arc<Turns>,
    threads: Handle,
    client: ClientId,
    bytes: u64,
    read: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    // A task of its own, because the caller is not polled while its client does not read. It would keep
    // its place, and no other read could begin.
    let mut task = AbortOnDrop(tasks::spawn(async move {
        let turn = places.take(client, 1, TURN_COST + bytes).await;
        // The work goes on if the caller gives up, so it keeps its place until it is done.
        tasks::spawn_blocking_on(&threads, move || {
            let _turn = turn;
            read()
        })
        .await
    }));
    (&mut task.0).await.flatten().map_err(unfinished)?
}

/// Runs a read of unknown size [in its turn](in_turn).
pub async fn read_off_thread<T: Send + 'static>(
    store: &Store,
    client: ClientId,
    read: impl FnOnce(&Store) -> Result<T> + Send + 'static,
) -> Result<T> {
    let store = store.clone();
    in_turn(client, limits::INLINE_RANGE_BYTES as u64, move || read(&store)).await
}

impl MemberContext {
    /// Runs `scan`, which reads the whole store, in its turn. A caller that leaves before that costs nothing.
    ///
    /// Errors: those of `scan`.
    pub async fn scan<T: Send + 'static>(
        &self,
        scan: impl FnOnce(&Store) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let scans = &self.requests.scans;
        let turn = scans.take(ClientId::default(), 1, 1).await;
        off_thread(&self.store, move |store| {
            let _turn = turn;
            scan(store)
        })
        .await
    }
}

/// Runs `read` on a thread that may block.
pub async fn off_thread<T: Send + 'static>(
    store: &Store,
    read: impl FnOnce(&Store) -> Result<T> + Send + 'static,
) -> Result<T> {
    let store = store.clone();
    blocking(move || read(&store)).await
}

/// Runs `work` on a thread that may block.
pub async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    tasks::spawn_blocking(work).await.map_err(unfinished)?
}

/// Converts the panic or cancellation of a task to an internal error.
pub fn unfinished(error: JoinError) -> Error {
    Error::Internal(format!("work on another thread did not finish: {error}"))
}
