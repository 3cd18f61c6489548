//! Limits a member's proposals in flight, so that writes queue fairly before they reach the log.
//!
//! The log is first come, first served. Each member therefore admits only a window of bytes into it, and
//! keeps the remaining writes in a fair queue. A quiet client waits for at most one window per member,
//! however much others have sent. A [controller](super::window_size) chooses the window's size.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Poll, ready};
use std::time::Duration;

use futures_util::future::maybe_done;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_state::apply::commands;
use kvd_state::error::Result;
use parking_lot::Mutex;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, timeout};

use super::refusal::Overload;
use super::window_size::{DRAINED, Sample, SizeController, WINDOW_MIN};
use super::{ClientId, FairSemaphore, Permit, QueueId};

/// Bytes added to each proposal's size, to account for its fixed overhead.
const FIXED_COST: u64 = 256;
/// A write should be in flight for at most `1 / TIMEOUT_PART` of its timeout.
const TIMEOUT_PART: u32 = 6;
const CONNECTION_GROUPS: usize = 61;

/// Limits the bytes of client proposals that this member has in flight.
pub struct WriteWindow {
    semaphore: Arc<FairSemaphore>,
    /// Counts the writes that have not returned from the queue, for each group of connections.
    queued: [AtomicUsize; CONNECTION_GROUPS],
    controller: Mutex<SizeController>,
    /// True while the threads that serve requests are busy. Their owner provides the flag.
    pub is_cpu_busy: OnceLock<Arc<AtomicBool>>,
}

/// The treatment of a write that adds data, if it has waited until it cannot finish before its deadline.
/// Any other write proceeds, because it may release or repair something.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum WhenLate {
    /// It fails with `too many requests`, which tells the client that its call has written nothing.
    Refuse,
    Proceed,
}

/// A client's write that is about to enter the window.
pub(crate) struct Write<'a> {
    pub(crate) client: ClientId,
    pub(crate) request: &'a Request,
    pub(crate) bytes: usize,
    /// True if it is slow to apply, so that it counts as a full-size log entry.
    pub(crate) is_heavy: bool,
    pub(crate) deadline: Option<Instant>,
    pub(crate) when_late: WhenLate,
}

impl WriteWindow {
    pub(crate) fn new() -> Arc<WriteWindow> {
        Arc::new(WriteWindow {
            semaphore: FairSemaphore::new(WINDOW_MIN),
            queued: std::array::from_fn(|_| AtomicUsize::new(0)),
            controller: Mutex::new(SizeController::new(Instant::now())),
            is_cpu_busy: OnceLock::new(),
        })
    }

    /// Waits until `write` may be sent to Raft. Fails with `too many requests` after `max_wait`, or if the
    /// write is [late](WhenLate).
    ///
    /// `normal_latency` is the most that disk and network can explain. A smaller window would not reduce it.
    pub(crate) async fn enter(
        self: &Arc<Self>,
        write: Write<'_>,
        max_wait: Duration,
        normal_latency: Duration,
    ) -> Result<WritePermit> {
        let cost = write.bytes as u64 + if write.is_heavy { WINDOW_MIN } else { FIXED_COST };
        // Cap the weight below the smallest limit on bytes in flight, so that the next proposal can be sent
        // while this one is being synced to disk.
        let weight = cost.min(WINDOW_MIN - 1);
        let arrival = Instant::now();
        // An earlier write of this connection may have been granted a permit, but not have been polled since.
        let queued = &self.queued[write.client.connection as usize % CONNECTION_GROUPS];
        let is_first = queued.load(Ordering::Relaxed) == 0;
        let permit = if is_first { self.semaphore.try_acquire(weight) } else { None };
        let has_waited = permit.is_none();
        let (permit, started) = match permit {
            Some(permit) => (permit, arrival),
            None => {
                let _queued = QueuedWrite::new(queued);
                let queue = Box::pin(timeout(max_wait, self.queue(&write, weight, cost)));
                let permit = queue.await.map_err(|_| Overload::Writes.into_error())?;
                (permit.ok_or_else(|| Overload::Deadline.into_error())?, Instant::now())
            }
        };
        let timeout = write.deadline.map_or(max_wait, |deadline| max_wait.min(deadline - arrival));
        let latency_max = normal_latency.max(timeout / TIMEOUT_PART);
        Ok(WritePermit { window: Arc::clone(self), permit, has_waited, started, latency_max })
    }

    /// Waits for a permit. Returns `None` if the write is refused as late.
    async fn queue(&self, write: &Write<'_>, weight: u64, cost: u64) -> Option<Permit> {
        let queue = match write.request {
            Request::LeaseRevoke(_) | Request::Compaction(_) => QueueId::Urgent(write.client),
            _ => QueueId::Connection(write.client),
        };
        let may_refuse = write.when_late == WhenLate::Refuse && commands::cost(write.request) > 0;
        let deadline = write.deadline.filter(|_| may_refuse);
        in_wake_order(self.semaphore.acquire_in_time(queue, weight, cost, deadline)).await
    }
}

/// Counts a write as queued until it is dropped.
struct QueuedWrite<'a>(&'a AtomicUsize);

impl QueuedWrite<'_> {
    fn new(count: &AtomicUsize) -> QueuedWrite<'_> {
        count.fetch_add(1, Ordering::Relaxed);
        QueuedWrite(count)
    }
}

impl Drop for QueuedWrite<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Waits for a `permit`, but returns only after the calls that were woken before it was granted. A connection
/// polls its calls in the order of their wake-ups, which tokio's ways of yielding would reverse.
async fn in_wake_order<T>(permit: impl Future<Output = T>) -> T {
    let mut permit = pin!(maybe_done(unconstrained(permit)));
    let mut is_first_poll = true;
    poll_fn(|context| {
        let must_yield = std::mem::take(&mut is_first_poll);
        ready!(permit.as_mut().poll(context));
        if must_yield {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        permit.as_mut().take_output().map_or(Poll::Pending, Poll::Ready)
    })
    .await
}

/// Counts a write as in flight until it is finished or dropped.
pub(crate) struct WritePermit {
    window: Arc<WriteWindow>,
    permit: Permit,
    has_waited: bool,
    started: Instant,
    latency_max: Duration,
}

impl WritePermit {
    /// Adapts the window to a write that has been applied, even if its client has left. For a write that was
    /// lost or never sent, drop the permit instead, because its time says nothing about the cluster.
    pub(crate) fn finish(self) {
        let WritePermit { window, permit, has_waited, started, latency_max } = self;
        let now = Instant::now();
        let sample = Sample {
            now,
            latency: now - started,
            latency_max,
            ahead: permit.ahead,
            weight: permit.weight,
            has_waiters: window.semaphore.has_waiters(),
            is_cpu_busy: window.is_cpu_busy.get().is_some_and(|flag| flag.load(Ordering::Relaxed)),
        };
        let mut controller = window.controller.lock();
        let size = controller.update(&sample);
        // The first writes after a drain are much faster than those that follow them.
        if !has_waited || permit.ahead >= DRAINED.max(size / 2) {
            window.semaphore.record_flight(permit.granted_at, now, permit.ahead);
        }
        window.semaphore.resize(size);
    }
}

#[cfg(test)]
pub(crate) mod tests;
