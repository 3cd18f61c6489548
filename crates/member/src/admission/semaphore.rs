//! A weighted semaphore that serves waiting clients fairly. Without contention, a permit costs two locks.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::ClientId;
use super::queue::FairQueue;

/// A semaphore with weighted permits that serves waiting clients fairly. It grants a permit whenever any
/// capacity is free, so even a weight above the capacity is admitted eventually.
pub struct FairSemaphore(Mutex<SemaphoreState>);

struct SemaphoreState {
    capacity: u64,
    /// Total weight of the outstanding permits.
    used: u64,
    /// For each waiter, the weight that it needs and the channel that receives its permit.
    queue: FairQueue<(u64, oneshot::Sender<Permit>)>,
}

impl FairSemaphore {
    pub(crate) fn new(capacity: u64) -> Arc<FairSemaphore> {
        Arc::new(FairSemaphore(Mutex::new(SemaphoreState {
            capacity,
            used: 0,
            queue: FairQueue::new(),
        })))
    }

    /// Returns a permit if capacity is free. This cannot overtake a waiter: while capacity is free, nobody
    /// waits.
    pub(crate) fn try_acquire(self: &Arc<Self>, weight: u64) -> Option<Permit> {
        let mut state = self.0.lock();
        (state.used < state.capacity).then(|| self.begin(&mut state, weight))
    }

    /// Waits for a permit that occupies `weight` of the capacity. `cost` is the request's size for fair
    /// queuing: waiting clients are served so that each gets the same total cost over time.
    pub async fn acquire(self: &Arc<Self>, client: ClientId, weight: u64, cost: u64) -> Permit {
        let (sender, receiver) = oneshot::channel();
        self.update(|state| state.queue.push(client, cost, (weight, sender)));
        receiver.await.expect("the queue lives as long as `self`")
    }

    /// Returns how many requests of this connection are waiting for a permit.
    #[cfg(test)]
    pub(crate) fn waiting(&self, client: ClientId) -> usize {
        self.0.lock().queue.length(client)
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.0.lock().queue.is_empty()
    }

    /// Sets the capacity. Outstanding permits stay valid, even if they exceed it.
    pub(crate) fn resize(self: &Arc<Self>, capacity: u64) {
        self.update(|state| state.capacity = capacity);
    }

    fn begin(self: &Arc<Self>, state: &mut SemaphoreState, weight: u64) -> Permit {
        let ahead = state.used;
        state.used += weight;
        Permit { semaphore: Some(Arc::clone(self)), weight, ahead }
    }

    /// Applies `change` under the lock, then grants permits to waiters while there is spare capacity.
    fn update(self: &Arc<Self>, change: impl FnOnce(&mut SemaphoreState)) {
        let mut state = self.0.lock();
        change(&mut state);
        while state.used < state.capacity
            && let Some((weight, waiter)) = state.queue.pop()
        {
            if let Err(mut unused) = waiter.send(self.begin(&mut state, weight)) {
                // The waiter has given up. Detach the permit, because dropping it would take the lock again.
                unused.semaphore = None;
                state.used -= weight;
            }
        }
    }
}

/// Occupies part of a [`FairSemaphore`]'s capacity until it is dropped.
pub struct Permit {
    semaphore: Option<Arc<FairSemaphore>>,
    weight: u64,
    /// Total weight of the other outstanding permits when this one was granted.
    pub(super) ahead: u64,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let Some(semaphore) = &self.semaphore else { return };
        semaphore.update(|state| state.used -= self.weight);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, poll};

    use super::*;

    #[tokio::test]
    async fn a_newcomer_passes_a_backlog_and_a_waiter_that_left_takes_nothing() {
        let semaphore = FairSemaphore::new(2);
        let noisy = ClientId::of(1, 1);
        let quiet = ClientId::of(2, 1);
        let first = semaphore.try_acquire(2).expect("there is room");
        let mut backlog: Vec<_> = (0..9).map(|_| semaphore.acquire(noisy, 2, 1).boxed()).collect();
        let mut newcomer = semaphore.acquire(quiet, 2, 1).boxed();
        for waiter in backlog.iter_mut().chain([&mut newcomer]) {
            assert!(poll!(waiter).is_pending());
        }
        drop((backlog.remove(0), first));
        let permit = newcomer.now_or_never().expect("it is next");
        assert_eq!(semaphore.waiting(noisy), 8);
        drop((permit, backlog));
        assert!(semaphore.try_acquire(1).is_some());
    }
}
