//! The threads of the backup.
//!
//! The backup has its own threads because its I/O may hang. They run at a reduced priority, so that
//! compression and encryption do not delay client requests.

use std::io;
use std::sync::{Arc, Weak};

use kvd_member::resources::{runtime_builder, start_spare_threads};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

/// The nice value of the backup threads, which is the same as for long-running reads.
const NICENESS: i32 = 5;

/// The threads of the backup. Dropping this stops them without waiting.
pub(crate) struct Threads {
    runtime: Arc<SharedRuntime>,
    /// Cancelled on drop. Blocking work must check it regularly.
    pub(crate) stop: CancellationToken,
}

/// A runtime that shuts down in the background when its last owner drops it.
pub(crate) struct SharedRuntime(Option<Runtime>);

impl Drop for SharedRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

impl Threads {
    /// Starts the threads. `run_guard` is released when the last thread has exited.
    pub(crate) fn start(run_guard: OwnedMutexGuard<()>) -> io::Result<Threads> {
        let runtime = runtime_builder("backup", 1)
            .on_thread_start(move || {
                // Every thread holds this closure, so the lock is released only when the last thread exits.
                let _run_guard = &run_guard;
                kvd_backup::allow_folder_io_on_runtime();
                if let Err(error) = kvd_os::set_thread_niceness(NICENESS) {
                    tracing::debug!(%error, "cannot lower the priority of the backup threads");
                }
            })
            .build()?;
        start_spare_threads(runtime.handle());
        let runtime = Arc::new(SharedRuntime(Some(runtime)));
        Ok(Threads { runtime, stop: CancellationToken::new() })
    }

    pub(crate) fn handle(&self) -> &Handle {
        self.runtime.0.as_ref().expect("it is there until the drop").handle()
    }

    /// Returns a reference that a request upgrades while it runs. Another thread may be polling the request
    /// when it is cancelled, and its timers would panic if the runtime shut down meanwhile.
    pub(crate) fn runtime(&self) -> Weak<SharedRuntime> {
        Arc::downgrade(&self.runtime)
    }

    /// Runs `work` on the threads, and propagates its panic to the caller.
    pub(crate) async fn run(&self, work: impl Future<Output = ()> + Send + 'static) {
        let runtime = self.handle();
        let work = self.stop.clone().run_until_cancelled_owned(work);
        if let Err(Ok(panic)) = runtime.spawn(work).await.map_err(|error| error.try_into_panic()) {
            std::panic::resume_unwind(panic);
        }
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        // The runtime shuts down once the cancelled requests to the destination have ended.
        self.stop.cancel();
    }
}
