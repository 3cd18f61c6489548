//! The lock of the leases. Reloading them from a snapshot holds it while every key is visited, and consensus
//! must not wait that long.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};

use super::LeaseState;

/// How soon a thread that is already waiting notices that a reload has begun.
const RECHECK_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct LeaseLock {
    state: Mutex<LeaseState>,
    pub(super) is_reloading: AtomicBool,
}

impl LeaseLock {
    #[inline]
    pub(super) fn lock(&self) -> MutexGuard<'_, LeaseState> {
        self.state.try_lock().unwrap_or_else(|| self.lock_contended())
    }

    #[cold]
    fn lock_contended(&self) -> MutexGuard<'_, LeaseState> {
        while !self.is_reloading.load(Ordering::SeqCst) {
            if let Some(guard) = self.state.try_lock_for(RECHECK_INTERVAL) {
                return guard;
            }
        }
        kvd_raft::run_blocking_in_place(|| self.state.lock())
    }
}
