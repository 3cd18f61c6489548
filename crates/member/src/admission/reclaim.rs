//! Reclaims memory and history from slow clients, but only while the member is short of memory or space.
//!
//! While a client does not read, its connection does not poll the stream, so the stream cannot release
//! anything itself. It therefore wraps what it holds in a [`Reclaimable`], which the member can drop from
//! outside. The stream then fails with Unavailable. A Go client whose unary response is cut in mid-message
//! would ignore that status, so it gets a reset with `ENHANCE_YOUR_CALM`, which it reports as
//! `ResourceExhausted`.
//!
//! A resource is *overdue* once its client has kept the member waiting for `STALL_TIMEOUT`. Reading earns
//! that time back in proportion to the bytes read, so a trickle is not enough to keep memory from others.
//! History earns no time back, because the stream needs all of it until the last byte.
//!
//! A defragmentation also reclaims history, but only from watchers.

use std::any::Any;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::task::{Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use kvd_api::call::PeerInfo;
use kvd_api::error::with_code;
use kvd_api::unread::ResponseStream;
use kvd_mvcc::Hold;
use kvd_state::error::Error;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::budget::PAGE_MAX;
use crate::limits::{MEMORY_WAIT, SHORT_RESPONSE_BYTES};

/// How long a client may stall a stream before the member may close it to free memory or disk space.
const STALL_TIMEOUT: Duration = Duration::from_secs(3);

/// What the member gains by closing a slow client's stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Resource {
    /// Approximately this many bytes of memory.
    Memory(u64),
    /// Old revisions that a read keeps from being compacted. It blocks any compaction above this revision.
    History(i64),
    /// Old revisions that a watcher with `prev_kv` keeps from being compacted. It blocks any compaction above
    /// this revision.
    WatchHistory(i64),
    /// A snapshot in progress, which blocks every compaction.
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
                "kvd: the client read too slowly while the member lacked memory: try again, or raise \
                 --memory-limit"
            }
            Resource::History(_) | Resource::Snapshot => {
                "kvd: the member lacks space, and this slow read was blocking a compaction: try again"
            }
            Resource::WatchHistory(_) => {
                "kvd: this slow watcher was blocking a compaction that must free space: watch again"
            }
        };
        with_code(Code::Unavailable, text.to_owned())
    }
}

struct Slot {
    /// What the stream holds for its client. `None` once the member has dropped it because the client is
    /// slow.
    value: Option<Box<dyn Any + Send>>,
    /// Since when the member has been waiting for the client to read. Each read moves this time forward in
    /// proportion to its size. `None` while the client is waiting for the member.
    idle_since: Option<Instant>,
}

impl Slot {
    fn value<T: 'static>(&mut self) -> Option<&mut T> {
        self.value.as_mut()?.downcast_mut()
    }

    fn overdue_since(&self) -> Option<Instant> {
        self.idle_since.filter(|since| self.value.is_some() && since.elapsed() >= STALL_TIMEOUT)
    }
}

/// A handle through which the member can take back the memory or old revisions that a client's stream holds.
pub struct Registration {
    pub resource: Resource,
    /// The client's address; `None` on a Unix socket.
    pub address: Option<SocketAddr>,
    slot: Mutex<Slot>,
}

impl Registration {
    /// Drops the memory or old revisions that the stream holds, unless its client has resumed reading since
    /// it was found to be slow.
    pub(crate) fn reclaim(&self) {
        let mut slot = self.slot.lock();
        if slot.overdue_since().is_some() {
            self.end(&mut slot);
        }
    }

    /// Drops the memory or old revisions that the stream holds, even if its client is not slow.
    pub fn revoke(&self) {
        self.end(&mut self.slot.lock());
    }

    fn end(&self, slot: &mut Slot) {
        slot.value = None;
        tracing::warn!(
            address = self.address.map(tracing::field::display),
            waited = slot.idle_since.map(|it| tracing::field::debug(it.elapsed())),
            error = self.resource.error().message(),
            "closed a slow client's stream"
        );
    }
}

/// Tracks the memory and old revisions that clients' streams hold, so that the member can take them back from
/// slow clients.
#[derive(Clone, Default)]
pub struct Reclaimer(Arc<Mutex<Vec<Weak<Registration>>>>);

impl Reclaimer {
    pub fn for_client(&self, peer: &PeerInfo) -> ClientResources {
        ClientResources { reclaimer: self.clone(), address: peer.address }
    }

    /// Returns what is held by clients that have stalled for `STALL_TIMEOUT` or longer, slowest client first.
    /// Also forgets the resources that have been released.
    fn overdue(&self) -> impl Iterator<Item = Arc<Registration>> {
        let mut registrations = self.0.lock();
        registrations.retain(|registration| registration.strong_count() > 0);
        let mut overdue = Vec::new();
        for registration in registrations.iter().filter_map(Weak::upgrade) {
            // If the lock is taken, the stream is being polled right now, so its client is not idle.
            let since = registration.slot.try_lock().and_then(|slot| slot.overdue_since());
            overdue.extend(since.map(|since| (since, registration)));
        }
        overdue.sort_by_key(|(since, _)| *since);
        overdue.into_iter().map(|(_, registration)| registration)
    }

    /// Takes memory back from stalled clients, slowest first, until `lacking` bytes are freed.
    pub(super) fn reclaim_memory(&self, mut lacking: u64) {
        for registration in self.overdue() {
            if let Resource::Memory(bytes) = registration.resource
                && lacking > 0
            {
                registration.reclaim();
                lacking = lacking.saturating_sub(bytes);
            }
        }
    }

    /// Returns the reads, watchers and snapshots of stalled clients that block a compaction at `revision`.
    pub fn blocking(&self, revision: i64) -> Vec<Arc<Registration>> {
        self.overdue()
            .filter(|registration| registration.resource.blocks_compaction(revision))
            .collect()
    }

    /// Returns all reads, watchers and snapshots that block a compaction at `revision`, even if their clients
    /// are not slow.
    pub fn all_blocking(&self, revision: i64) -> Vec<Arc<Registration>> {
        let mut registrations = Vec::from_iter(self.0.lock().iter().filter_map(Weak::upgrade));
        registrations.retain(|registration| {
            registration.resource.blocks_compaction(revision)
                && registration.slot.lock().value.is_some()
        });
        registrations
    }
}

/// A value that a stream holds for its client, and that the member may drop if the client is slow.
pub struct Reclaimable<T>(Arc<Registration>, PhantomData<fn() -> T>);

impl<T: Clone + 'static> Reclaimable<T> {
    /// Returns a clone of the value. If the member has dropped it because the client was slow, fails with the
    /// error to send to that client.
    pub fn get(&self) -> Result<T, Error> {
        let value = self.0.slot.lock().value::<T>().cloned();
        value.ok_or_else(|| Error::Peer(Box::new(self.0.resource.error())))
    }
}

/// Registers the memory and old revisions that one client's streams hold, so that the member can take them
/// back if the client is slow.
#[derive(Clone)]
pub struct ClientResources {
    reclaimer: Reclaimer,
    address: Option<SocketAddr>,
}

impl ClientResources {
    /// Wraps `value` so that the member can drop it if the client is slow. `resource` says what dropping it
    /// frees.
    pub fn register<T: Send + 'static>(&self, resource: Resource, value: T) -> Reclaimable<T> {
        let registration = Arc::new(Registration {
            resource,
            address: self.address,
            slot: Mutex::new(Slot {
                value: Some(Box::new(value)),
                idle_since: Some(Instant::now()),
            }),
        });
        self.reclaimer.0.lock().push(Arc::downgrade(&registration));
        Reclaimable(registration, PhantomData)
    }

    /// Wraps `holds`, which keep old revisions from being compacted, so that the member can drop them if the
    /// client is slow.
    pub fn history(&self, holds: Vec<Hold>) -> Reclaimable<Vec<Hold>> {
        let oldest = holds.iter().map(Hold::revision).min();
        self.register(Resource::History(oldest.unwrap_or(i64::MAX)), holds)
    }

    /// Like `history`, for the hold that keeps a watcher's previous values (`prev_kv`) from being compacted.
    pub fn watch_history(&self, hold: Option<Hold>) -> Reclaimable<Vec<Hold>> {
        let revision = hold.as_ref().map_or(i64::MAX, Hold::revision);
        self.register(Resource::WatchHistory(revision), Vec::from_iter(hold))
    }

    /// Waits until the member takes `resource` back because the client is too slow. Returns the error to send
    /// to the client. The caller must then release the resource.
    pub async fn reclaimed(self, resource: Resource) -> Status {
        let (mut sender, receiver) = oneshot::channel::<()>();
        let _reclaimable = self.register(resource, receiver);
        sender.closed().await;
        resource.error()
    }

    /// Wraps a stream that holds `memory` bytes, so that the member can close it if memory is short and the
    /// client is slow. A client is fast enough if it reads `min(memory, PAGE_MAX)` bytes per [`MEMORY_WAIT`].
    /// `length` returns an item's size in bytes.
    pub fn items<T: 'static>(
        &self,
        memory: u64,
        items: ResponseStream<T>,
        length: fn(&T) -> usize,
    ) -> ResponseStream<T> {
        let time_per_byte = MEMORY_WAIT.div_f64(memory.clamp(1, PAGE_MAX) as f64);
        let mut lag = Duration::ZERO;
        let Reclaimable(registration, _) = self.register(Resource::Memory(memory), items);
        let mut has_ended = false;
        Box::pin(stream::poll_fn(move |context| {
            let mut slot = registration.slot.lock();
            lag = slot.idle_since.take().map_or(lag, |since| since.elapsed());
            let Some(items) = slot.value::<ResponseStream<T>>() else {
                let is_first = !std::mem::replace(&mut has_ended, true);
                return Poll::Ready(is_first.then(|| Err(registration.resource.error())));
            };
            let item = ready!(items.poll_next_unpin(context));
            if let Some(Ok(item)) = &item {
                lag = lag.saturating_sub(time_per_byte.mul_f64(length(item) as f64));
            }
            slot.idle_since = item.is_some().then(|| Instant::now() - lag);
            Poll::Ready(item)
        }))
    }

    /// Like [`Self::items`], for a stream of bytes. It yields small copies of each buffer, because a `Bytes`
    /// slice still waiting to be sent would keep the whole buffer allocated after the stream is closed.
    pub fn bytes(&self, memory: u64, pieces: ResponseStream<Bytes>) -> ResponseStream<Bytes> {
        let slices = pieces.map_ok(|piece| slices(piece, SHORT_RESPONSE_BYTES).map(Ok));
        let copies = slices.try_flatten().map_ok(|slice| Bytes::copy_from_slice(&slice));
        self.items(memory, copies.boxed(), Bytes::len)
    }
}

pub fn slices(bytes: Bytes, most: usize) -> impl Stream<Item = Bytes> {
    stream::iter((0..bytes.len()).step_by(most))
        .map(move |start| bytes.slice(start..bytes.len().min(start + most)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_slowest_holders_of_the_short_resource_lose_it() {
        let reclaimer = Reclaimer::default();
        let resources = reclaimer.for_client(&PeerInfo::default());
        let history = resources.register(Resource::History(5), ());
        let mut streams =
            [(); 3].map(|()| resources.items(10, stream::repeat(Ok(())).boxed(), |()| 10));
        for stream in &mut streams {
            tokio::time::sleep(STALL_TIMEOUT).await;
            stream.next().await;
        }
        reclaimer.reclaim_memory(10);
        assert!(matches!(streams[0].next().await, Some(Err(_))));
        assert!(matches!(streams[1].next().await, Some(Ok(()))));
        reclaimer.reclaim_memory(u64::MAX);
        assert!(matches!(streams[2].next().await, Some(Ok(()))));
        assert!(history.get().is_ok());
        assert_eq!([5, 6].map(|at| reclaimer.blocking(at).len()), [0, 1]);
        drop((history, streams));
        assert!(reclaimer.blocking(6).is_empty() && reclaimer.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_trickle_keeps_little_memory_but_not_much() {
        let reclaimer = Reclaimer::default();
        let resources = reclaimer.for_client(&PeerInfo::default());
        for (memory, bytes_per_second, is_kept) in
            [(12 << 20, 70_000, false), (1 << 20, 70_000, true), (1 << 30, 300_000, true)]
        {
            let mut stream =
                resources.items(memory, stream::repeat(Ok(bytes_per_second)).boxed(), |it| *it);
            for _ in 0..10 {
                stream.next().await;
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            reclaimer.reclaim_memory(1);
            assert_eq!(matches!(stream.next().await, Some(Ok(_))), is_kept);
        }
    }
}
