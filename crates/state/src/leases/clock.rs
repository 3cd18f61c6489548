//! The time of leases on the leader. It stands still while the leader does.
//!
//! A holder cannot renew while the process is paused, or while the thread of consensus hangs in a sync. So
//! that thread winds the clock several times a second, and each time the clock runs for
//! [`limits::LEASE_CLOCK_RUN`] at most.
//!
//! ```text
//!   wound        |  |  |              stall              |  |
//!   lease time   ───────────╴                            ───────▶
//! ```
//!
//! A stall adds no time of its own. So the lease of a dead holder expires however often the leader stalls.

use std::time::{Duration, Instant};

use crate::limits;

/// Converts the monotonic time to the time of leases.
#[derive(Debug, Default)]
pub(super) struct LeaseClock {
    /// The time at which the clock stops. `None` until it is wound, and the clock runs freely.
    stops: Option<Instant>,
    /// The sum of the stalls that have ended.
    stalled: Duration,
}

impl LeaseClock {
    /// Returns the time of leases at `now`.
    pub(super) fn at(&self, now: Instant) -> Instant {
        self.stops.map_or(now, |stops| stops.min(now)) - self.stalled
    }

    /// Lets the clock run on. Returns the time for which it stood still.
    pub(super) fn wind(&mut self, now: Instant) -> Duration {
        let stopped = self.stops.replace(now + limits::LEASE_CLOCK_RUN);
        let stall = now.saturating_duration_since(stopped.unwrap_or(now));
        self.stalled += stall;
        stall
    }
}
