//! Counts the leases that each user was granted through this member (`--max-leases-per-user`).
//!
//! Replicated leases do not record their owner, so the count restarts from zero with the process.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::Leases;

impl Leases {
    /// Returns a permit for one more lease of `user`, or `None` if the user already holds `most` leases.
    pub fn permit(&self, user: &Arc<str>, most: usize) -> Option<OwnedSemaphorePermit> {
        let mut state = self.state.lock();
        let free = state
            .free_permits
            .entry(Arc::clone(user))
            .or_insert_with(|| Semaphore::new(most.min(Semaphore::MAX_PERMITS)).into());
        Arc::clone(free).try_acquire_owned().ok()
    }

    /// Holds `permit` until lease `id` is revoked, so that the lease counts against its user's limit.
    pub fn keep_permit(&self, id: i64, permit: OwnedSemaphorePermit) {
        let mut state = self.state.lock();
        if state.lessor.get(id).is_some() {
            state.permits.insert(id, permit);
        }
    }
}
