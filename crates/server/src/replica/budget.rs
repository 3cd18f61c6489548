//! Bounds the memory of long answers (`--memory-limit`).
//!
//! An answer takes a [`Share`] before it is read and keeps it until it is sent. When the process would
//! pass its limit, further long answers wait, and are refused after some time. Everything else goes on:
//! writes, renewals, probes and short reads need no share.
//!
//! The budget compares the limit with the memory that the process has. Memory that an answer has been
//! promised and does not use yet is added.

use std::sync::Arc;
use std::time::Duration;

use kvd_api::error::WireError;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use crate::error::Result;
use crate::limits;

/// Time after which the memory is read again, because the allocator returns it late.
const LOOK_AGAIN: Duration = Duration::from_millis(100);

/// The memory for long answers.
pub struct Budget {
    /// Bytes that the process may have.
    limit: u64,
    /// Returns the bytes that it has.
    resident: fn() -> u64,
    state: Mutex<MemoryUse>,
    freed: Notify,
}

#[derive(Default)]
struct MemoryUse {
    /// Bytes of all shares.
    shared: u64,
    /// Memory of the process without long answers.
    idle: u64,
}

impl Budget {
    /// Makes the budget of a process with `limit` bytes. `resident` returns the bytes that it has.
    pub fn new(limit: u64, resident: fn() -> u64) -> Arc<Budget> {
        Arc::new(Budget {
            limit,
            resident,
            state: Mutex::default(),
            freed: Notify::new(),
        })
    }

    /// Waits for a share of so many bytes.
    ///
    /// Errors: [`WireError::NoMemory`] if there is none in time.
    pub async fn share(self: &Arc<Self>, bytes: u64) -> Result<Share> {
        let end = Instant::now() + limits::MEMORY_WAIT;
        loop {
            if let Some(share) = self.take(bytes) {
                return Ok(share);
            }
            let now = Instant::now();
            if now >= end {
                return Err(WireError::NoMemory.into());
            }
            // Looks again in both cases.
            let _freed = timeout_at(end.min(now + LOOK_AGAIN), self.freed.notified()).await;
        }
    }

    /// Returns a share if there is enough memory now.
    pub fn take(self: &Arc<Self>, bytes: u64) -> Option<Share> {
        let resident = (self.resident)();
        let mut state = self.state.lock();
        if state.shared == 0 {
            state.idle = resident;
        }
        let taken = resident.max(state.idle + state.shared);
        if taken.saturating_add(bytes) > self.limit {
            return None;
        }
        state.shared += bytes;
        Some(Share {
            budget: Arc::clone(self),
            bytes,
        })
    }
}

/// Memory for one answer, until this is dropped.
pub struct Share {
    budget: Arc<Budget>,
    bytes: u64,
}

impl Drop for Share {
    fn drop(&mut self) {
        self.budget.state.lock().shared -= self.bytes;
        self.budget.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::Error;

    #[tokio::test(start_paused = true)]
    async fn answers_wait_for_memory_and_are_refused_in_the_end() {
        let budget = Budget::new(1000, || 300);
        let first = budget.share(400).await.expect("memory is free");
        let second = budget.share(300).await.expect("memory is free");
        let refused = budget.share(1).await;
        assert!(matches!(refused, Err(Error::Wire(WireError::NoMemory))));
        let (waiting, ()) = tokio::join!(budget.share(400), async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            drop(first);
        });
        drop((waiting.expect("the first share is free"), second));
    }

    /// It would take the memory that the process does not have.
    #[test]
    fn a_single_answer_gets_no_more_than_there_is() {
        let budget = Budget::new(1000, || 900);
        assert!(budget.take(100).is_some());
        assert!(budget.take(101).is_none());
    }
}
