//! A semaphore whose waiters take fair turns. While it has room, a turn costs two uncontended locks.

use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

use super::ClientId;
use super::queue::FairQueue;

/// Part of the capacity up to which a turn is light. A weight of 1 is always light.
const LIGHT_PART: u64 = 128;

/// Admits work up to a total weight.
pub struct Turns(Mutex<Admitted>);

struct Admitted {
    capacity: u64,
    /// Weight of all turns.
    used: u64,
    /// The weights and receivers of the waiters.
    queue: FairQueue<(u64, oneshot::Sender<Turn>)>,
}

impl Admitted {
    /// Returns true if one more turn may begin. Its weight may pass the capacity, so any weight gets a turn.
    fn has_room(&self) -> bool {
        self.used < self.capacity
    }

    /// Returns true if a light turn may pass the waiters, because none of them is of its connection.
    fn may_pass(&self, client: ClientId, weight: u64) -> bool {
        !self.queue.is_empty()
            && weight <= self.capacity.div_ceil(LIGHT_PART)
            && self.used < 2 * self.capacity
            && self.queue.length(client) == 0
    }

    /// Begins a turn if it need not wait. Returns the weight of the turns before it.
    fn admit(&mut self, client: ClientId, weight: u64) -> Option<u64> {
        let ahead = self.used;
        if !(self.queue.is_empty() && self.has_room() || self.may_pass(client, weight)) {
            return None;
        }
        self.used += weight;
        Some(ahead)
    }
}

impl Turns {
    /// Makes turns for a total weight of `capacity`.
    pub fn new(capacity: u64) -> Arc<Turns> {
        Arc::new(Turns(Mutex::new(Admitted {
            capacity,
            used: 0,
            queue: FairQueue::new(),
        })))
    }

    /// Makes one place of this weight for each CPU.
    pub fn for_each_cpu(weight: u64) -> Arc<Turns> {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        Turns::new(cpus as u64 * weight)
    }

    /// Returns a turn if it need not wait.
    pub fn try_take(self: &Arc<Self>, client: ClientId, weight: u64) -> Option<Turn> {
        let ahead = self.0.lock().admit(client, weight)?;
        Some(self.turn(weight, ahead))
    }

    /// Waits for a turn. Clients get equal `cost` over time.
    pub async fn take(self: &Arc<Self>, client: ClientId, weight: u64, cost: u64) -> Turn {
        let (sender, receiver) = oneshot::channel();
        {
            let mut admitted = self.0.lock();
            if let Some(ahead) = admitted.admit(client, weight) {
                return self.turn(weight, ahead);
            }
            admitted.queue.push(client, cost, (weight, sender));
        }
        receiver.await.expect("the queue lives as long as `self`")
    }

    /// Returns the number of waiters of a connection.
    pub fn waiting(&self, client: ClientId) -> usize {
        self.0.lock().queue.length(client)
    }

    pub(super) fn has_waiters(&self) -> bool {
        !self.0.lock().queue.is_empty()
    }

    /// Changes the capacity.
    pub fn resize(self: &Arc<Self>, capacity: u64) {
        let mut admitted = self.0.lock();
        admitted.capacity = capacity;
        self.wake(admitted);
    }

    fn turn(self: &Arc<Self>, weight: u64, ahead: u64) -> Turn {
        let turns = Some(Arc::clone(self));
        Turn {
            turns,
            weight,
            ahead,
        }
    }

    /// Gives turns to waiters while there is room.
    fn wake(self: &Arc<Self>, mut admitted: MutexGuard<'_, Admitted>) {
        while admitted.has_room()
            && let Some((weight, waiter)) = admitted.queue.pop()
        {
            match waiter.send(self.turn(weight, admitted.used)) {
                Ok(()) => admitted.used += weight,
                // The waiter has left. Ending this turn would take the lock again.
                Err(mut unused) => unused.turns = None,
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
        let mut admitted = turns.0.lock();
        admitted.used -= self.weight;
        if !admitted.queue.is_empty() {
            turns.wake(admitted);
        }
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
        let first = turns.try_take(noisy, 2).expect("there is room");
        let mut backlog: Vec<_> = (0..9).map(|_| turns.take(noisy, 2, 1).boxed()).collect();
        let mut newcomer = turns.take(quiet, 2, 1).boxed();
        for waiter in backlog.iter_mut().chain([&mut newcomer]) {
            assert!(poll!(waiter).is_pending());
        }
        drop((backlog.remove(0), first));
        let turn = newcomer.now_or_never().expect("it is next");
        assert_eq!(turns.waiting(noisy), 8);
        drop((turn, backlog));
        assert!(turns.try_take(noisy, 1).is_some());
    }

    #[tokio::test]
    async fn a_light_turn_passes_the_backlog_of_other_connections() {
        let turns = Turns::new(128);
        let noisy = ClientId::of(1, 1);
        let quiet = ClientId::of(1, 2);
        let _full = turns.try_take(noisy, 128).expect("there is room");
        let mut waiter = turns.take(noisy, 1, 1).boxed();
        assert!(poll!(&mut waiter).is_pending());
        let passes = |id, weight| turns.try_take(id, weight).is_some();
        assert!(passes(quiet, 1) && !passes(quiet, 2) && !passes(noisy, 1));
    }
}
