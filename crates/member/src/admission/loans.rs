//! Takes memory and history back from slow clients, but only while the member is short of them.
//!
//! A connection does not poll a stream while its client does not read. So everything that the stream holds
//! is a [`Loan`], which the member can drop from outside. The stream then ends with Unavailable.
//!
//! A loan is overdue when its client has kept the member waiting for `PATIENCE`. Bytes that the client
//! reads make up for that time, so a trickle does not keep memory from others. Nothing renews a loan of
//! history, because it is needed until the last byte.
//!
//! A defragmentation also takes history back, but only from watchers.

use std::any::Any;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use kvd_api::call::PeerInfo;
use kvd_api::error::passed_on;
use kvd_api::unread::Items;
use kvd_mvcc::Hold;
use kvd_state::error::Error;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::budget::PAGE_MAX;
use crate::limits::{MEMORY_WAIT, SHORT_ANSWER_BYTES};

/// Time after which a loan is overdue. A client that is quicker gives it back soon enough by itself.
const PATIENCE: Duration = Duration::from_secs(3);

/// The resource that a loan holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// About so many bytes of memory.
    Memory(u64),
    /// The records that a compaction above this revision would remove.
    History(i64),
    /// The same records, kept for a watcher with `prev_kv`.
    WatchHistory(i64),
    /// The records that any compaction would remove.
    Snapshot,
}

impl Resource {
    fn blocks_compaction(self, revision: i64) -> bool {
        match self {
            Resource::Memory(_) => false,
            Resource::History(held) | Resource::WatchHistory(held) => held < revision,
            Resource::Snapshot => true,
        }
    }

    fn error(self) -> Status {
        let text = match self {
            Resource::Memory(_) => {
                "kvd: the client was slow while the member lacked memory: try again, or raise --memory-limit"
            }
            Resource::History(_) | Resource::Snapshot => {
                "kvd: the member lacks space, and a compaction waited for this client: try again"
            }
            Resource::WatchHistory(_) => {
                "kvd: a compaction waited for this slow watcher, and its space was needed: watch again"
            }
        };
        passed_on(Code::Unavailable, text.to_owned())
    }
}

struct Lent {
    /// `None` after it was taken back.
    value: Option<Box<dyn Any + Send>>,
    /// Begin of the wait that the client has not made up for. `None` while it waits for the member.
    idle_since: Option<Instant>,
}

impl Lent {
    fn value<T: 'static>(&mut self) -> Option<&mut T> {
        self.value.as_mut()?.downcast_mut()
    }

    fn overdue_since(&self) -> Option<Instant> {
        self.idle_since.filter(|since| self.value.is_some() && since.elapsed() >= PATIENCE)
    }
}

/// The member's record of a loan.
pub struct Claim {
    /// The resource that the client holds.
    pub resource: Resource,
    /// The client's address; `None` on a Unix socket.
    pub address: Option<SocketAddr>,
    lent: Mutex<Lent>,
}

impl Claim {
    /// Takes the loan back, unless the client has renewed it.
    pub(crate) fn take_back(&self) {
        let mut lent = self.lent.lock();
        if lent.overdue_since().is_some() {
            self.end(&mut lent);
        }
    }

    /// Takes the loan back, even if it is not overdue.
    pub fn revoke(&self) {
        self.end(&mut self.lent.lock());
    }

    fn end(&self, lent: &mut Lent) {
        lent.value = None;
        tracing::warn!(
            address = self.address.map(tracing::field::display),
            waited = lent.idle_since.map(|it| tracing::field::debug(it.elapsed())),
            error = self.resource.error().message(),
            "closed a slow client's stream"
        );
    }
}

/// The loans of a member.
#[derive(Clone, Default)]
pub struct Loans(Arc<Mutex<Vec<Weak<Claim>>>>);

impl Loans {
    /// Returns the lender for the client at `peer`.
    pub fn to(&self, peer: &PeerInfo) -> Lender {
        Lender { loans: self.clone(), address: peer.address }
    }

    /// Returns the overdue loans, those of the slowest clients first. Forgets those that have ended.
    fn overdue(&self) -> impl Iterator<Item = Arc<Claim>> {
        let mut claims = self.0.lock();
        claims.retain(|claim| claim.strong_count() > 0);
        let mut overdue = Vec::new();
        for claim in claims.iter().filter_map(Weak::upgrade) {
            // A locked loan is in use.
            let since = claim.lent.try_lock().and_then(|lent| lent.overdue_since());
            overdue.extend(since.map(|since| (since, claim)));
        }
        overdue.sort_by_key(|(since, _)| *since);
        overdue.into_iter().map(|(_, claim)| claim)
    }

    /// Takes overdue loans back until they have freed the `lacking` bytes of memory.
    pub(super) fn take_back_memory(&self, mut lacking: u64) {
        for claim in self.overdue() {
            if let Resource::Memory(bytes) = claim.resource
                && lacking > 0
            {
                claim.take_back();
                lacking = lacking.saturating_sub(bytes);
            }
        }
    }

    /// Returns the overdue loans that a compaction at `revision` waits for.
    pub fn blocking(&self, revision: i64) -> Vec<Arc<Claim>> {
        self.overdue().filter(|claim| claim.resource.blocks_compaction(revision)).collect()
    }

    /// Returns all loans that a compaction at `revision` waits for, overdue or not.
    pub fn all_blocking(&self, revision: i64) -> Vec<Arc<Claim>> {
        let mut claims = Vec::from_iter(self.0.lock().iter().filter_map(Weak::upgrade));
        claims.retain(|claim| {
            claim.resource.blocks_compaction(revision) && claim.lent.lock().value.is_some()
        });
        claims
    }
}

/// A value that the member may take back.
pub struct Loan<T>(Arc<Claim>, PhantomData<fn() -> T>);

impl<T: Clone + 'static> Loan<T> {
    /// Returns the value, or the error for the client if it was taken back.
    pub fn get(&self) -> Result<T, Error> {
        let value = self.0.lent.lock().value::<T>().cloned();
        value.ok_or_else(|| Error::Peer(Box::new(self.0.resource.error())))
    }
}

/// Lends to one client.
#[derive(Clone)]
pub struct Lender {
    loans: Loans,
    address: Option<SocketAddr>,
}

impl Lender {
    /// Lends a `value` that holds `resource`.
    pub fn lend<T: Send + 'static>(&self, resource: Resource, value: T) -> Loan<T> {
        let claim = Arc::new(Claim {
            resource,
            address: self.address,
            lent: Mutex::new(Lent {
                value: Some(Box::new(value)),
                idle_since: Some(Instant::now()),
            }),
        });
        self.loans.0.lock().push(Arc::downgrade(&claim));
        Loan(claim, PhantomData)
    }

    /// Lends the history that `holds` keep.
    pub fn history(&self, holds: Vec<Hold>) -> Loan<Vec<Hold>> {
        let oldest = holds.iter().map(Hold::revision).min();
        self.lend(Resource::History(oldest.unwrap_or(i64::MAX)), holds)
    }

    /// Lends the previous pairs of a watcher's events.
    pub fn watch_history(&self, hold: Option<Hold>) -> Loan<Vec<Hold>> {
        let revision = hold.as_ref().map_or(i64::MAX, Hold::revision);
        self.lend(Resource::WatchHistory(revision), Vec::from_iter(hold))
    }

    /// Waits until the member wants a resource back that the caller holds. Returns the error for the client.
    pub async fn recalled(self, resource: Resource) -> Status {
        let (mut sender, receiver) = oneshot::channel::<()>();
        let _loan = self.lend(resource, receiver);
        sender.closed().await;
        resource.error()
    }

    /// Lends a stream that holds so many bytes of memory. Its client keeps up if it reads as much, or a page,
    /// in the time for which others wait for memory.
    pub fn items<T: 'static>(
        &self,
        memory: u64,
        items: Items<T>,
        length: fn(&T) -> usize,
    ) -> Items<T> {
        let time_per_byte = MEMORY_WAIT.div_f64(memory.clamp(1, PAGE_MAX) as f64);
        let mut lag = Duration::ZERO;
        let Loan(claim, _) = self.lend(Resource::Memory(memory), items);
        let mut has_ended = false;
        Box::pin(stream::poll_fn(move |context| {
            let mut lent = claim.lent.lock();
            lag = lent.idle_since.take().map_or(lag, |since| since.elapsed());
            let Some(items) = lent.value::<Items<T>>() else {
                let is_first = !std::mem::replace(&mut has_ended, true);
                return Poll::Ready(is_first.then(|| Err(claim.resource.error())));
            };
            let item = ready!(items.poll_next_unpin(context));
            if let Some(Ok(item)) = &item {
                lag = lag.saturating_sub(time_per_byte.mul_f64(length(item) as f64));
            }
            lent.idle_since = item.is_some().then(|| Instant::now() - lag);
            Poll::Ready(item)
        }))
    }

    /// Does the same for bytes. The connection gets short copies, because a slice would keep a whole piece.
    pub fn bytes(&self, memory: u64, pieces: Items<Bytes>) -> Items<Bytes> {
        let slices = pieces.map_ok(|piece| slices(piece, SHORT_ANSWER_BYTES).map(Ok));
        let copies = slices.try_flatten().map_ok(|slice| Bytes::copy_from_slice(&slice));
        self.items(memory, copies.boxed(), Bytes::len)
    }
}

/// Cuts `bytes` into slices of up to `most` bytes.
pub fn slices(bytes: Bytes, most: usize) -> impl Stream<Item = Bytes> {
    let starts = stream::iter((0..bytes.len()).step_by(most));
    starts.map(move |start| bytes.slice(start..bytes.len().min(start + most)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_slowest_holders_of_the_short_resource_lose_it() {
        let loans = Loans::default();
        let lender = loans.to(&PeerInfo::default());
        let history = lender.lend(Resource::History(5), ());
        let mut streams =
            [(); 3].map(|()| lender.items(10, stream::repeat(Ok(())).boxed(), |()| 10));
        for stream in &mut streams {
            tokio::time::sleep(PATIENCE).await;
            stream.next().await;
        }
        loans.take_back_memory(10);
        assert!(matches!(streams[0].next().await, Some(Err(_))));
        assert!(matches!(streams[1].next().await, Some(Ok(()))));
        loans.take_back_memory(u64::MAX);
        assert!(matches!(streams[2].next().await, Some(Ok(()))));
        assert!(history.get().is_ok());
        assert_eq!([5, 6].map(|at| loans.blocking(at).len()), [0, 1]);
        drop((history, streams));
        assert!(loans.blocking(6).is_empty() && loans.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_trickle_keeps_little_memory_but_not_much() {
        let loans = Loans::default();
        let lender = loans.to(&PeerInfo::default());
        for (memory, bytes_per_second, is_kept) in
            [(12 << 20, 70_000, false), (1 << 20, 70_000, true), (1 << 30, 300_000, true)]
        {
            let mut stream =
                lender.items(memory, stream::repeat(Ok(bytes_per_second)).boxed(), |it| *it);
            for _ in 0..10 {
                stream.next().await;
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            loans.take_back_memory(1);
            assert_eq!(matches!(stream.next().await, Some(Ok(_))), is_kept);
        }
    }
}
