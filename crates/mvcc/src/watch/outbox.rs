//! The bounded queue of watch responses for one client.

use std::cell::RefCell;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;

use super::event::Event;
use super::stored::StoredEvents;
use crate::lanes::{Lane, OfThread};

/// Maximum number of responses that wait for one client.
const RESPONSES_MAX: usize = 1024;
/// Maximum number of bytes of events that wait for one client, unless a single response is larger.
const BYTES_MAX: usize = 8 << 20;
/// Every client may have this many bytes queued, however many other clients there are.
const BYTES_MIN: usize = 32 << 10;

/// The memory budget for queued events, which all watch streams share equally.
#[derive(Debug, Default)]
pub(crate) struct EventBudget {
    /// Bytes for all streams. 0 means no limit.
    pub(crate) bytes: AtomicUsize,
    pub(crate) streams: AtomicUsize,
    /// Memory of the events that were read for watchers that are behind, and are not sent yet.
    past_bytes: AtomicUsize,
}

/// Counts the memory of a past event in the [`EventBudget`] until it is dropped.
#[derive(Debug)]
pub(crate) struct Charge {
    budget: Arc<EventBudget>,
    bytes: usize,
}

impl Charge {
    pub(crate) fn new(budget: &Arc<EventBudget>, bytes: usize) -> Charge {
        budget.past_bytes.fetch_add(bytes, Ordering::Relaxed);
        Charge { budget: Arc::clone(budget), bytes }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        let past_bytes = self.budget.past_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        debug_assert!(past_bytes >= self.bytes, "released more than was charged");
    }
}

impl EventBudget {
    /// Returns how many bytes of one revision's events may be kept in memory. Events beyond that are read
    /// back from the store when they are sent.
    pub(crate) fn for_revision(&self) -> usize {
        match self.bytes.load(Ordering::Relaxed) {
            0 => BYTES_MAX,
            all => all / 4,
        }
    }

    /// Like [`Self::per_stream`], for past events, which clients rarely share. Equal shares do not bound
    /// them, because a client that stops reading keeps what it got when there were fewer streams. Once past
    /// events fill the budget, each client therefore gets only the minimum.
    pub(crate) fn for_catch_up(&self) -> usize {
        let all = self.bytes.load(Ordering::Relaxed);
        let is_spent = all > 0 && self.past_bytes.load(Ordering::Relaxed) >= all;
        if is_spent { BYTES_MIN } else { self.per_stream() }
    }

    /// Returns how many bytes of events may be queued for each client.
    pub(crate) fn per_stream(&self) -> usize {
        match self.bytes.load(Ordering::Relaxed) {
            0 => BYTES_MAX,
            all => (all / self.streams.load(Ordering::Relaxed).max(1)).clamp(BYTES_MIN, BYTES_MAX),
        }
    }
}

thread_local! {
    static LANE: OfThread<Waker> = const { RefCell::new(None) };
}

/// A message for the client of a stream.
#[derive(Debug)]
pub enum Delivery {
    /// Changes of one or more whole revisions, in order.
    Events {
        id: i64,
        /// After this delivery, the watcher has received every event up to this revision. Some clients resume
        /// from it, so while the watcher is catching up it is lower than the store's revision.
        revision: i64,
        events: Arc<[Arc<Event>]>,
    },
    /// A revision with too many events to keep in memory. The receiver reads them from the store.
    Stored { id: i64, events: Box<StoredEvents> },
    /// The watcher was cancelled, because the next revision that it needs is compacted.
    Compacted { id: i64, compact_revision: i64 },
    /// Everything up to a revision has been delivered.
    Progress {
        /// The watcher's ID, or `None` for the whole stream.
        id: Option<i64>,
        revision: i64,
    },
}

/// A queued watch response, tagged with `Watcher::serial` so that it can be dropped if its watcher is
/// cancelled. A progress notification for the whole stream is tagged with the stream's newest watcher, or 0
/// if there is none.
#[derive(Debug)]
pub(crate) struct QueuedDelivery {
    pub(crate) serial: u64,
    pub(crate) delivery: Delivery,
}

#[derive(Debug, Default)]
struct Queue {
    items: VecDeque<(QueuedDelivery, usize)>,
    bytes: usize,
    budget: Arc<EventBudget>,
    closed: bool,
    /// True if the catch-up thread found the queue full, and must be woken when it has space again.
    has_blocked_sender: bool,
    /// Wakes the client's task while it waits. `lane` batches the wake-ups for that task's thread.
    waker: Option<Waker>,
    lane: Option<Arc<Lane<Waker>>>,
}

impl Queue {
    fn is_full(&self) -> bool {
        self.items.len() >= RESPONSES_MAX
            || (self.bytes >= BYTES_MIN && self.bytes >= self.budget.per_stream())
    }

    fn take_waiter(&mut self) -> Option<Waiter> {
        let waker = self.waker.take()?;
        Some(Waiter { lane: self.lane.clone(), waker })
    }

    fn is_half_empty(&self) -> bool {
        self.items.len() <= RESPONSES_MAX / 2 && self.bytes <= self.budget.per_stream() / 2
    }
}

impl Delivery {
    fn events(&self) -> usize {
        match self {
            Delivery::Events { events, .. } => events.len(),
            Delivery::Stored { events, .. } => events.remaining(),
            Delivery::Compacted { .. } | Delivery::Progress { .. } => 0,
        }
    }
}

/// A client task to wake, with the queue that batches wake-ups for its thread.
#[derive(Debug)]
pub(crate) struct Waiter {
    pub(crate) lane: Option<Arc<Lane<Waker>>>,
    pub(crate) waker: Waker,
}

/// The result of queuing a message for a watch client.
#[derive(Debug)]
pub(crate) enum Pushed {
    /// The queue is full or closed.
    Refused,
    /// The message was queued. If the client was waiting, the caller must wake it.
    Queued(Option<Waiter>),
}

/// The queue of watch responses for one client.
#[derive(Debug, Default)]
pub(crate) struct Outbox {
    queue: Mutex<Queue>,
    /// Number of the stream's watchers that are still reading past events. It changes only while `Hub::state`
    /// is locked.
    pub(crate) behind: AtomicUsize,
}

/// Whether a message is queued even if the watch client's queue is full.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WhenFull {
    Refuse,
    /// Queue it anyway. This is for small messages that must not be lost.
    Accept,
}

impl Outbox {
    /// Creates an empty queue. Its size limit is an equal share of `budget`, which all watch streams use.
    pub(crate) fn new(budget: Arc<EventBudget>) -> Outbox {
        let outbox = Outbox::default();
        outbox.queue.lock().budget = budget;
        outbox
    }

    /// Queues a message for the client. `bytes` is its size, which counts towards the queue's limit.
    pub(crate) fn push(&self, item: QueuedDelivery, bytes: usize, when_full: WhenFull) -> Pushed {
        let mut queue = self.queue.lock();
        if queue.closed || (queue.is_full() && when_full == WhenFull::Refuse) {
            return Pushed::Refused;
        }
        queue.bytes += bytes;
        queue.items.push_back((item, bytes));
        Pushed::Queued(queue.take_waiter())
    }

    /// Like [`Self::push`], but also wakes the client.
    pub(crate) fn push_and_wake(&self, item: QueuedDelivery, bytes: usize, when_full: WhenFull) {
        if let Pushed::Queued(Some(waiter)) = self.push(item, bytes, when_full) {
            waiter.waker.wake();
        }
    }

    /// For each watcher with queued events, inserts its serial number and the revision of its oldest queued
    /// event into the map.
    pub(crate) fn oldest(&self, oldest: &mut HashMap<u64, i64>) {
        for (item, _) in &self.queue.lock().items {
            let revision = match &item.delivery {
                Delivery::Events { events, .. } => events.first().map(|it| it.mod_revision()),
                Delivery::Stored { events, .. } => Some(events.revision()),
                Delivery::Compacted { .. } | Delivery::Progress { .. } => None,
            };
            if let Some(revision) = revision {
                oldest.entry(item.serial).or_insert(revision);
            }
        }
    }

    /// Returns up to `limit` queued events of the watchers whose ID passes `filter`, without removing them.
    pub(crate) fn peek_events(
        &self,
        limit: usize,
        filter: impl Fn(i64) -> bool,
    ) -> Vec<Arc<Event>> {
        let queue = self.queue.lock();
        let events = queue.items.iter().flat_map(|(item, _)| match &item.delivery {
            Delivery::Events { id, events, .. } if filter(*id) => &events[..],
            _ => &[],
        });
        events.take(limit).cloned().collect()
    }

    pub(crate) fn pending(&self) -> usize {
        self.queue.lock().items.iter().map(|(item, _)| item.delivery.events()).sum()
    }

    /// Returns true if the queue is neither full nor at `queue_max` bytes. Otherwise requests a wake-up:
    /// once the queue is half empty, [`Self::poll_pop`] tells its caller to wake the catch-up thread.
    pub(crate) fn has_room(&self, queue_max: usize) -> bool {
        let mut queue = self.queue.lock();
        let full = queue.is_full() || queue.bytes >= queue_max;
        queue.has_blocked_sender |= full;
        !full
    }

    /// Takes the next message, or returns `None` after [`Self::close`]. The flag is true if the caller must
    /// wake the catch-up thread, because the queue has space again. Only the last task that polled is woken.
    pub(crate) fn poll_pop(
        &self,
        context: &mut Context<'_>,
    ) -> Poll<Option<(QueuedDelivery, bool)>> {
        let mut queue = self.queue.lock();
        if let Some((item, bytes)) = queue.items.pop_front() {
            debug_assert!(!queue.closed, "a delivery was queued after the close");
            queue.bytes -= bytes;
            debug_assert!(!queue.items.is_empty() || queue.bytes == 0, "queued bytes leaked");
            let has_room_again = queue.has_blocked_sender && queue.is_half_empty();
            queue.has_blocked_sender &= !has_room_again;
            return Poll::Ready(Some((item, has_room_again)));
        }
        if queue.closed {
            return Poll::Ready(None);
        }
        let waker = context.waker();
        if !queue.waker.as_ref().is_some_and(|it| it.will_wake(waker)) {
            queue.waker = Some(waker.clone());
        }
        if queue.lane.is_none() {
            queue.lane = Lane::of_this_thread(&LANE);
        }
        Poll::Pending
    }

    /// Drops all waiting deliveries and refuses further ones.
    pub(crate) fn close(&self) {
        let mut queue = self.queue.lock();
        queue.closed = true;
        queue.bytes = 0;
        let waiting = std::mem::take(&mut queue.items);
        let waiter = queue.take_waiter();
        drop(queue);
        drop(waiting);
        if let Some(waiter) = waiter {
            waiter.waker.wake();
        }
    }
}
