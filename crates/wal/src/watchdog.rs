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

/// Starts the thread. It ends when the log is closed and all handles are dropped.
pub(crate) fn spawn(
    context: &Arc<LogContext>,
    limits: StallLimits,
    stalled: Arc<watch::Sender<bool>>,
) -> Result<()> {
    if limits.after.is_zero() {
        return Ok(());
    }
    let watched = Arc::downgrade(context);
    std::thread::Builder::new()
        .name("wal-watchdog".into())
        .spawn(move || run(&watched, limits, &stalled))
        .map(drop)
        .map_err(|error| Error::io("start a thread for", &context.options.dir, error))
}

fn run(watched: &Weak<LogContext>, limits: StallLimits, stalled: &watch::Sender<bool>) {
    let most = Duration::from_millis(100);
    let tick = (limits.after / 10).clamp(Duration::from_millis(1), most);
    // A write that begins during a longer pause is not too slow yet at its end.
    let idle = (limits.after / 2).max(tick);
    let mut detector = StallDetector::new(limits);
    while let Some(context) = watched.upgrade() {
        let age = context.busy.age();
        drop(context);
        if let Some(verdict) = detector.check(age, Instant::now()) {
            stalled.send_replace(verdict);
        }
        let is_idle = age.is_zero() && !detector.stalled;
        std::thread::sleep(if is_idle { idle } else { tick });
    }
}

/// Decides if the disk stalls, from one check to the next.
struct StallDetector {
    limits: StallLimits,
    stalled: bool,
    /// The last time at which a write or sync was seen to be too slow.
    last_slow: Option<Instant>,
}

impl StallDetector {
    fn new(limits: StallLimits) -> StallDetector {
        StallDetector { limits, stalled: false, last_slow: None }
    }

    /// Takes the time spent on the current batch. Returns the verdict if it has changed.
    fn check(&mut self, age: Duration, now: Instant) -> Option<bool> {
        if age > self.limits.after {
            self.last_slow = Some(now);
        }
        let verdict = match self.last_slow {
            Some(at) => at == now || (self.stalled && !self.has_recovered(at, now)),
            None => false,
        };
        let changed = verdict != self.stalled;
        self.stalled = verdict;
        changed.then_some(verdict)
    }

    fn has_recovered(&self, last_slow: Instant, now: Instant) -> bool {
        now.saturating_duration_since(last_slow) >= self.limits.recovery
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
        let mut check = |at, age| detector.check(ms(age), start + ms(at));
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
