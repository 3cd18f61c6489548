//! Passes the result of each applied command to the caller that waits for it.
//!
//! Request IDs are unique across the members and restarts of a cluster, so an entry from before a restart is
//! never mistaken for a new request. Each process counts up from a random number. etcd instead combines 16
//! bits of the member ID with the start time, but clocks can go back and two members can share those bits.

use std::cell::RefCell;
use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, Hasher, RandomState};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use kvd_api::interest::Interest;
use kvd_base::tasks;
use kvd_mvcc::lanes::{Lane, OfThread, Parcel, ParcelBatch};
use kvd_raft::ProposeFailure;
use kvd_state::apply::{Answers, Reply};
use kvd_state::error::{Error, Result};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::admission::window::WritePermit;

/// Number of shards, so that handlers on different cores seldom wait for each other.
const SHARDS: usize = 16;

type Shard = Mutex<HashMap<u64, Waiter, BuildHasherDefault<IdHasher>>>;

/// The party that wants a proposal.
pub(crate) enum Requester {
    /// The member's own proposal is sent even if its task stops waiting.
    Member,
    Client(Interest),
    /// A client that has cancelled its request.
    Gone,
}

struct Waiter {
    requester: Requester,
    sender: oneshot::Sender<Result<Reply>>,
    /// The queue through which the caller's thread receives results in batches, with one wake-up per batch.
    /// `None` if that thread has no such queue.
    lane: Option<Arc<Lane<Delivery>>>,
}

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
        // The hash table uses the low bits, but multiplication mixes the high bits better.
        self.0.rotate_left(32)
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, id: u64) {
        self.0 = (self.0.rotate_left(5) ^ id).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

/// Maps request IDs to the callers on this member that wait for their proposals to be applied.
pub struct Waiters {
    shards: [Shard; SHARDS],
    next: AtomicU64,
}

impl Default for Waiters {
    /// Starts request IDs at a random number, so that they differ between members and restarts.
    fn default() -> Waiters {
        Waiters {
            shards: std::array::from_fn(|_| Mutex::new(HashMap::default())),
            next: AtomicU64::new(RandomState::new().hash_one(std::process::id())),
        }
    }
}

impl Waiters {
    /// Allocates a request ID and registers a waiter for it. Dropping the [`PendingResult`] ends the wait,
    /// but a proposal that was sent may still be applied.
    pub(crate) fn register(self: &Arc<Self>, requester: Requester) -> (u64, PendingResult<'_>) {
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, receiver) = oneshot::channel();
        let lane = Lane::of_this_thread(&LANE);
        self.shard(id).lock().insert(id, Waiter { requester, sender, lane });
        (id, PendingResult { id, receiver, permit: None, deadline: None, waiters: self })
    }

    /// Allocates a unique ID without registering a waiter.
    pub(crate) fn next_id(&self) -> u64 {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    pub fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().len()).sum()
    }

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

    /// Returns true if the request `id` must not be sent at `now`, because it has timed out or its client has
    /// left.
    pub fn is_abandoned(&self, id: u64, now: tokio::time::Instant) -> bool {
        match self.shard(id).lock().get(&id).map(|waiter| &waiter.requester) {
            Some(Requester::Member) => false,
            Some(Requester::Client(interest)) => interest.has_ended(now),
            Some(Requester::Gone) | None => true,
        }
    }

    fn shard(&self, id: u64) -> &Shard {
        &self.shards[(id % SHARDS as u64) as usize]
    }
}

impl Answers for Waiters {
    fn answer(&self, results: &mut Vec<(u64, Result<Reply>)>) {
        let mut heaps = ParcelBatch::default();
        for (id, result) in results.drain(..) {
            let waiter = self.shard(id).lock().remove(&id);
            if let Some(Waiter { sender, lane, .. }) = waiter {
                heaps.add(lane, Delivery(sender, result));
            }
        }
    }

    fn has_waiter(&self, request_id: u64) -> bool {
        self.shard(request_id).lock().contains_key(&request_id)
    }
}

/// A registered request whose result has not arrived yet. Dropping it unregisters the request.
pub(crate) struct PendingResult<'a> {
    id: u64,
    receiver: oneshot::Receiver<Result<Reply>>,
    /// The permit that counts this proposal against the limit on writes in flight.
    permit: Option<WritePermit>,
    /// When the proposal times out. `None` until it is proposed.
    deadline: Option<Instant>,
    waiters: &'a Arc<Waiters>,
}

impl PendingResult<'_> {
    /// Keeps the registration and `permit` until the result arrives or `deadline` passes, even if the caller
    /// goes away. Otherwise a client could flood the log by cancelling its requests.
    #[inline]
    pub fn keep(&mut self, permit: Option<WritePermit>, deadline: Instant) {
        self.permit = permit;
        self.deadline = Some(deadline);
    }

    /// Waits for the result of applying the request. Fails with [`Error::Proposal`] if the proposal was lost.
    pub(crate) async fn result(&mut self) -> Result<Reply> {
        receive(&mut self.receiver, &mut self.permit).await
    }
}

/// Waits for a proposal's result, and finishes its `permit` if it was applied.
async fn receive(
    receiver: &mut oneshot::Receiver<Result<Reply>>,
    permit: &mut Option<WritePermit>,
) -> Result<Reply> {
    let result = receiver.await.unwrap_or(Err(Error::Proposal(ProposeFailure::Stopped)));
    if let Some(permit) = permit.take_if(|_| !matches!(result, Err(Error::Proposal(_)))) {
        permit.finish();
    }
    result
}

impl Drop for PendingResult<'_> {
    fn drop(&mut self) {
        // The arrival of the result has removed the waiter from the table.
        if self.receiver.is_terminated() {
            return;
        }
        let id = self.id;
        let waiters = Arc::clone(self.waiters);
        let (Some(deadline), Ok(runtime)) = (self.deadline, Handle::try_current()) else {
            waiters.shard(id).lock().remove(&id);
            return;
        };
        if let Some(Waiter { requester: client @ Requester::Client(_), .. }) =
            waiters.shard(id).lock().get_mut(&id)
        {
            *client = Requester::Gone;
        }
        let mut permit = self.permit.take();
        let mut receiver = std::mem::replace(&mut self.receiver, oneshot::channel().1);
        tasks::spawn_on(&runtime, async move {
            let result = receive(&mut receiver, &mut permit);
            drop(tokio::time::timeout_at(deadline.into(), result).await);
            waiters.shard(id).lock().remove(&id);
        });
    }
}

#[cfg(test)]
mod tests {
    use kvd_api::call::with_deadline;

    use super::*;

    #[tokio::test]
    async fn only_the_caller_of_a_lost_proposal_gets_an_error() {
        let waiters = Arc::new(Waiters::default());
        let (lost, mut waiting) = waiters.register(Requester::Client(Interest::default()));
        let (_, other) = waiters.register(Requester::Client(Interest::default()));
        waiters.fail(&[lost, waiters.next_id()], ProposeFailure::LeaderChanged);
        let result = waiting.result().await;
        let is_it = matches!(result, Err(Error::Proposal(ProposeFailure::LeaderChanged)));
        assert!(is_it, "{result:?}");
        assert_eq!(waiters.len(), 1, "the other waits on");
        drop(other);
        assert!(waiters.is_empty());
    }

    #[tokio::test]
    async fn only_a_client_abandons_its_proposal_by_leaving() {
        let waiters = Arc::new(Waiters::default());
        let now = tokio::time::Instant::now();
        let deadline = now + std::time::Duration::from_secs(3600);
        let interest = with_deadline(Some(deadline), async { Ok(Interest::current()) }).await;
        let client = Requester::Client(interest.expect("in time"));
        for (requester, is_client) in [(Requester::Member, false), (client, true)] {
            let (id, mut pending_result) = waiters.register(requester);
            pending_result.keep(None, deadline.into());
            assert!(!waiters.is_abandoned(id, now));
            assert_eq!(waiters.is_abandoned(id, deadline), is_client);
            drop(pending_result);
            assert_eq!(waiters.is_abandoned(id, now), is_client);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_cancelled_proposal_keeps_its_permit_until_its_result() {
        use crate::admission::window::WriteWindow;
        use crate::admission::window::tests::{enter, put};
        let waiters = Arc::new(Waiters::default());
        let window = WriteWindow::new();
        let request = put();
        let _other = enter(&window, &request, 1, None).await.expect("the window is empty");
        let (id, mut waiting) = waiters.register(Requester::Client(Interest::default()));
        let deadline = Instant::now() + std::time::Duration::from_secs(3600);
        waiting.keep(enter(&window, &request, 1 << 20, None).await.ok(), deadline);
        drop(waiting);
        assert!(enter(&window, &request, 1, None).await.is_err());
        waiters.fail(&[id], ProposeFailure::LeaderChanged);
        assert!(enter(&window, &request, 1, None).await.is_ok());
        assert!(waiters.is_empty());
    }
}
