//! Sizes a stream's receive window by the rate at which its data is consumed.
//!
//! A window carries its size once per round trip, so a distant sender needs a large one. But everything in
//! the window may queue ahead of the sender's next ping, which would time out on a slow link. The window
//! therefore holds only what was consumed within one [`PERIOD`].

use std::time::Duration;

use tokio::time::Instant;

/// Longer than any useful round trip, and far shorter than a ping's timeout.
const PERIOD: Duration = Duration::from_millis(500);

/// Measures the bytes that a stream's handler consumes per [`PERIOD`].
pub(crate) struct ConsumptionRate {
    period_start: Instant,
    current_bytes: u32,
    previous_bytes: u32,
}

impl ConsumptionRate {
    pub(crate) fn new() -> ConsumptionRate {
        ConsumptionRate { period_start: Instant::now(), current_bytes: 0, previous_bytes: 0 }
    }

    /// Counts `bytes`, and returns the total of this period or the previous one, whichever is larger.
    pub(crate) fn add(&mut self, bytes: u32) -> u32 {
        if self.period_start.elapsed() >= PERIOD {
            *self =
                ConsumptionRate { previous_bytes: self.current_bytes, ..ConsumptionRate::new() };
        }
        self.current_bytes = self.current_bytes.saturating_add(bytes);
        self.current_bytes.max(self.previous_bytes)
    }
}
