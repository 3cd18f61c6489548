//! Estimates how long a request is in flight after it has left its queue.
//!
//! A stall or a heavy request delays everything in flight, which may be thousands of requests. The median is
//! therefore taken over round trips, of which one such event spoils at most two.

use std::time::Duration;

use tokio::time::Instant;

/// A median above this multiple of the newest round trip stems from a slow period that is over.
const OUTDATED_FACTOR: u32 = 8;

#[derive(Default)]
pub(super) struct FlightTime {
    /// The mean time in each round trip, and the weight that was ahead of its first request. Newest first.
    rounds: [(Duration, u64); 5],
    round_start: Option<Instant>,
    round_requests: u32,
}

impl FlightTime {
    pub(super) fn record(&mut self, start: Instant, end: Instant, ahead: u64) {
        if Some(start) >= self.round_start {
            self.rounds.rotate_right(1);
            self.rounds[0].1 = ahead;
            self.round_start = Some(end);
            self.round_requests = 0;
        }
        let total = self.rounds[0].0 * self.round_requests + (end - start);
        self.round_requests += 1;
        self.rounds[0].0 = total / self.round_requests;
    }

    /// Returns the median, or a part of it if the weight `ahead` is less than half of the usual weight.
    pub(super) fn estimate(&self, ahead: u64) -> Duration {
        let mut sorted = self.rounds;
        sorted.sort_unstable();
        let (median, usual_ahead) = sorted[sorted.len() / 2];
        let share = f64::min(1.0, 2.0 * ahead as f64 / usual_ahead.max(1) as f64);
        median.min(OUTDATED_FACTOR * self.rounds[0].0).mul_f64(share)
    }
}
