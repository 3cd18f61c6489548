//! The clock by which the leader expires leases. It stops while the leader is stalled.
//!
//! Clients cannot renew while the process is paused, or while the consensus thread is stuck in a sync. That
//! thread therefore ticks the clock several times per second, and the clock advances by at most
//! [`limits::LEASE_TICK_MAX`] per tick.
//!
//! ```text
//!   ticks        |  |  |              stall              |  |
//!   lease time   ───────────╴                            ───────▶
//! ```
//!
//! A stall only pauses the clock and never adds time, so the lease of a dead client expires however often the
//! leader stalls.

use std::time::{Duration, Instant};

use crate::limits;

/// A monotonic clock for lease deadlines that excludes the time during which the leader was stalled.
#[derive(Debug, Default)]
pub(super) struct LeaseClock {
    /// When the clock stops unless it is ticked again. `None` before the first tick, while it runs freely.
    stops: Option<Instant>,
    /// The total duration of all past stalls.
    stalled: Duration,
}

impl LeaseClock {
    /// Converts the monotonic time `now` to lease time, which lags behind it by the duration of all stalls.
    pub(super) fn at(&self, now: Instant) -> Instant {
        self.stops.map_or(now, |stops| stops.min(now)) - self.stalled
    }

    /// Lets the clock run for another [`limits::LEASE_TICK_MAX`]. Returns how long it had been stopped, or
    /// zero.
    pub(super) fn tick(&mut self, now: Instant) -> Duration {
        let stopped = self.stops.replace(now + limits::LEASE_TICK_MAX);
        let stall = now.saturating_duration_since(stopped.unwrap_or(now));
        self.stalled += stall;
        stall
    }
}
