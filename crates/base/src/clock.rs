//! The wall clock.

use std::time::{Duration, SystemTime};

/// Seconds by which a recorded time may be ahead of a clock before one of the two counts as wrong.
pub const CLOCK_SKEW_SECONDS_MAX: i64 = 10;

/// Returns the time since 1970, or 0 if the clock is before that.
pub fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns the whole seconds of [`unix_time`].
pub fn unix_seconds() -> i64 {
    i64::try_from(unix_time().as_secs()).unwrap_or(0)
}
