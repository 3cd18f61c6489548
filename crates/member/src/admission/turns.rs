//! A semaphore whose waiters take fair turns. While it has room, a turn costs two uncontended locks.

use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::ClientId;
use super::queue::FairQueue;

/// Admits work up to a total weight. The last turn may pass it, so any weight gets a turn.
pub struct Turns(Mutex<Admitted>);

struct Admitted {
    capacity: u64,
    /// Weight of all turns.
    used: u64,
    /// The weights and receivers of the waiters.
    queue: FairQueue<(u64, oneshot::Sender<Turn>)>,
}

impl Turns {
    /// Makes turns for a total weight of `capacity`.
    pub(crate) fn new(capacity: u64) -> Arc<Turns> {
        Arc::new(Turns(Mutex::new(Admitted { capacity, used: 0, queue: FairQueue::new() })))
    }

    /// Makes one place for each CPU.
    pub(crate) fn for_each_cpu() -> Arc<Turns> {
        Turns::new(std::thread::available_parallelism().map_or(1, usize::from) as u64)
    }

    /// Returns a turn if there is room, which means that none waits.
    pub(crate) fn try_take(self: &Arc<Self>, weight: u64) -> Option<Turn> {
        let mut admitted = self.0.lock();
        (admitted.used < admitted.capacity).then(|| self.begin(&mut admitted, weight))
    }

    /// Waits for a turn. Clients get equal `cost` over time.
    pub async fn take(self: &Arc<Self>, client: ClientId, weight: u64, cost: u64) -> Turn {
        let (sender, receiver) = oneshot::channel();
        self.update(|admitted| admitted.queue.push(client, cost, (weight, sender)));
        receiver.await.expect("the queue lives as long as `self`")
    }

    /// Returns the number of waiters of a connection.
    pub(crate) fn waiting(&self, client: ClientId) -> usize {
        self.0.lock().queue.length(client)
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.0.lock().queue.is_empty()
    }

    /// Changes the capacity.
    pub(crate) fn resize(self: &Arc<Self>, capacity: u64) {
        self.update(|admitted| admitted.capacity = capacity);
    }

    fn begin(self: &Arc<Self>, admitted: &mut Admitted, weight: u64) -> Turn {
        let ahead = admitted.used;
        admitted.used += weight;
        Turn { turns: Some(Arc::clone(self)), weight, ahead }
    }

    /// Makes a change, then gives turns to waiters while there is room.
    fn update(self: &Arc<Self>, change: impl FnOnce(&mut Admitted)) {
        let mut admitted = self.0.lock();
        change(&mut admitted);
        while admitted.used < admitted.capacity
            && let Some((weight, waiter)) = admitted.queue.pop()
        {
            if let Err(mut unused) = waiter.send(self.begin(&mut admitted, weight)) {
                // The waiter has left. Ending this turn would take the lock again.
                unused.turns = None;
                admitted.used -= weight;
            }
        }
    }
}

/// A turn. It ends when it is dropped.
pub struct Turn {
    turns: Option<Arc<Turns>>,
    weight: u64,
    /// Weight of the other turns when this one began.
    pub(super) ahead: u64,
}

impl Drop for Turn {
    fn drop(&mut self) {
        let Some(turns) = &self.turns else { return };
        turns.update(|admitted| admitted.used -= self.weight);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, poll};

    use super::*;

    #[tokio::test]
    async fn a_newcomer_passes_a_backlog_and_a_waiter_that_left_takes_nothing() {
        let turns = Turns::new(2);
        let noisy = ClientId::of(1, 1);
        let quiet = ClientId::of(2, 1);
        let first = turns.try_take(2).expect("there is room");
        let mut backlog: Vec<_> = (0..9).map(|_| turns.take(noisy, 2, 1).boxed()).collect();
        let mut newcomer = turns.take(quiet, 2, 1).boxed();
        for waiter in backlog.iter_mut().chain([&mut newcomer]) {
            assert!(poll!(waiter).is_pending());
        }
        drop((backlog.remove(0), first));
        let turn = newcomer.now_or_never().expect("it is next");
        assert_eq!(turns.waiting(noisy), 8);
        drop((turn, backlog));
        assert!(turns.try_take(1).is_some());
    }
}
