//! The member's clock in the commands that it proposes, so that the store knows the times of revisions.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use tokio::time::Instant;

/// Tells the time with the first write of each second. A put needs six bytes for it in the log.
#[derive(Debug)]
pub(super) struct Clock {
    started: Instant,
    /// The second since the start in which the time was told last, from 1.
    last_second: AtomicU64,
}

impl Clock {
    pub(super) fn new() -> Self {
        Clock {
            started: Instant::now(),
            last_second: AtomicU64::new(0),
        }
    }

    /// Returns the seconds since 1970 for a command, or 0 if an earlier command carried this second.
    pub(super) fn stamp(&self) -> i64 {
        let second = self.started.elapsed().as_secs() + 1;
        if self.last_second.fetch_max(second, Ordering::Relaxed) >= second {
            return 0;
        }
        unix_seconds()
    }
}

/// Returns the seconds since 1970, or 0 if the clock is before that.
pub(crate) fn unix_seconds() -> i64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| i64::try_from(since.as_secs()).unwrap_or(0))
}
