//! Passes the result of each applied command to the caller that waits for it.
//!
//! Request IDs are unique across the members and restarts of a cluster, so an entry from before a
//! restart never answers another request. Each start counts from a random number. etcd combines 16
//! bits of the member ID with the time of the start. But clocks go back, and two members may share
//! these bits.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, Hasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use kvd_base::tasks;
use kvd_mvcc::lanes::{Heaps, Lane, OfThread, Parcel};
use kvd_raft::ProposeFailure;
use kvd_state::apply::{Answers, Reply};
use kvd_state::error::{Error, Result};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::admission::Turn;

/// Number of shards, so that handlers on different cores seldom wait for each other.
const SHARDS: usize = 16;

type Shard = Mutex<HashMap<u64, Waiter, BuildHasherDefault<IdHasher>>>;

/// A caller that waits for its result.
struct Waiter {
    sender: oneshot::Sender<Result<Reply>>,
    /// The lane of the waiting thread, if it takes many results with one wake-up.
    lane: Option<Arc<Lane<Delivery>>>,
}

/// A result and its receiver.
struct Delivery(oneshot::Sender<Result<Reply>>, Result<Reply>);

impl Parcel for Delivery {
    fn arrive(self) {
        // The caller may have given up.
        drop(self.0.send(self.1));
    }
}

thread_local! {
    static LANE: OfThread<Delivery> = const { RefCell::new(None) };
}

/// Hashes request IDs. They are consecutive, so one multiplication spreads them well.
#[derive(Default)]
struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        // The table uses the low bits first, and the high ones are better spread.
        self.0.rotate_left(32)
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, id: u64) {
        self.0 = (self.0.rotate_left(5) ^ id).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

/// The callers on this member that wait for a result.
pub struct Waiters {
    shards: [Shard; SHARDS],
    next: AtomicU64,
}

impl Default for Waiters {
    /// Makes an empty table that counts from a random number.
    fn default() -> Waiters {
        Waiters {
            shards: std::array::from_fn(|_| Mutex::new(HashMap::default())),
            next: AtomicU64::new(RandomState::new().hash_one(std::process::id())),
        }
    }
}

impl Waiters {
    /// Returns a new request ID and the wait for its result. Dropping the [`PendingResult`] ends the
    /// wait, but a proposal may still be applied.
    pub(crate) fn register(self: &Arc<Self>) -> (u64, PendingResult<'_>) {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        let lane = Lane::of_this_thread(&LANE);
        self.shard(id).lock().insert(id, Waiter { sender, lane });
        (id, PendingResult { id, receiver, done: false, turn: None, waiters: self })
    }

    /// Returns a new request ID without a caller.
    pub(crate) fn next_id(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the number of callers that wait.
    pub fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().len()).sum()
    }

    /// Returns true if no caller waits.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Fails the requests `ids`, whose proposals were lost. Skips IDs without a caller.
    pub fn fail(&self, ids: &[u64], failure: ProposeFailure) {
        for id in ids {
            if let Some(waiter) = self.shard(*id).lock().remove(id) {
                // The caller may have given up.
                drop(waiter.sender.send(Err(Error::Proposal(failure))));
            }
        }
    }

    fn shard(&self, id: u64) -> &Shard {
        &self.shards[(id % SHARDS as u64) as usize]
    }
}

impl Answers for Waiters {
    fn answer(&self, results: &mut Vec<(u64, Result<Reply>)>) {
        let mut heaps = Heaps::default();
        for (id, result) in results.drain(..) {
            let waiter = self.shard(id).lock().remove(&id);
            if let Some(Waiter { sender, lane }) = waiter {
                heaps.add(lane, Delivery(sender, result));
            }
        }
    }

    fn is_awaited(&self, request_id: u64) -> bool {
        self.shard(request_id).lock().contains_key(&request_id)
    }
}

/// One caller's wait for its result.
pub(crate) struct PendingResult<'a> {
    id: u64,
    receiver: oneshot::Receiver<Result<Reply>>,
    /// True after the answer, when the caller is no longer in the table.
    done: bool,
    /// The turn of the proposal, and its deadline.
    turn: Option<(Turn, Instant)>,
    waiters: &'a Arc<Waiters>,
}

impl PendingResult<'_> {
    /// Keeps `turn` until the result or the `deadline`, even if the caller leaves. Otherwise a client could
    /// fill the log by cancelling its requests.
    #[inline]
    pub fn keep(&mut self, turn: Option<Turn>, deadline: Instant) {
        self.turn = turn.map(|turn| (turn, deadline));
    }

    /// Waits for the result of the request.
    ///
    /// Errors: those of applying the request; [`Error::Proposal`] if the proposal was lost.
    pub(crate) async fn result(&mut self) -> Result<Reply> {
        let result = (&mut self.receiver).await;
        self.done = true;
        match result {
            Ok(result) => result,
            Err(_) => Err(Error::Proposal(ProposeFailure::Stopped)),
        }
    }
}

impl Drop for PendingResult<'_> {
    fn drop(&mut self) {
        if self.done {
            return;
        }
        let id = self.id;
        let waiters = Arc::clone(self.waiters);
        let (Some((turn, deadline)), Ok(runtime)) = (self.turn.take(), Handle::try_current())
        else {
            waiters.shard(id).lock().remove(&id);
            return;
        };
        let receiver = std::mem::replace(&mut self.receiver, oneshot::channel().1);
        tasks::spawn_on(&runtime, async move {
            // No caller wants the result.
            drop(tokio::time::timeout_at(deadline.into(), receiver).await);
            waiters.shard(id).lock().remove(&id);
            drop(turn);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_caller_of_a_lost_proposal_gets_an_error() {
        let waiters = Arc::new(Waiters::default());
        let (lost, mut waiting) = waiters.register();
        let (_, other) = waiters.register();
        waiters.fail(&[lost, waiters.next_id()], ProposeFailure::LeaderChanged);
        let result = waiting.result().await;
        let is_it = matches!(result, Err(Error::Proposal(ProposeFailure::LeaderChanged)));
        assert!(is_it, "{result:?}");
        assert_eq!(waiters.len(), 1, "the other waits on");
        drop(other);
        assert!(waiters.is_empty());
    }

    #[tokio::test]
    async fn a_cancelled_proposal_keeps_its_turn_until_its_result() {
        use crate::admission::{ClientId, Turns};
        let waiters = Arc::new(Waiters::default());
        let turns = Turns::new(1);
        let client = ClientId::default();
        let (id, mut waiting) = waiters.register();
        let deadline = Instant::now() + std::time::Duration::from_secs(3600);
        waiting.keep(turns.try_take(1), deadline);
        drop(waiting);
        tokio::task::yield_now().await;
        assert!(turns.try_take(1).is_none());
        waiters.fail(&[id], ProposeFailure::LeaderChanged);
        turns.take(client, 1, 1).await;
        assert!(waiters.is_empty());
    }
}
