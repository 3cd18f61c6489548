//! The wall clock.

use std::time::{Duration, SystemTime};

/// Returns the time since 1970, or 0 if the clock is before that.
pub fn unix_time() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns the whole seconds of [`unix_time`].
pub fn unix_seconds() -> i64 {
    i64::try_from(unix_time().as_secs()).unwrap_or(0)
}
