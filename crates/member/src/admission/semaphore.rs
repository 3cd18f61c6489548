//! A weighted semaphore that serves waiting clients fairly. Without contention, a permit costs two locks.
//!
//! In a surge, the oldest request is always about to expire, so serving it first would waste all the work.
//! A request that is [late](is_late) therefore returns to the end of its connection's queue. If that queue
//! is short, it is soon served after all.
//!
//! The backlog of a single stall is no surge, because it clears quickly. Requests keep their order until some
//! have waited for three quarters of their timeout, and that has persisted for an eighth of a timeout.

use std::ops::Range;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::ClientId;
use super::queue::FairQueue;

/// A semaphore with weighted permits that serves waiting clients fairly. It grants a permit whenever any
/// capacity is free, so even a weight above the capacity is admitted eventually.
pub struct FairSemaphore(Mutex<SemaphoreState>);

struct SemaphoreState {
    capacity: u64,
    /// Total weight of the outstanding permits.
    used: u64,
    queue: FairQueue<Waiter>,
    /// The latest deadline of any waiter that has been passed.
    reordered_until: Option<Instant>,
    /// The period in which requests have been close to their deadlines.
    surge: Option<Range<Instant>>,
}

struct Waiter {
    client: ClientId,
    weight: u64,
    cost: u64,
    arrival: Instant,
    queued_at: Instant,
    deadline: Option<Instant>,
    sender: oneshot::Sender<Permit>,
}

/// Returns true if a request has spent over half of its time in the queue.
pub(super) fn is_late(queued_at: Instant, deadline: Option<Instant>, now: Instant) -> bool {
    deadline.is_some_and(|deadline| now - queued_at > deadline.saturating_duration_since(now))
}

impl Waiter {
    /// Begins or extends `surge` if this waiter is close to its deadline. Returns true if the surge persists.
    fn track_surge(&self, surge: &mut Option<Range<Instant>>, now: Instant) -> bool {
        let Some(deadline) = self.deadline else { return false };
        let timeout = deadline - self.arrival;
        surge.take_if(|surge| surge.end < now);
        if now - self.arrival > timeout / 4 * 3 {
            let surge = surge.get_or_insert(now..now);
            surge.end = surge.end.max(now + timeout);
        }
        surge.as_ref().is_some_and(|surge| now - surge.start > timeout / 8)
    }
}

impl SemaphoreState {
    /// Removes the next waiter that is not late. Those that are late or have left cost their client nothing.
    fn next_waiter(&mut self) -> Option<Waiter> {
        if self.queue.is_empty() {
            self.surge = None;
            return None;
        }
        let now = Instant::now();
        let mut late = Vec::new();
        let next = self.queue.pop_unsettled(|waiter| {
            let must_yield = waiter.track_surge(&mut self.surge, now)
                && is_late(waiter.queued_at, waiter.deadline, now);
            if waiter.sender.is_closed() {
                return None;
            }
            if must_yield {
                late.push(waiter);
                return None;
            }
            Some(waiter)
        });
        for waiter in late {
            self.reordered_until = self.reordered_until.max(waiter.deadline);
            self.queue.push(waiter.client, waiter.cost, Waiter { queued_at: now, ..waiter });
        }
        next.or_else(|| self.queue.pop())
    }
}

impl FairSemaphore {
    pub(crate) fn new(capacity: u64) -> Arc<FairSemaphore> {
        Arc::new(FairSemaphore(Mutex::new(SemaphoreState {
            capacity,
            used: 0,
            queue: FairQueue::new(),
            reordered_until: None,
            surge: None,
        })))
    }

    /// Returns a permit if capacity is free. This cannot overtake a waiter: while capacity is free, nobody
    /// waits.
    pub(crate) fn try_acquire(self: &Arc<Self>, weight: u64) -> Option<Permit> {
        let mut state = self.0.lock();
        (state.used < state.capacity).then(|| self.begin(&mut state, weight))
    }

    /// Returns a permit at once, even if no capacity is free.
    pub(super) fn force(self: &Arc<Self>, weight: u64) -> Permit {
        self.begin(&mut self.0.lock(), weight)
    }

    /// Waits for a permit that occupies `weight` of the capacity. `cost` is the request's size for fair
    /// queuing: waiting clients are served so that each gets the same total cost over time.
    pub async fn acquire(self: &Arc<Self>, client: ClientId, weight: u64, cost: u64) -> Permit {
        self.acquire_with_deadline(client, weight, cost, None).await
    }

    /// Like [`FairSemaphore::acquire`], but lets newer requests pass if this one is late for its `deadline`.
    pub(super) async fn acquire_with_deadline(
        self: &Arc<Self>,
        client: ClientId,
        weight: u64,
        cost: u64,
        deadline: Option<Instant>,
    ) -> Permit {
        let (sender, receiver) = oneshot::channel();
        let arrival = Instant::now();
        let waiter = Waiter { client, weight, cost, arrival, queued_at: arrival, deadline, sender };
        self.update(|state| state.queue.push(client, cost, waiter));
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
        let reordered_until = state.reordered_until;
        Permit { semaphore: Some(Arc::clone(self)), weight, ahead, reordered_until }
    }

    /// Applies `change` under the lock, then grants permits to waiters while there is spare capacity.
    fn update(self: &Arc<Self>, change: impl FnOnce(&mut SemaphoreState)) {
        let mut state = self.0.lock();
        change(&mut state);
        while state.used < state.capacity
            && let Some(Waiter { weight, sender, .. }) = state.next_waiter()
        {
            if let Err(mut unused) = sender.send(self.begin(&mut state, weight)) {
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
    /// The latest deadline of any waiter that this permit may have passed.
    pub(super) reordered_until: Option<Instant>,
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
        backlog.remove(0).now_or_never().expect("it gets the turn of the waiter that left");
        let permit = newcomer.now_or_never().expect("it is next");
        assert_eq!(semaphore.waiting(noisy), 7);
        drop((permit, backlog));
        assert!(semaphore.try_acquire(1).is_some());
    }
}
