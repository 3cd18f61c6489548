//! Detects a stalled disk from a thread of its own, because a stalled write or sync reports
//! nothing.
//!
//! ```text
//!                write or sync takes longer than `after`
//!      ┌────────┐ ──────────────────────────────────────▶ ┌─────────┐
//!      │ in time│                                         │ stalled │
//!      └────────┘ ◀────────────────────────────────────── └─────────┘
//!                nothing took that long for `recovery`
//! ```

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::context::LogContext;
use crate::error::{Error, Result};
use crate::options::StallLimits;

/// Starts the watchdog thread, unless `limits.after` is zero. The thread exits when the log is closed and all
/// handles are dropped.
pub(crate) fn spawn(
    context: &Arc<LogContext>,
    limits: StallLimits,
    stalled: Arc<watch::Sender<bool>>,
) -> Result<()> {
    if limits.after.is_zero() {
        return Ok(());
    }
    let weak_context = Arc::downgrade(context);
    std::thread::Builder::new()
        .name("wal-watchdog".into())
        .spawn(move || run(&weak_context, limits, &stalled))
        .map(drop)
        .map_err(|error| Error::io("start a thread for", &context.options.dir, error))
}

fn run(weak_context: &Weak<LogContext>, limits: StallLimits, stalled: &watch::Sender<bool>) {
    let poll_interval_max = Duration::from_millis(100);
    let poll_interval = (limits.after / 10).clamp(Duration::from_millis(1), poll_interval_max);
    // Poll less often while idle. A write that starts during this pause cannot exceed the limit before the
    // pause ends.
    let idle_pause = (limits.after / 2).max(poll_interval);
    let mut detector = StallDetector::new(limits);
    while let Some(context) = weak_context.upgrade() {
        let batch_age = context.batch_timer.age();
        drop(context);
        if let Some(is_stalled) = detector.check(batch_age, Instant::now()) {
            stalled.send_replace(is_stalled);
        }
        let is_idle = batch_age.is_zero() && !detector.stalled;
        std::thread::sleep(if is_idle { idle_pause } else { poll_interval });
    }
}

/// Tracks whether the disk counts as stalled, across periodic checks.
struct StallDetector {
    limits: StallLimits,
    stalled: bool,
    /// The last time at which a write or sync was seen to be too slow.
    last_slow_at: Option<Instant>,
}

impl StallDetector {
    fn new(limits: StallLimits) -> StallDetector {
        StallDetector { limits, stalled: false, last_slow_at: None }
    }

    /// Updates the state from `batch_age`, the time spent on the current batch. Returns whether the disk is
    /// stalled, or `None` if that has not changed.
    fn check(&mut self, batch_age: Duration, now: Instant) -> Option<bool> {
        if batch_age > self.limits.after {
            self.last_slow_at = Some(now);
        }
        let is_stalled = match self.last_slow_at {
            Some(at) => at == now || (self.stalled && !self.has_recovered(at, now)),
            None => false,
        };
        let has_changed = is_stalled != self.stalled;
        self.stalled = is_stalled;
        has_changed.then_some(is_stalled)
    }

    fn has_recovered(&self, last_slow_at: Instant, now: Instant) -> bool {
        now.saturating_duration_since(last_slow_at) >= self.limits.recovery
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slow_write_stalls_until_all_has_been_quick_for_a_while() {
        let ms = Duration::from_millis;
        let limits = StallLimits { after: ms(1_000), recovery: ms(5_000) };
        let mut detector = StallDetector::new(limits);
        let start = Instant::now();
        let mut check = |at, batch_age| detector.check(ms(batch_age), start + ms(at));
        assert_eq!(check(0, 0), None);
        assert_eq!(check(100, 1_000), None);
        assert_eq!(check(200, 1_100), Some(true));
        assert_eq!(check(300, 1_200), None);
        assert_eq!(check(400, 0), None);
        assert_eq!(check(5_200, 20), None);
        assert_eq!(check(5_250, 1_001), None, "slow again: the recovery time restarts");
        assert_eq!(check(10_200, 0), None);
        assert_eq!(check(10_250, 0), Some(false));
        assert_eq!(check(10_300, 2_000), Some(true));
    }
}
