//! Keeps a second process away from a member's directory.
//!
//! The store and the log have their own locks, but a start changes files before it opens them, and a repair
//! may wait a long time with both closed. So a process that starts with data also holds `member/kvd.lock`.

use std::fs::{File, TryLockError};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use crate::error::{Result, StartError};

/// The time that a start waits for the previous process to exit.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Locks the member's directory until the returned file is dropped. At a first start, or if the file cannot
/// be created or locked, as on a full disk, only the locks of the store and the log apply.
///
/// Fails if another process is using the directory.
pub fn acquire(data_dir: &Path) -> Result<Option<File>> {
    let path = data_dir.join("member");
    let lock_path = path.join("kvd.lock");
    // An empty directory must stay empty, so that a backup can be restored into it.
    let has_data = path.join("identity").exists();
    // A file that root has left behind can still be locked through a read-only descriptor.
    let file = File::options()
        .append(true)
        .create(has_data)
        .open(&lock_path)
        .or_else(|_| File::open(&lock_path))
        .ok();
    let deadline = Instant::now() + LOCK_TIMEOUT;
    // Check the store too, because older releases and first starts do not lock the directory.
    while is_store_in_use(data_dir)
        || matches!(file.as_ref().map(File::try_lock), Some(Err(TryLockError::WouldBlock)))
    {
        if Instant::now() >= deadline {
            let what = "the directory is in use by another process; stop it first or choose another --data-dir";
            return Err(StartError::Identity { path, what: what.to_owned() }.into());
        }
        thread::sleep(RETRY_INTERVAL);
    }
    Ok(file)
}

/// Returns true if a process is writing to the store in `data_dir`. Returns false if the lock file cannot be
/// read, which opening the store then reports.
pub fn is_store_in_use(data_dir: &Path) -> bool {
    File::open(data_dir.join("member/store/LOCK"))
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}
