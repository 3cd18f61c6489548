//! Counts the leases that each user has got through this member (`--max-leases-per-user`).
//!
//! The replicated leases have no owner, so the count begins with the process.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Leases;

impl Leases {
    /// Returns the permit for another lease of `user`, or `None` if it has `most` already.
    pub fn permit(&self, user: &Arc<str>, most: usize) -> Option<OwnedSemaphorePermit> {
        let mut state = self.state.lock();
        let free = state.free_permits.entry(Arc::clone(user));
        let free = free.or_insert_with(|| Semaphore::new(most.min(Semaphore::MAX_PERMITS)).into());
        Arc::clone(free).try_acquire_owned().ok()
    }

    /// Keeps a permit until the lease ends.
    pub fn keep_permit(&self, id: i64, permit: OwnedSemaphorePermit) {
        let mut state = self.state.lock();
        if state.lessor.get(id).is_some() {
            state.permits.insert(id, permit);
        }
    }
}
