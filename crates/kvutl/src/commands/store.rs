//! Opens the store of a stopped member.

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use kvd_mvcc::{Access, Error, Options, Store};
use kvd_state::datadir::damage::{self, Damage, DamageKind};

use super::scratch::Scratch;
use crate::failure::{Failure, Outcome};

/// Time between two attempts to lock the store.
const LOCK_POLL: Duration = Duration::from_millis(100);

/// The timeout of a command that does not wait for a member to stop.
pub(super) const NO_WAIT: Duration = Duration::from_nanos(1);

/// Returns the directory of the store.
pub(crate) fn store_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("member").join("store")
}

/// A store that a command only reads.
pub(super) struct ReadStore {
    store: Store,
    /// The copy, if the store cannot be read in place.
    _scratch: Option<Scratch>,
}

impl Deref for ReadStore {
    type Target = Store;

    fn deref(&self) -> &Store {
        &self.store
    }
}

impl ReadStore {
    /// Opens the store of a member as [`open`] does, and changes none of its files.
    pub(super) fn open(data_dir: &Path, access: Access, timeout: Duration) -> Outcome<ReadStore> {
        let scratch = Scratch::of(data_dir)?;
        Ok(ReadStore {
            store: match &scratch {
                Some(copy) => open(copy.store(), Access::Write, timeout)?,
                None => open(&store_dir(data_dir), access, timeout)?,
            },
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
    refuse(damage::unrepaired(&data_dir.join("member")))?;
    ReadStore::open(data_dir, Access::Read, timeout)
}

/// Opens the intact part of a member's store, and returns it with all that it lacks. Refuses a store that may
/// be wrong and yet pass its checks.
pub(super) fn salvage(data_dir: &Path, timeout: Duration) -> Outcome<(ReadStore, Vec<String>)> {
    refuse(damage::unrepaired(&data_dir.join("member")).filter(|it| it.kind != DamageKind::Store))?;
    let failure = match ReadStore::open(data_dir, Access::Salvage, timeout) {
        Ok(store) => {
            let left_out = store.take_findings().problems;
            return Ok((store, left_out));
        }
        Err(failure) => failure,
    };
    let (scratch, left_out) = Scratch::of_remains(data_dir)
        .map_err(|cause| Failure::new(format!("{failure}; cannot rebuild the store: {cause}")))?;
    tracing::warn!(%failure, "the store cannot be opened: saving only the records that are still intact \
        in its data files");
    let store =
        ReadStore { store: open(scratch.store(), Access::Read, timeout)?, _scratch: Some(scratch) };
    Ok((store, left_out))
}

fn refuse(damage: Option<Damage>) -> Outcome {
    damage.map_or(Ok(()), |damage| {
        Err(Failure::new(format!("this member has found that {damage}; use another member")))
    })
}

/// Opens the store in `dir` with its own engine. Waits up to `timeout` for the lock; 0 waits
/// without a limit.
pub(super) fn open(dir: &Path, access: Access, timeout: Duration) -> Outcome<Store> {
    let engine = kvd_mvcc::engine_of(dir)?
        .ok_or_else(|| Failure::new(format!("stat {}: no kvd store found", dir.display())))?;
    let started = Instant::now();
    loop {
        let options = Options { engine, access, ..Options::default() };
        match kvd_mvcc::open(dir, options) {
            // Nothing is changed, so the writer is not needed.
            Ok((store, _)) => return Ok(store),
            Err(Error::Locked { .. }) if timeout.is_zero() || started.elapsed() < timeout => {
                thread::sleep(LOCK_POLL);
            }
            Err(error @ Error::Locked { .. }) => {
                return Err(Failure::new(format!("{error}: stop the member first")));
            }
            Err(error) => return Err(error.into()),
        }
    }
}
