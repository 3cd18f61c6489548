//! Estimates how long a request is in flight after it has left its queue.
//!
//! A stall or a heavy request delays everything that is in flight, which may be thousands of requests. The
//! samples therefore never overlap in time. One such event spoils one sample, which the median ignores.

use std::time::Duration;

use tokio::time::Instant;

#[derive(Default)]
pub(super) struct FlightTime {
    /// A request's time in flight, and the weight that was in flight ahead of it. Newest first.
    samples: [(Duration, u64); 5],
    sampled_until: Option<Instant>,
}

impl FlightTime {
    pub(super) fn record(&mut self, start: Instant, end: Instant, ahead: u64) {
        if Some(start) >= self.sampled_until {
            self.sampled_until = Some(end);
            self.samples.rotate_right(1);
            self.samples[0] = (end - start, ahead);
        }
    }

    /// Returns the median, or a part of it if the weight `ahead` is lower than usual.
    pub(super) fn estimate(&self, ahead: u64) -> Duration {
        let mut sorted = self.samples;
        sorted.sort_unstable();
        let (median, usual_ahead) = sorted[sorted.len() / 2];
        // The newest sample limits the median, which may stem from a slow period that is long over.
        let time = median.min(2 * self.samples[0].0);
        if ahead < usual_ahead { time.mul_f64(ahead as f64 / usual_ahead as f64) } else { time }
    }
}
