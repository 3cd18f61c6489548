//! Limits the proposals that a member has in flight, so that clients take turns before the log.
//!
//! The log is first come, first served. So each member lets only a window of bytes into it, and keeps the
//! rest in a fair queue. A quiet client waits for one window of each member, however much others have sent.
//!
//! The window must cover a round trip, or it would limit the throughput. Its size follows the last proposal
//! that found it nearly empty. Other proposals also wait for the window's own content, so their times would
//! make it grow without end. A window that stays full drains from time to time, to get such a proposal.
//!
//! Source: Cardwell et al., "BBR: congestion-based congestion control", 2016 (ProbeRTT).

use std::sync::Arc;
use std::time::Duration;

use kvd_state::error::Result;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::refusal::Overload;
use super::{ClientId, Turn, Turns};
use crate::limits;

/// Smallest window, in bytes: a full log entry.
const WINDOW_MIN: u64 = limits::BATCH_BYTES_MAX as u64;
/// Bytes of the window for each microsecond of a round trip.
const BYTES_PER_MICROSECOND: u128 = 200;
/// Bytes in flight below which the window is nearly empty.
const DRAINED: u64 = 32 * 1024;
/// Number of round trips after which a full window drains.
const DRAIN_AFTER: u32 = 32;
/// Cost of a proposal besides its bytes.
const FIXED_COST: u64 = 256;

/// The window of a member.
pub(crate) struct WriteWindow {
    turns: Arc<Turns>,
    /// The time from which the last round trip is outdated.
    outdated_at: Mutex<Instant>,
}

impl WriteWindow {
    pub(crate) fn new() -> WriteWindow {
        WriteWindow { turns: Turns::new(WINDOW_MIN), outdated_at: Mutex::new(Instant::now()) }
    }

    /// Waits for the turn of a proposal of so many bytes. A heavy one takes long to apply.
    ///
    /// Errors: `too many requests` if the turn does not come within `max_wait`.
    pub(crate) async fn enter(
        &self,
        client: ClientId,
        bytes: usize,
        is_heavy: bool,
        max_wait: Duration,
    ) -> Result<(Turn, RoundTrip<'_>)> {
        let cost = bytes as u64 + if is_heavy { WINDOW_MIN } else { FIXED_COST };
        // One proposal can be sent while another is synced.
        let weight = cost.min(WINDOW_MIN - 1);
        let turn = match self.turns.try_take(weight) {
            Some(turn) => turn,
            None => Box::pin(timeout(max_wait, self.turns.take(client, weight, cost)))
                .await
                .map_err(|_| Overload::Writes.into_error())?,
        };
        let started = (turn.ahead < DRAINED).then(Instant::now);
        let window = self;
        Ok((turn, RoundTrip { window, started }))
    }
}

/// A proposal in flight. Dropping it sizes the window.
pub(crate) struct RoundTrip<'a> {
    window: &'a WriteWindow,
    /// `None` unless the window was nearly empty.
    started: Option<Instant>,
}

impl Drop for RoundTrip<'_> {
    fn drop(&mut self) {
        let WriteWindow { turns, outdated_at } = self.window;
        if let Some(started) = self.started {
            let took = started.elapsed();
            *outdated_at.lock() = started + took * DRAIN_AFTER;
            let most = WINDOW_MIN * limits::INFLIGHT_ENTRIES_MAX as u64;
            let bytes = u64::try_from(took.as_micros() * BYTES_PER_MICROSECOND);
            turns.resize(bytes.unwrap_or(most).clamp(WINDOW_MIN, most));
        } else if turns.has_waiters() && *outdated_at.lock() <= Instant::now() {
            turns.resize(DRAINED);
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
            while let Ok(_turn) = window.enter(ClientId::default(), 100_000, false, max_wait).await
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
