//! Opens the store of a stopped member.

use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use kvd_mvcc::{Error, Options, Store};

use crate::failure::{Failure, Outcome};

/// Time between two attempts to lock the store.
const LOCK_POLL: Duration = Duration::from_millis(100);

/// Returns the directory of the store.
pub(super) fn store_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join("store")
}

/// Opens the store of a member as [`open`] does, unless the member has found that it is damaged.
pub(super) fn open_healthy(data_dir: &Path, timeout: Duration) -> Outcome<Store> {
    match kvd_server::datadir::damage::unrepaired(&data_dir.join("member")) {
        Some(damage) => Err(Failure::new(format!(
            "this member has found that {damage}; use another member"
        ))),
        None => open(&store_dir(data_dir), timeout),
    }
}

/// Opens the store in `dir` with its own engine. Waits up to `timeout` for the lock; 0 waits
/// without a limit.
pub(super) fn open(dir: &Path, timeout: Duration) -> Outcome<Store> {
    let engine = kvd_mvcc::engine_of(dir)?
        .ok_or_else(|| Failure::new(format!("stat {}: no store of kvd is there", dir.display())))?;
    let started = Instant::now();
    loop {
        let options = Options {
            engine,
            ..Options::default()
        };
        match kvd_mvcc::open(dir, options) {
            // Nothing is changed, so the writer is not needed.
            Ok((store, _)) => return Ok(store),
            Err(Error::Locked { .. }) if timeout.is_zero() || started.elapsed() < timeout => {
                thread::sleep(LOCK_POLL);
            }
            Err(error) => return Err(error.into()),
        }
    }
}
