//! Finds a thread for file I/O that may hang.

use std::cell::Cell;
use std::io;
use std::sync::{Arc, Mutex, PoisonError};

use kvd_base::tasks;

thread_local! {
    static MAY_USE_RUNTIME: Cell<bool> = const { Cell::new(false) };
}

/// Lets folder requests from the calling thread use its runtime's blocking threads if the system refuses a
/// new thread. The requests may hang, so that runtime must serve nothing but the backup.
pub fn allow_folder_io_on_runtime() {
    MAY_USE_RUNTIME.set(true);
}

/// Runs `job` on a detached thread, or else on the runtime if [that is allowed](allow_folder_io_on_runtime).
pub(super) fn spawn(job: Box<dyn FnOnce() + Send>) -> io::Result<()> {
    // A thread that fails to start drops its closure, so both attempts share the job.
    let slot = Arc::new(Mutex::new(Some(job)));
    let run = move || {
        let job = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(job) = job {
            job();
        }
    };
    if let Err(error) = std::thread::Builder::new().name("backup-folder".into()).spawn(run.clone())
    {
        if !MAY_USE_RUNTIME.get() {
            return Err(error);
        }
        tasks::spawn_blocking(run);
    }
    Ok(())
}
