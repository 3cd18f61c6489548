//! Keeps idle threads in the blocking pool of a runtime.
//!
//! tokio panics if it cannot start a thread for blocking work and has none. With spare threads, the work
//! takes one of them, or waits for one. tokio has no minimum pool size, and any idle timeout would end all
//! spares while the process is paused. These threads therefore never exit, so work that clients can multiply
//! belongs in a bounded pool instead.

use std::sync::Arc;
use std::time::Duration;

use kvd_base::tasks;
use parking_lot::RwLock;
use tokio::runtime::{Builder, Handle};

use super::pool;

/// Enough for a background check, a snapshot transfer, and taking over from a thread that does long work.
const SPARE_THREADS: usize = 3;
const RELEASE_INTERVAL: Duration = Duration::from_secs(10);

/// Returns the builder of a runtime that keeps its [spare threads](start_spare_threads).
pub fn runtime_builder(name: &str, threads: usize) -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(threads).thread_name(name).thread_keep_alive(Duration::MAX).enable_all();
    builder
}

/// Starts the spare threads of the current runtime and the first thread of each pool, as far as the system
/// allows. Call it after starting the threads without which the member cannot run.
pub fn reserve_threads() {
    start_spare_threads(&Handle::current());
    pool::start_all();
    tasks::spawn(release_freed_memory());
}

/// On a quiet member, the allocator returns freed memory to the system only when a thread exits. The spares
/// never do, so this starts a thread for that purpose.
async fn release_freed_memory() {
    let mut ticks = kvd_raft::ticks::ticks(RELEASE_INTERVAL);
    ticks.tick().await;
    loop {
        ticks.tick().await;
        // The allocator ignores a thread that has allocated nothing.
        let allocate = || drop(std::hint::black_box(Box::new(0_u8)));
        if let Err(error) =
            std::thread::Builder::new().name("release-memory".into()).spawn(allocate)
        {
            tracing::debug!(%error, "cannot start the thread that releases freed memory");
        }
    }
}

/// Gives `runtime` a few idle threads for blocking work.
pub fn start_spare_threads(runtime: &Handle) {
    // No job ends before all are submitted, so each wakes or starts a different thread.
    let gate = Arc::new(RwLock::new(()));
    let _closed = gate.write();
    for _ in 0..SPARE_THREADS {
        let gate = Arc::clone(&gate);
        tasks::spawn_blocking_on(runtime, move || drop(gate.read()));
    }
}
