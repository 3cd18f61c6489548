//! Runs long reads of the store away from the threads that serve connections.
//!
//! Their threads have a lower priority, because puts and small reads should not wait for them when the
//! CPUs are busy. Clients take turns at them.

use std::any::Any;
use std::sync::{Arc, LazyLock};

use kvd_mvcc::Store;
use tokio::runtime::Runtime;
use tokio::task::JoinError;
use tokio_util::task::AbortOnDropHandle;

use super::context::MemberContext;
use crate::admission::{ClientId, Turns};
use crate::error::{Error, Result};
use crate::limits;

/// Niceness of the threads for long reads. They get a third of the time of another busy thread.
const NICENESS: i32 = 5;

/// Cost of a turn besides its bytes.
const TURN_COST: u64 = 64 * 1024;

/// Places for long reads. More at once would only take time from short requests.
static PLACES: LazyLock<Arc<Turns>> = LazyLock::new(Turns::for_each_cpu);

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

/// Work without its type. Otherwise tokio's code for tasks would be compiled once for each caller.
type Work = Box<dyn FnOnce() -> Output + Send>;
type Output = Result<Box<dyn Any + Send>>;

fn erase<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Work {
    Box::new(|| Ok(Box::new(work()?)))
}

/// Runs a part of a long read on a thread that may block, when it is the client's turn. `bytes` is about as
/// much as it handles. `read` must not wait for anything but the disk.
pub(crate) async fn in_turn<T: Send + 'static>(
    client: ClientId,
    bytes: u64,
    read: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    finished(spawn_in_turn(client, bytes, erase(read)).await.flatten())
}

fn spawn_in_turn(
    client: ClientId,
    bytes: u64,
    read: Work,
) -> AbortOnDropHandle<Result<Output, JoinError>> {
    // A task of its own, because the caller is not polled while its client does not read. It would keep
    // its place, and no other long read could begin.
    AbortOnDropHandle::new(tokio::spawn(async move {
        let turn = PLACES.take(client, 1, TURN_COST + bytes).await;
        // The work goes on if the caller gives up, so it keeps its place until it is done.
        THREADS
            .spawn_blocking(move || {
                let _turn = turn;
                read()
            })
            .await
    }))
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
    finished(tokio::task::spawn_blocking(erase(work)).await)
}

fn finished<T: 'static>(output: Result<Output, JoinError>) -> Result<T> {
    let value = output.map_err(unfinished)??;
    Ok(*value.downcast().expect("the caller has erased this type"))
}

pub(crate) fn unfinished(error: JoinError) -> Error {
    Error::Internal(format!("work on another thread did not finish: {error}"))
}
