//! Limits a member's proposals in flight, so that writes queue fairly before they reach the log.
//!
//! The log is first come, first served. Each member therefore admits only a window of bytes into it, and
//! keeps the remaining writes in a fair queue. A quiet client waits for at most one window per member,
//! however much others have sent.
//!
//! The window must cover a round trip, or it would limit throughput. It is sized from the latency of the last
//! proposal that found it nearly empty. The latency of other proposals includes queuing inside the window,
//! and would make it grow without bound. A window that stays full is drained periodically to get a new
//! sample. In an overload, even that sample grows, so the window also has a [ceiling](super::ceiling).
//!
//! Source: Cardwell et al., "BBR: congestion-based congestion control", 2016 (ProbeRTT).

use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_state::error::Result;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::ceiling::Ceiling;
use super::refusal::Overload;
use super::semaphore::is_late;
use super::write_order::{QueuedWrite, WriteOrder, in_wake_order, may_be_passed};
use super::{ClientId, FairSemaphore, Permit};
use crate::limits;

/// The smallest window without a ceiling: the size of one full Raft log entry.
const WINDOW_MIN: u64 = limits::BATCH_BYTES_MAX as u64;
/// The target write throughput, 200 MB/s. The limit on the bytes of proposals in flight is this rate
/// multiplied by a proposal's measured latency.
const BYTES_PER_MICROSECOND: u128 = 200;
/// A proposal's latency is used as a round-trip sample only if fewer than this many bytes were in flight
/// ahead of it.
const DRAINED: u64 = 32 * 1024;
/// After this many round trips without a latency sample, queued writes are held back until the proposals in
/// flight have drained, so that a new sample can be taken.
const DRAIN_AFTER: u32 = 32;
/// Bytes added to each proposal's size, to account for its fixed overhead.
const FIXED_COST: u64 = 256;
/// A write should be in flight for at most `1 / TIMEOUT_PART` of its timeout. Even a write that is almost
/// [late](is_late) then has time to spare.
const TIMEOUT_PART: u32 = 6;
const CONNECTION_GROUPS: usize = 61;

/// Limits the bytes of client proposals that this member has in flight.
pub(crate) struct WriteWindow {
    semaphore: Arc<FairSemaphore>,
    /// Counts the writes that have not returned from the queue, for each group of connections.
    queued: [AtomicUsize; CONNECTION_GROUPS],
    state: Mutex<WindowState>,
}

struct WindowState {
    bytes: u64,
    ceiling: Ceiling,
    order: WriteOrder,
    /// When the last latency sample expires. After that, queued writes are held back to take a new sample.
    outdated_at: Instant,
}

/// A client's write that is about to enter the window.
pub(crate) struct Write<'a> {
    pub(crate) client: ClientId,
    pub(crate) request: &'a Request,
    pub(crate) bytes: usize,
    /// True if it is slow to apply, so that it counts as a full-size log entry.
    pub(crate) is_heavy: bool,
    pub(crate) deadline: Option<Instant>,
}

impl WriteWindow {
    pub(crate) fn new() -> WriteWindow {
        let state = WindowState {
            bytes: WINDOW_MIN,
            ceiling: Ceiling::new(),
            order: WriteOrder::default(),
            outdated_at: Instant::now(),
        };
        WriteWindow {
            semaphore: FairSemaphore::new(WINDOW_MIN),
            queued: std::array::from_fn(|_| AtomicUsize::new(0)),
            state: Mutex::new(state),
        }
    }

    /// Waits until `write` may be sent to Raft. Fails with `too many requests` after `max_wait`.
    /// `normal_latency` is the most that disk and network can explain. A smaller window would not reduce it.
    pub(crate) async fn enter(
        &self,
        write: Write<'_>,
        max_wait: Duration,
        normal_latency: Duration,
    ) -> Result<(Permit, RoundTrip<'_>)> {
        let cost = write.bytes as u64 + if write.is_heavy { WINDOW_MIN } else { FIXED_COST };
        // Cap the weight below the smallest limit on bytes in flight, so that the next proposal can be sent
        // while this one is being synced to disk.
        let weight = cost.min(WINDOW_MIN - 1);
        let arrival = Instant::now();
        // An earlier write of this connection may have been granted a permit, but not have been polled since.
        let queued = &self.queued[write.client.connection as usize % CONNECTION_GROUPS];
        let is_first = queued.load(Ordering::Relaxed) == 0;
        let permit = if is_first { self.semaphore.try_acquire(weight) } else { None };
        let (permit, started) = match permit {
            Some(permit) => (permit, arrival),
            None => {
                let _queued = QueuedWrite::new(queued);
                let queue = timeout(max_wait, self.queue(&write, weight, cost, arrival, max_wait));
                (Box::pin(queue).await.map_err(|_| Overload::Writes.into_error())?, Instant::now())
            }
        };
        if permit.reordered_until > Some(started) {
            self.state.lock().order.record(write.client, write.request, arrival, max_wait);
        }
        let timeout = write.deadline.map_or(max_wait, |deadline| max_wait.min(deadline - arrival));
        let latency_max = normal_latency.max(timeout / TIMEOUT_PART);
        let ahead = permit.ahead;
        Ok((
            permit,
            RoundTrip { window: self, started, latency_max, ahead, weight, has_succeeded: false },
        ))
    }

    /// Waits for a permit. Never returns if the write has expired, or would undo a write that has passed it.
    async fn queue(
        &self,
        write: &Write<'_>,
        weight: u64,
        cost: u64,
        arrival: Instant,
        max_wait: Duration,
    ) -> Permit {
        let deadline = write.deadline.filter(|_| may_be_passed(write.request));
        let permit = in_wake_order(self.semaphore.acquire_with_deadline(
            write.client,
            weight,
            cost,
            deadline,
        ))
        .await;
        let is_superseded = is_late(arrival, deadline, Instant::now())
            && (arrival.elapsed() > max_wait
                || self.state.lock().order.is_superseded(write.client, write.request, arrival));
        if is_superseded || deadline.is_some_and(|deadline| deadline <= Instant::now()) {
            drop(permit);
            return pending().await;
        }
        permit
    }
}

/// Times a proposal in flight. When dropped, it adjusts the limit on bytes in flight to the measured latency.
pub(crate) struct RoundTrip<'a> {
    window: &'a WriteWindow,
    started: Instant,
    latency_max: Duration,
    /// The bytes that were in flight before this proposal.
    ahead: u64,
    weight: u64,
    pub(crate) has_succeeded: bool,
}

impl Drop for RoundTrip<'_> {
    fn drop(&mut self) {
        let semaphore = &self.window.semaphore;
        let has_waiters = semaphore.has_waiters();
        let took = self.started.elapsed();
        let mut state = self.window.state.lock();
        state.order.clear_if_expired(self.started + took);
        let before = state.bytes.min(state.ceiling.bytes);
        if self.ahead < DRAINED {
            state.outdated_at = self.started + took * DRAIN_AFTER;
            let most = WINDOW_MIN * limits::INFLIGHT_ENTRIES_MAX as u64;
            let bytes = u64::try_from(took.as_micros() * BYTES_PER_MICROSECOND);
            state.bytes = bytes.unwrap_or(most).clamp(WINDOW_MIN, most);
        } else if has_waiters && state.outdated_at <= self.started + took {
            state.bytes = DRAINED;
        }
        if self.has_succeeded {
            state.ceiling.record_latency(took, self.started + took);
        }
        let headroom = state.ceiling.headroom(took, self.latency_max);
        state.ceiling.adjust(self.ahead, self.weight, headroom, has_waiters);
        let capacity = state.bytes.min(state.ceiling.bytes);
        if capacity != before {
            semaphore.resize(capacity);
        }
    }
}

#[cfg(test)]
mod tests;
