//! The threads of the backup.
//!
//! They run at a reduced priority, so that compression and encryption do not delay client requests.

use std::io;

use kvd_member::resources::{runtime_builder, start_spare_threads};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::OwnedMutexGuard;
use tokio_util::sync::CancellationToken;

/// The nice value of the backup threads, which is the same as for long-running reads.
const NICENESS: i32 = 5;

/// The threads of the backup. Dropping this stops them without waiting.
pub(crate) struct Threads {
    runtime: Option<Runtime>,
    /// Cancelled on drop. Blocking work must check it regularly.
    pub(crate) stop: CancellationToken,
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
        Ok(Threads { runtime: Some(runtime), stop: CancellationToken::new() })
    }

    pub(crate) fn handle(&self) -> &Handle {
        self.runtime.as_ref().expect("it is there until the drop").handle()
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
        // Cancel the requests to the destination before shutting down, because their timers must not outlive
        // the runtime.
        self.stop.cancel();
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}
