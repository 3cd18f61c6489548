//! Lists the writes and syncs that have not returned, because a disk that hangs reports no error.
//!
//! Each system call is timed separately. A commit makes several, so its duration would not tell a slow disk
//! from a hung one. The list belongs to the process, and a [`DiskWatch`] selects one member's calls by path.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Time after which a call counts as hung. It is far above the latency of a slow disk.
pub const HUNG_AFTER: Duration = Duration::from_secs(20);

/// The calls in progress, each with its file and its start. A call frees its slot for the next one.
static CALLS: Mutex<Vec<Option<(PathBuf, Instant)>>> = Mutex::new(Vec::new());

fn lock_calls() -> MutexGuard<'static, Vec<Option<(PathBuf, Instant)>>> {
    CALLS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Frees a slot when its call returns or panics.
struct Slot(usize);

impl Drop for Slot {
    fn drop(&mut self) {
        lock_calls()[self.0] = None;
    }
}

/// Runs `call`, which waits for the disk under `path`, and lists it until it returns.
pub fn timed<T>(path: &Path, call: impl FnOnce() -> T) -> T {
    let _slot = register(path);
    call()
}

fn register(path: &Path) -> Slot {
    let call = Some((path.to_owned(), Instant::now()));
    let mut calls = lock_calls();
    let index = calls.iter().position(Option::is_none).unwrap_or_else(|| {
        calls.push(None);
        calls.len() - 1
    });
    calls[index] = call;
    Slot(index)
}

/// A write or sync that has not returned.
#[derive(Clone, Debug)]
pub struct PendingCall {
    /// Its file or directory.
    pub path: PathBuf,
    /// The time since it began.
    pub age: Duration,
}

/// Selects the calls in some directories.
#[derive(Clone, Debug)]
pub struct DiskWatch {
    dirs: Vec<PathBuf>,
    began: Instant,
}

impl DiskWatch {
    /// Watches the calls in `dirs` that begin after this one. Earlier calls belong to a previous member, such
    /// as one that the simulation has killed.
    pub fn new(dirs: Vec<PathBuf>) -> DiskWatch {
        let began = Instant::now();
        DiskWatch { dirs, began }
    }

    /// Returns the call that has waited longest, or `None` if the disks are idle.
    pub fn oldest(&self) -> Option<PendingCall> {
        let now = Instant::now();
        let calls = lock_calls();
        let (path, start) = calls
            .iter()
            .flatten()
            .filter(|(_, start)| *start >= self.began)
            .filter(|(path, _)| self.dirs.iter().any(|dir| path.starts_with(dir)))
            .min_by_key(|(_, start)| *start)?;
        Some(PendingCall { path: path.clone(), age: now.saturating_duration_since(*start) })
    }

    /// Returns the oldest call if it has waited for [`HUNG_AFTER`].
    pub fn hung(&self) -> Option<PendingCall> {
        self.oldest().filter(|call| call.age >= HUNG_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_watch_sees_the_calls_in_its_directories_until_they_return() {
        let watch = DiskWatch::new(vec!["watched".into()]);
        let oldest_path = || watch.oldest().map(|call| call.path);
        assert_eq!(timed(Path::new("other/a"), oldest_path), None);
        let nested = timed(Path::new("watched/a"), || timed(Path::new("watched/b"), oldest_path));
        assert_eq!(nested, Some("watched/a".into()));
        assert_eq!(oldest_path(), None);
    }
}
