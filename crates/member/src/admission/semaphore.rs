//! A weighted semaphore that serves waiting clients fairly. Without contention, a permit costs two locks.
//!
//! In a surge, the oldest request is always about to expire, so serving it would waste the work. A waiter
//! that is *late* at the head of its queue therefore gets no permit. It is late if it has less time left than
//! the usual [time in flight](super::flight_time), plus a margin of as much again. Without that margin, half
//! of the admitted requests would miss their deadlines.
//!
//! The margin turns away requests that might have finished, so it applies only to a surge. It never exceeds
//! the time that the request has waited, which spares a quiet client. It is zero if all other waiters fit
//! into the next round, which spares the end of a burst.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::flight_time::FlightTime;
use super::queue::{FairQueue, QueueId};

/// A semaphore with weighted permits that serves waiting clients fairly. It grants a permit whenever any
/// capacity is free, so even a weight above the capacity is admitted eventually.
pub struct FairSemaphore(Mutex<SemaphoreState>);

struct SemaphoreState {
    capacity: u64,
    /// Total weight of the outstanding permits.
    used: u64,
    queue: FairQueue<Waiter>,
    /// Total weight of the waiters.
    queued: u64,
    flight_time: FlightTime,
}

struct Waiter {
    weight: u64,
    arrival: Instant,
    deadline: Option<Instant>,
    sender: oneshot::Sender<Permit>,
}

impl SemaphoreState {
    /// Removes the next waiter to serve. Drops those that are late or have left, at no cost to their client.
    fn next_waiter(&mut self) -> Option<Waiter> {
        self.queue.pop_unsettled(|waiter| {
            self.queued -= waiter.weight;
            let now = Instant::now();
            let time = self.flight_time.estimate(self.used);
            let margin = time.min(now - waiter.arrival);
            let end = now + if self.queued > self.capacity { time + margin } else { time };
            let is_late = self.used > 0 && waiter.deadline.is_some_and(|deadline| deadline < end);
            (!is_late && !waiter.sender.is_closed()).then_some(waiter)
        })
    }
}

impl FairSemaphore {
    pub(crate) fn new(capacity: u64) -> Arc<FairSemaphore> {
        Arc::new(FairSemaphore(Mutex::new(SemaphoreState {
            capacity,
            used: 0,
            queue: FairQueue::new(),
            queued: 0,
            flight_time: FlightTime::default(),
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
    pub async fn acquire(self: &Arc<Self>, queue: QueueId, weight: u64, cost: u64) -> Permit {
        let permit = self.acquire_in_time(queue, weight, cost, None).await;
        permit.expect("a waiter without a deadline is never late")
    }

    /// Like [`FairSemaphore::acquire`], but returns `None` if the request is late for its `deadline`. A
    /// request that does not wait, or finds nothing in flight, is never late.
    pub(super) async fn acquire_in_time(
        self: &Arc<Self>,
        queue: QueueId,
        weight: u64,
        cost: u64,
        deadline: Option<Instant>,
    ) -> Option<Permit> {
        let (sender, receiver) = oneshot::channel();
        self.update(|state| {
            let deadline = deadline.filter(|_| state.used >= state.capacity);
            let waiter = Waiter { weight, arrival: Instant::now(), deadline, sender };
            state.queued += weight;
            state.queue.push(queue, cost, waiter);
        });
        receiver.await.ok()
    }

    /// Records that a request was in flight from `start` to `end`, behind the weight `ahead`.
    pub(super) fn record_flight(&self, start: Instant, end: Instant, ahead: u64) {
        self.0.lock().flight_time.record(start, end, ahead);
    }

    /// Returns how many requests of this connection are waiting for a permit.
    #[cfg(test)]
    pub(crate) fn waiting(&self, client: super::ClientId) -> usize {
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
        Permit { semaphore: Some(Arc::clone(self)), weight, ahead, granted_at: Instant::now() }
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
    pub(super) weight: u64,
    /// Total weight of the other outstanding permits when this one was granted.
    pub(super) ahead: u64,
    pub(super) granted_at: Instant,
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
    use crate::admission::ClientId;

    #[tokio::test]
    async fn a_newcomer_passes_a_backlog_and_a_waiter_that_left_takes_nothing() {
        let semaphore = FairSemaphore::new(2);
        let noisy = ClientId::of(1, 1);
        let quiet = ClientId::of(2, 1);
        let first = semaphore.try_acquire(2).expect("there is room");
        let mut backlog: Vec<_> =
            (0..9).map(|_| semaphore.acquire(QueueId::Connection(noisy), 2, 1).boxed()).collect();
        let mut newcomer = semaphore.acquire(QueueId::Connection(quiet), 2, 1).boxed();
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
