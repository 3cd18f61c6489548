//! Limits a member's proposals in flight, so that writes queue fairly before they reach the log.
//!
//! The log is first come, first served. Each member therefore admits only a window of bytes into it, and
//! keeps the remaining writes in a fair queue. A quiet client waits for at most one window per member,
//! however much others have sent.
//!
//! The window must cover a round trip, or it would limit throughput. It is sized from the latency of the last
//! proposal that found it nearly empty. The latency of other proposals includes queuing inside the window,
//! and would make it grow without bound. A window that stays full is drained periodically to get a new
//! sample.
//!
//! On an overloaded cluster, even that sample grows, and writes would expire inside the window, where nothing
//! can withdraw them. So if a write spends too much of its timeout in flight, the window gets a *ceiling*:
//! the bytes that would have been applied in time. The ceiling is lifted when the queue has emptied.
//!
//! Source: Cardwell et al., "BBR: congestion-based congestion control", 2016 (ProbeRTT).

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_state::error::Result;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::refusal::Overload;
use super::semaphore::is_late;
use super::write_order::{WriteOrder, written_keys};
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
/// The lowest ceiling, in bytes. Smaller batches would cost more CPU time per write.
const CEILING_MIN: u64 = WINDOW_MIN / 4;
/// A write should be in flight for at most `1 / TIMEOUT_PART` of its timeout. Even a write that is almost
/// [late](is_late) then has time to spare.
const TIMEOUT_PART: u32 = 6;

/// Limits the bytes of client proposals that this member has in flight.
pub(crate) struct WriteWindow {
    semaphore: Arc<FairSemaphore>,
    /// `None` while no write has been passed.
    order: Mutex<Option<WriteOrder>>,
    size: Mutex<WindowSize>,
}

struct WindowSize {
    bytes: u64,
    ceiling: u64,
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
        let size = WindowSize { bytes: WINDOW_MIN, ceiling: u64::MAX, outdated_at: Instant::now() };
        WriteWindow {
            semaphore: FairSemaphore::new(WINDOW_MIN),
            order: Mutex::default(),
            size: Mutex::new(size),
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
        let (permit, started) = match self.semaphore.try_acquire(weight) {
            Some(permit) => (permit, arrival),
            None => {
                let queue = timeout(max_wait, self.queue(&write, weight, cost, arrival, max_wait));
                (Box::pin(queue).await.map_err(|_| Overload::Writes.into_error())?, Instant::now())
            }
        };
        let mut order = self.order.lock();
        if self.semaphore.is_reordered(started) {
            order.get_or_insert_default().record(write.client, write.request, arrival, max_wait);
        } else {
            *order = None;
        }
        let timeout = write.deadline.map_or(max_wait, |deadline| max_wait.min(deadline - arrival));
        let latency_max = normal_latency.max(timeout / TIMEOUT_PART);
        let ahead = permit.ahead;
        Ok((permit, RoundTrip { window: self, started, latency_max, ahead, weight }))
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
        // A write whose keys are unknown keeps its position.
        let deadline = write.deadline.filter(|_| written_keys(write.request).is_some());
        let permit =
            self.semaphore.acquire_with_deadline(write.client, weight, cost, deadline).await;
        let is_superseded = is_late(arrival, deadline, Instant::now())
            && self.order.lock().as_ref().is_some_and(|order| {
                arrival.elapsed() > max_wait
                    || order.is_superseded(write.client, write.request, arrival)
            });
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
}

impl Drop for RoundTrip<'_> {
    fn drop(&mut self) {
        let semaphore = &self.window.semaphore;
        let has_waiters = semaphore.has_waiters();
        let took = self.started.elapsed();
        let mut size = self.window.size.lock();
        let before = size.bytes.min(size.ceiling);
        if self.ahead < DRAINED {
            size.outdated_at = self.started + took * DRAIN_AFTER;
            let most = WINDOW_MIN * limits::INFLIGHT_ENTRIES_MAX as u64;
            let bytes = u64::try_from(took.as_micros() * BYTES_PER_MICROSECOND);
            size.bytes = bytes.unwrap_or(most).clamp(WINDOW_MIN, most);
        } else if has_waiters && size.outdated_at <= self.started + took {
            size.bytes = DRAINED;
        }
        let timely_bytes =
            ((self.ahead + self.weight) as f64 * self.latency_max.div_duration_f64(took)) as u64;
        size.ceiling = if took > self.latency_max {
            timely_bytes.clamp(CEILING_MIN, size.ceiling)
        } else if has_waiters {
            // At most double it per round trip.
            timely_bytes.clamp(size.ceiling, size.ceiling.saturating_add(self.weight))
        } else {
            u64::MAX
        };
        let capacity = size.bytes.min(size.ceiling);
        if capacity != before {
            semaphore.resize(capacity);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;
    use kvd_api::pb::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn put(key: &'static str) -> Request {
        Request::Put(PutRequest { key: key.into(), ..PutRequest::default() })
    }

    async fn enter<'a>(
        window: &'a WriteWindow,
        request: &Request,
        bytes: usize,
        timeout: Option<Duration>,
    ) -> Result<(Permit, RoundTrip<'a>)> {
        let deadline = timeout.map(|timeout| Instant::now() + timeout);
        let write =
            Write { client: ClientId::default(), request, bytes, is_heavy: false, deadline };
        window.enter(write, 7 * SECOND, SECOND / 2).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_late_write_is_passed_and_never_undoes_the_newer_one() {
        let delete_all = || {
            Request::DeleteRange(DeleteRangeRequest { range_end: "z".into(), ..Default::default() })
        };
        for (older, timeout, newer, expected) in [
            (put("a"), Some(3), put("b"), &["newer", "older"][..]),
            (put("a"), Some(3), put("a"), &["newer"]),
            (put("a"), Some(3), delete_all(), &["newer"]),
            (delete_all(), Some(3), put("a"), &["older", "newer"]),
            (put("a"), Some(6), put("a"), &["older", "newer"]),
            (put("a"), None, put("a"), &["older", "newer"]),
        ] {
            let window = WriteWindow::new();
            window.semaphore.resize(0);
            let order = Mutex::new(Vec::new());
            let send = async |name, request, timeout| {
                if enter(&window, &request, 1, timeout).await.is_ok() {
                    order.lock().push(name);
                }
            };
            tokio::join!(
                biased;
                send("older", older, timeout.map(Duration::from_secs)),
                send("newer", newer, None),
                async {
                    sleep(5 * SECOND / 2).await;
                    window.semaphore.resize(1);
                }
            );
            assert_eq!(*order.lock(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn at_three_times_the_capacity_the_log_receives_only_timely_writes() {
        let window = WriteWindow::new();
        let idle_at = Cell::new(Instant::now());
        // The log takes 6 ms per write, and the round trip is long enough for the largest window.
        let writes = (0..10_000).map(async |number| {
            sleep(Duration::from_millis(2 * number)).await;
            let write = async {
                let _permit = enter(&window, &put("a"), 10_000, Some(5 * SECOND)).await.unwrap();
                idle_at.set(idle_at.get().max(Instant::now()) + Duration::from_millis(6));
                tokio::time::sleep_until(idle_at.get() + SECOND / 10).await;
            };
            timeout(5 * SECOND, write).await
        });
        let timely = join_all(writes).await.into_iter().flatten().count();
        assert!(timely > 3300, "only {timely} writes were answered in time");
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_window_follows_a_disk_that_turns_slow_and_quick_again() {
        let window = WriteWindow::new();
        let [sync_millis, in_flight, peak] = [1, 0, 0].map(Cell::new);
        let flood = join_all((0..200).map(async |_| {
            while let Ok(_permit) = enter(&window, &put("a"), 100_000, None).await {
                in_flight.set(in_flight.get() + 1);
                peak.set(peak.get().max(in_flight.get()));
                sleep(Duration::from_millis(sync_millis.get())).await;
                in_flight.set(in_flight.get() - 1);
            }
            panic!("a proposal was refused");
        }));
        let phases = async {
            for (millis, proposals) in [(5, 11), (50, 100), (5, 11)] {
                sync_millis.set(millis);
                sleep(Duration::from_secs(2)).await;
                peak.set(0);
                sleep(Duration::from_millis(200)).await;
                assert_eq!(peak.get(), proposals);
            }
        };
        tokio::select! {
            _ = flood => {}
            () = phases => {}
        }
    }
}
