//! Opens the store of a stopped member.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use kvd_mvcc::{Error, Options, Store};

use super::scratch::Scratch;
use crate::failure::{Failure, Outcome};

/// Time between two attempts to lock the store.
const LOCK_POLL: Duration = Duration::from_millis(100);

/// Returns the directory of the store.
pub(super) fn store_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join("store")
}

/// A store that a command only reads.
pub(super) struct ReadStore {
    store: Store,
    /// The copy of a store of an older format.
    _scratch: Option<Scratch>,
}

impl Deref for ReadStore {
    type Target = Store;

    fn deref(&self) -> &Store {
        &self.store
    }
}

impl ReadStore {
    /// Opens the store of a member as [`open`] does. Of an older format it opens a copy, so that the member's
    /// release can still use the original.
    pub(super) fn open(data_dir: &Path, timeout: Duration) -> Outcome<ReadStore> {
        let dir = store_dir(data_dir);
        let is_older = kvd_mvcc::needs_conversion(&dir)?;
        let scratch = is_older.then(|| Scratch::of(data_dir)).transpose()?;
        Ok(ReadStore {
            store: open(scratch.as_ref().map_or(&dir, Scratch::store), timeout)?,
            _scratch: scratch,
        })
    }

    /// Closes the store, and removes its copy.
    pub(super) fn close(self) {
        self.store.close();
    }
}

/// Opens the store of a member as [`ReadStore::open`] does, unless the member has found that it is damaged.
pub(super) fn open_healthy(data_dir: &Path, timeout: Duration) -> Outcome<ReadStore> {
    match kvd_server::datadir::damage::unrepaired(&data_dir.join("member")) {
        Some(damage) => Err(Failure::new(format!(
            "this member has found that {damage}; use another member"
        ))),
        None => ReadStore::open(data_dir, timeout),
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
