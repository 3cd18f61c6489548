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
//! Source: Cardwell et al., "BBR: congestion-based congestion control", 2016 (ProbeRTT).

use std::sync::Arc;
use std::time::Duration;

use kvd_state::error::Result;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::refusal::Overload;
use super::{ClientId, FairSemaphore, Permit};
use crate::limits;

/// The lowest limit on the bytes of proposals in flight: the size of one full Raft log entry.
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

/// Limits the bytes of client proposals that this member has in flight.
pub(crate) struct WriteWindow {
    semaphore: Arc<FairSemaphore>,
    /// When the last latency sample expires. After that, queued writes are held back to take a new sample.
    outdated_at: Mutex<Instant>,
}

impl WriteWindow {
    pub(crate) fn new() -> WriteWindow {
        WriteWindow {
            semaphore: FairSemaphore::new(WINDOW_MIN),
            outdated_at: Mutex::new(Instant::now()),
        }
    }

    /// Waits until a proposal of `bytes` may be sent to Raft. A proposal that is slow to apply (`is_heavy`)
    /// counts as a full-size log entry. Fails with `too many requests` after `max_wait`.
    pub(crate) async fn enter(
        &self,
        client: ClientId,
        bytes: usize,
        is_heavy: bool,
        max_wait: Duration,
    ) -> Result<(Permit, RoundTrip<'_>)> {
        let cost = bytes as u64 + if is_heavy { WINDOW_MIN } else { FIXED_COST };
        // Cap the weight below the smallest limit on bytes in flight, so that the next proposal can be sent
        // while this one is being synced to disk.
        let weight = cost.min(WINDOW_MIN - 1);
        let permit = match self.semaphore.try_acquire(weight) {
            Some(permit) => permit,
            None => Box::pin(timeout(max_wait, self.semaphore.acquire(client, weight, cost)))
                .await
                .map_err(|_| Overload::Writes.into_error())?,
        };
        let started = (permit.ahead < DRAINED).then(Instant::now);
        let window = self;
        Ok((permit, RoundTrip { window, started }))
    }
}

/// Times a proposal in flight. When dropped, it adjusts the limit on bytes in flight to the measured latency.
pub(crate) struct RoundTrip<'a> {
    window: &'a WriteWindow,
    /// `None` if other proposals were ahead of this one, which makes its latency useless as a measurement.
    started: Option<Instant>,
}

impl Drop for RoundTrip<'_> {
    fn drop(&mut self) {
        let WriteWindow { semaphore, outdated_at } = self.window;
        if let Some(started) = self.started {
            let took = started.elapsed();
            *outdated_at.lock() = started + took * DRAIN_AFTER;
            let most = WINDOW_MIN * limits::INFLIGHT_ENTRIES_MAX as u64;
            let bytes = u64::try_from(took.as_micros() * BYTES_PER_MICROSECOND);
            semaphore.resize(bytes.unwrap_or(most).clamp(WINDOW_MIN, most));
        } else if semaphore.has_waiters() && *outdated_at.lock() <= Instant::now() {
            semaphore.resize(DRAINED);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_full_window_follows_a_disk_that_turns_slow_and_quick_again() {
        let window = WriteWindow::new();
        let [sync_millis, in_flight, peak] = [1, 0, 0].map(Cell::new);
        let flood = join_all((0..200).map(async |_| {
            let max_wait = Duration::from_secs(7);
            while let Ok(_permit) =
                window.enter(ClientId::default(), 100_000, false, max_wait).await
            {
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
