//! The hub tracks all watchers of a store, and sends new events to those that have caught up.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::Weak;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::task::Waker;

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::batch::Batch;
use super::event::{Event, record_key};
use super::group::Group;
use super::outbox::{Delivery, EventBudget, Outbox, Pushed, QueuedDelivery, WhenFull};
use super::watcher::{SyncState, Watcher};
use crate::lanes::ParcelBatch;
use crate::revision::RevKey;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchStats {
    pub streams: i64,
    pub watchers: i64,
    /// Number of watchers that are behind and are reading past events from the store.
    pub slow: i64,
    /// Number of events that are queued for clients.
    pub pending: i64,
}

/// The bucket boundaries of [`WatchLag::watchers`], in revisions.
const LAG_STEPS: [i64; 6] = [1, 10, 100, 1_000, 10_000, 100_000];

/// How far watch clients are behind: the number of revisions from the first that a client has not received to
/// the current one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchLag {
    /// The largest lag of any watcher.
    pub max: i64,
    /// A histogram of `(lag in revisions, number of watchers with at least that lag)`.
    pub watchers: [(i64, i64); LAG_STEPS.len()],
}

/// The state of a stream's watchers, which the hub checks before it notifies the whole stream of progress.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StreamState {
    /// The highest start revision of any watcher in the stream.
    pub(crate) start: i64,
    /// The creation sequence number of the stream's newest watcher.
    pub(crate) newest: u64,
}

/// The watchers that have caught up and receive events as they are written, and the revision they have
/// reached.
#[derive(Debug)]
pub(crate) struct SyncedWatchers {
    /// The synced watchers have received everything up to this revision.
    pub(crate) revision: i64,
    pub(crate) synced: Group,
    serial: u64,
    staged: Option<Staged>,
}

/// The events collected so far for a large revision that is still being written.
#[derive(Debug)]
struct Staged {
    batch: Batch,
    /// Watchers that caught up after the collection began, and so may have missed some of its events.
    latecomers: Vec<Arc<Watcher>>,
}

impl SyncedWatchers {
    fn insert(&mut self, watcher: Arc<Watcher>) {
        if let Some(staged) = &mut self.staged {
            staged.latecomers.push(Arc::clone(&watcher));
        }
        self.synced.insert(watcher);
    }
}

/// The catch-up thread's inbox: watchers that have fallen behind, and wake and stop signals.
#[derive(Debug, Default)]
struct Arrivals {
    watchers: Vec<Arc<Watcher>>,
    woken: bool,
    stopped: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Counters {
    pub(crate) watchers: AtomicI64,
    pub(crate) slow: AtomicI64,
}

/// All watchers of a store.
#[derive(Debug)]
pub(crate) struct Hub {
    state: Mutex<SyncedWatchers>,
    /// Number of synced watchers, readable without the lock.
    listening: AtomicUsize,
    arrivals: Mutex<Arrivals>,
    wake: Condvar,
    outboxes: Mutex<HashMap<usize, Weak<Outbox>>>,
    /// The watchers that are still reading past events, by `Watcher::serial`, for the lag statistics. Changed
    /// only while `state` is locked.
    behind: Mutex<HashMap<u64, Arc<Watcher>>>,
    pub(crate) counters: Counters,
    pub(crate) budget: Arc<EventBudget>,
}

impl Hub {
    pub(crate) fn new(revision: i64) -> Hub {
        Hub {
            state: Mutex::new(SyncedWatchers {
                revision,
                synced: Group::default(),
                serial: 0,
                staged: None,
            }),
            listening: AtomicUsize::new(0),
            arrivals: Mutex::default(),
            wake: Condvar::new(),
            outboxes: Mutex::default(),
            behind: Mutex::default(),
            counters: Counters::default(),
            budget: Arc::default(),
        }
    }

    /// Limits the total bytes of events queued for all clients. 0 means no limit.
    pub(crate) fn within(self, bytes: usize) -> Hub {
        self.budget.bytes.store(bytes, Ordering::Relaxed);
        self
    }

    pub(crate) fn synced_count(&self) -> usize {
        self.listening.load(Ordering::Acquire)
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, SyncedWatchers> {
        self.state.lock()
    }

    pub(crate) fn revision(&self) -> i64 {
        self.state.lock().revision
    }

    /// Returns true if any watcher is synced, in which case [`Self::publish`] needs the records.
    pub(crate) fn has_synced_watchers(&self) -> bool {
        self.synced_count() > 0
    }

    /// Collects watch events for part of a large transaction that is still running. [`Self::publish`] sends
    /// them when it ends.
    pub(crate) fn stage(&self, records: &[(RevKey, Bytes)]) {
        let state = &mut *self.state.lock();
        let staged = state.staged.get_or_insert_with(|| Staged {
            batch: Batch::within(self.budget.for_revision()),
            latecomers: Vec::new(),
        });
        if state.synced.len() > 0 {
            staged.batch.add(&state.synced, records);
        }
    }

    /// Sends the changes of revision `main`, which readers can already see, to the synced watchers. `records`
    /// are the changes not already passed to [`stage`](Self::stage). It is `None` if there were no watchers
    /// when the transaction ended; any created since then read the changes from the store.
    pub(crate) fn publish(&self, main: i64, records: Option<Vec<(RevKey, Bytes)>>) {
        // Declared before the lock guard, so that the clients are woken after the lock is released.
        let mut wakes = ParcelBatch::default();
        let mut state = self.state.lock();
        let staged = state.staged.take();
        if state.synced.len() > 0 {
            match (records.as_deref(), staged) {
                (Some([record]), None) => self.feed_one(&mut state, record, &mut wakes),
                (Some(records), staged) => self.feed(&mut state, main, staged, records, &mut wakes),
                (None, _) => self.unsync_all(&mut state),
            }
        }
        state.revision = main;
    }

    /// The fast path for a revision with a single change: all its watchers share one event list.
    fn feed_one(
        &self,
        state: &mut SyncedWatchers,
        (record, kv): &(RevKey, Bytes),
        wakes: &mut ParcelBatch<Waker>,
    ) {
        let revision = record.revision().main;
        let mut late = Vec::new();
        let mut shared: Option<Arc<[Arc<Event>]>> = None;
        state.synced.each_watching(record_key(kv), |watcher| {
            if watcher.next() <= revision && watcher.wants(*record) {
                let events = shared
                    .get_or_insert_with(|| Arc::new([Arc::new(Event::new(*record, kv.clone()))]));
                let delivery =
                    Delivery::Events { id: watcher.id, revision, events: Arc::clone(events) };
                if !self.deliver(watcher, delivery, events[0].as_bytes().len(), wakes) {
                    late.push(Arc::clone(watcher));
                }
            }
        });
        for watcher in late {
            self.unsync(state, watcher, revision);
        }
    }

    fn feed(
        &self,
        state: &mut SyncedWatchers,
        main: i64,
        staged: Option<Staged>,
        records: &[(RevKey, Bytes)],
        wakes: &mut ParcelBatch<Waker>,
    ) {
        let mut batch = Batch::within(self.budget.for_revision());
        if let Some(staged) = staged {
            batch = staged.batch;
            for watcher in staged.latecomers {
                if watcher.sync_state() == SyncState::Synced && watcher.next() <= main {
                    self.unsync(state, watcher, main);
                }
            }
        }
        batch.add(&state.synced, records);
        for (watcher, delivery, bytes) in batch.into_deliveries(main) {
            let is_synced = watcher.sync_state() == SyncState::Synced;
            if is_synced && !self.deliver(&watcher, delivery, bytes, wakes) {
                self.unsync(state, watcher, main);
            }
        }
    }

    /// Queues a message of `bytes` bytes for the watcher's client, and adds the client to `wakes` if it is
    /// waiting. Returns false if the client's queue is full or closed.
    pub(crate) fn deliver(
        &self,
        watcher: &Watcher,
        delivery: Delivery,
        bytes: usize,
        wakes: &mut ParcelBatch<Waker>,
    ) -> bool {
        let serial = watcher.serial;
        match watcher.outbox.push(QueuedDelivery { serial, delivery }, bytes, WhenFull::Refuse) {
            Pushed::Refused => false,
            Pushed::Queued(waiter) => {
                if let Some(waiter) = waiter {
                    wakes.add(waiter.lane, waiter.waker);
                }
                true
            }
        }
    }

    /// Registers a watcher that starts at revision `start`, and returns it with the store's current revision.
    /// The `build` callback creates the watcher from a unique serial number and its first revision. A watcher
    /// that starts in the past first catches up from the store.
    pub(crate) fn register(
        &self,
        current: impl FnOnce() -> i64,
        start: i64,
        build: impl FnOnce(u64, i64) -> Watcher,
    ) -> (Arc<Watcher>, i64) {
        let mut state = self.state.lock();
        state.serial += 1;
        // The store's revision may be ahead of the last one sent to watchers. Use the higher of the two, so
        // that a watcher that starts now gets only later changes.
        let current = current().max(state.revision);
        let next = if start == 0 { current + 1 } else { start };
        let watcher = Arc::new(build(state.serial, next));
        self.counters.watchers.fetch_add(1, Ordering::Relaxed);
        if next > state.revision {
            state.insert(Arc::clone(&watcher));
            self.listening.store(state.synced.len(), Ordering::Release);
        } else {
            self.hand_to_catch_up(Arc::clone(&watcher), next);
        }
        (watcher, current)
    }

    /// Cancels a watcher, so that nothing more is queued for it. Further calls do nothing.
    pub(crate) fn remove(&self, watcher: &Watcher) {
        self.remove_from(&mut self.state.lock(), watcher);
    }

    /// Like [`Self::remove`], for a caller that has locked `state`.
    pub(crate) fn remove_from(&self, state: &mut SyncedWatchers, watcher: &Watcher) {
        match watcher.sync_state() {
            SyncState::Gone => return,
            SyncState::Synced => {
                state.synced.remove(watcher);
                self.listening.store(state.synced.len(), Ordering::Release);
            }
            SyncState::Behind => {
                self.clear_behind(watcher);
                self.wake();
            }
        }
        watcher.set_sync_state(SyncState::Gone);
        self.counters.watchers.fetch_sub(1, Ordering::Relaxed);
    }

    /// Switches a watcher back to live events. It must have received everything up to `state.revision`.
    pub(crate) fn admit(&self, state: &mut SyncedWatchers, watcher: Arc<Watcher>) {
        if watcher.sync_state() == SyncState::Behind {
            debug_assert!(watcher.next() > state.revision, "the watcher would miss a revision");
            self.clear_behind(&watcher);
            watcher.set_sync_state(SyncState::Synced);
            state.insert(watcher);
            self.listening.store(state.synced.len(), Ordering::Release);
        }
    }

    /// Restarts live events after `revision`, when the store has jumped ahead, for example by installing a
    /// snapshot. All watchers must then catch up by reading the store.
    pub(crate) fn reset(&self, revision: i64) {
        let mut state = self.state.lock();
        self.unsync_all(&mut state);
        state.revision = revision;
    }

    fn unsync_all(&self, state: &mut SyncedWatchers) {
        let next = state.revision + 1;
        for watcher in state.synced.take_all() {
            let next = next.max(watcher.next());
            self.hand_to_catch_up(watcher, next);
        }
        self.listening.store(0, Ordering::Release);
    }

    fn unsync(&self, state: &mut SyncedWatchers, watcher: Arc<Watcher>, next: i64) {
        state.synced.remove(&watcher);
        self.listening.store(state.synced.len(), Ordering::Release);
        self.hand_to_catch_up(watcher, next);
    }

    fn hand_to_catch_up(&self, watcher: Arc<Watcher>, next: i64) {
        debug_assert_eq!(
            watcher.sync_state(),
            SyncState::Synced,
            "only a synced watcher falls behind"
        );
        watcher.set_next(next);
        watcher.set_sync_state(SyncState::Behind);
        watcher.outbox.behind.fetch_add(1, Ordering::Relaxed);
        self.counters.slow.fetch_add(1, Ordering::Relaxed);
        self.behind.lock().insert(watcher.serial, Arc::clone(&watcher));
        self.arrivals.lock().watchers.push(watcher);
        self.wake.notify_one();
    }

    fn clear_behind(&self, watcher: &Watcher) {
        watcher.outbox.behind.fetch_sub(1, Ordering::Relaxed);
        self.counters.slow.fetch_sub(1, Ordering::Relaxed);
        self.behind.lock().remove(&watcher.serial);
    }

    /// Queues a progress notification behind any pending events, if the watcher has caught up and reached its
    /// start revision. If `watcher` is `None`, that must hold for every watcher in the stream.
    pub(crate) fn progress(&self, watcher: Option<&Watcher>, outbox: &Outbox, of_all: StreamState) {
        let state = self.state.lock();
        let synced = match watcher {
            Some(watcher) => watcher.sync_state() == SyncState::Synced,
            None => outbox.behind.load(Ordering::Relaxed) == 0,
        };
        let start = watcher.map_or(of_all.start, |watcher| watcher.start);
        if synced && state.revision >= start {
            let delivery = Delivery::Progress {
                id: watcher.map(|watcher| watcher.id),
                revision: state.revision,
            };
            let serial = watcher.map_or(of_all.newest, |watcher| watcher.serial);
            outbox.push_and_wake(QueuedDelivery { serial, delivery }, 0, WhenFull::Refuse);
        }
    }

    /// Tells the catch-up thread that a client's queue has space again, or that a watcher was cancelled.
    pub(crate) fn wake(&self) {
        self.arrivals.lock().woken = true;
        self.wake.notify_one();
    }

    /// Blocks the catch-up thread until there is work, unless it is already `busy`. Moves watchers that have
    /// newly fallen behind into `behind`. Returns false if the thread must exit.
    pub(crate) fn wait(&self, behind: &mut Vec<Arc<Watcher>>, busy: bool) -> bool {
        let mut arrivals = self.arrivals.lock();
        while !busy && !arrivals.stopped && !arrivals.woken && arrivals.watchers.is_empty() {
            self.wake.wait(&mut arrivals);
        }
        arrivals.woken = false;
        behind.append(&mut arrivals.watchers);
        !arrivals.stopped
    }

    pub(crate) fn open_outbox(&self) -> Arc<Outbox> {
        let outbox = Arc::new(Outbox::new(Arc::clone(&self.budget)));
        self.budget.streams.fetch_add(1, Ordering::Relaxed);
        let address = Arc::as_ptr(&outbox) as usize;
        let mut outboxes = self.outboxes.lock();
        outboxes.insert(address, Arc::downgrade(&outbox));
        if self.arrivals.lock().stopped {
            outbox.close();
        }
        outbox
    }

    pub(crate) fn close_outbox(&self, outbox: &Arc<Outbox>) {
        let address = Arc::as_ptr(outbox) as usize;
        if self.outboxes.lock().remove(&address).is_some() {
            self.budget.streams.fetch_sub(1, Ordering::Relaxed);
        }
        outbox.close();
    }

    /// Closes all streams, including any that are opened later, and stops the catch-up thread.
    pub(crate) fn stop(&self) {
        self.arrivals.lock().stopped = true;
        self.wake.notify_one();
        for outbox in self.each_outbox() {
            outbox.close();
        }
    }

    /// Measures how far the clients are behind. Scans every stream's queue, so the cost grows with the
    /// backlog.
    pub(crate) fn lag(&self) -> WatchLag {
        let revision = self.revision();
        let mut oldest = HashMap::new();
        for outbox in self.each_outbox() {
            outbox.oldest(&mut oldest);
        }
        for (serial, watcher) in self.behind.lock().iter() {
            oldest.entry(*serial).or_insert_with(|| watcher.next());
        }
        let mut lag = WatchLag { max: 0, watchers: LAG_STEPS.map(|step| (step, 0)) };
        for first in oldest.into_values() {
            let lacks = revision - first + 1;
            lag.max = lag.max.max(lacks);
            for (step, watchers) in &mut lag.watchers {
                *watchers += i64::from(lacks >= *step);
            }
        }
        lag
    }

    pub(crate) fn streams(&self) -> i64 {
        self.budget.streams.load(Ordering::Relaxed) as i64
    }

    fn each_outbox(&self) -> impl Iterator<Item = Arc<Outbox>> {
        let outboxes: Vec<_> = self.outboxes.lock().values().cloned().collect();
        outboxes.into_iter().filter_map(|outbox| outbox.upgrade())
    }

    /// Counts streams, watchers and queued events. Locks every stream's queue in turn.
    pub(crate) fn stats(&self) -> WatchStats {
        let pending: usize = self.each_outbox().map(|outbox| outbox.pending()).sum();
        WatchStats {
            streams: self.streams(),
            watchers: self.counters.watchers.load(Ordering::Relaxed),
            slow: self.counters.slow.load(Ordering::Relaxed),
            pending: i64::try_from(pending).unwrap_or(i64::MAX),
        }
    }
}
