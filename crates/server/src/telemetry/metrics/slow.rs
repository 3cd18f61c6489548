//! Warns of slow requests and commands, with a limited number of lines a second.
//!
//! etcd writes a line for each, which makes a slow disk slower. Here the next line tells how many
//! were left out.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Most lines a second.
const LINES_MAX: u32 = 10;
const SECOND: Duration = Duration::from_secs(1);

/// A limit for durations, and the lines of the current second.
#[derive(Debug)]
pub struct Slow {
    limit_nanos: AtomicU64,
    window: Mutex<LogPeriod>,
}

#[derive(Debug)]
struct LogPeriod {
    begun: Instant,
    lines: u32,
    left_out: u64,
}

impl Slow {
    pub(super) fn new(limit: Duration) -> Slow {
        Slow {
            limit_nanos: AtomicU64::new(nanos(limit)),
            window: Mutex::new(LogPeriod {
                begun: Instant::now(),
                lines: 0,
                left_out: 0,
            }),
        }
    }

    /// Sets the limit. Longer durations are slow.
    pub fn set_limit(&self, limit: Duration) {
        self.limit_nanos.store(nanos(limit), Ordering::Relaxed);
    }

    fn limit(&self) -> Duration {
        Duration::from_nanos(self.limit_nanos.load(Ordering::Relaxed))
    }

    /// Returns true if `took` is above the limit.
    pub fn is(&self, took: Duration) -> bool {
        took > self.limit()
    }

    /// Returns the number of lines left out since the last one, or `None` if this line must be left
    /// out.
    fn may_say(&self, now: Instant) -> Option<u64> {
        let mut window = self.window.lock();
        if now.saturating_duration_since(window.begun) >= SECOND {
            window.begun = now;
            window.lines = 0;
        }
        if window.lines >= LINES_MAX {
            window.left_out += 1;
            return None;
        }
        window.lines += 1;
        Some(std::mem::take(&mut window.left_out))
    }

    /// Warns if a unary request was slow. The line does not hold the request itself. Source: etcd
    /// `v3rpc/interceptor.go`, `logUnaryRequestStats`.
    pub(super) fn request(&self, path: &str, remote: Option<SocketAddr>, took: Duration) {
        if !self.is(took) {
            return;
        }
        if let Some(left_out) = self.may_say(Instant::now()) {
            let remote = remote.map_or_else(String::new, |remote| remote.to_string());
            tracing::warn!(
                "time spent" = ?took,
                remote,
                "response type" = path,
                "left out" = left_out,
                "request stats"
            );
        }
    }

    /// Warns of a command that was slow to apply. Source: etcd `txn/util.go`,
    /// `warnOfExpensiveGenericRequest`.
    pub(super) fn apply(&self, name: &str, log_index: u64, took: Duration) {
        if let Some(left_out) = self.may_say(Instant::now()) {
            tracing::warn!(
                ?took,
                "expected-duration" = ?self.limit(),
                request = name,
                "log index" = log_index,
                "left out" = left_out,
                "apply request took too long"
            );
        }
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_requests_log_few_lines_a_second_and_count_the_rest() {
        let slow = Slow::new(Duration::from_millis(5));
        assert!(!slow.is(Duration::from_millis(5)));
        assert!(slow.is(Duration::from_millis(6)));
        let now = Instant::now();
        for _ in 0..LINES_MAX {
            assert_eq!(slow.may_say(now), Some(0));
        }
        assert_eq!(slow.may_say(now), None);
        assert_eq!(slow.may_say(now), None);
        assert_eq!(slow.may_say(now + SECOND), Some(2));
        slow.set_limit(Duration::from_secs(1));
        assert!(!slow.is(Duration::from_millis(6)));
    }
}
