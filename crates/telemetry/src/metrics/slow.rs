//! Logs rate-limited warnings about slow requests and commands.
//!
//! etcd logs every slow request, which adds load to a disk that is already slow. kvd skips some warnings, and
//! the next warning reports how many were skipped.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvd_base::ids::LogIndex;
use kvd_base::log_limit::LogLimit;

/// Logs a rate-limited warning when an operation takes longer than a threshold.
#[derive(Debug)]
pub struct SlowLog {
    threshold_nanos: AtomicU64,
    log_limit: LogLimit,
}

impl SlowLog {
    pub(super) fn new(threshold: Duration) -> SlowLog {
        SlowLog {
            threshold_nanos: AtomicU64::new(saturating_nanos(threshold)),
            log_limit: LogLimit::ten_a_second(),
        }
    }

    /// Sets the threshold above which a duration is slow.
    pub fn set_threshold(&self, threshold: Duration) {
        self.threshold_nanos.store(saturating_nanos(threshold), Ordering::Relaxed);
    }

    fn threshold(&self) -> Duration {
        Duration::from_nanos(self.threshold_nanos.load(Ordering::Relaxed))
    }

    /// Returns true if `took` is above the threshold.
    pub fn is_slow(&self, took: Duration) -> bool {
        took > self.threshold()
    }

    /// Warns if a unary request was slow. The log line omits the request's content. Source: etcd
    /// `v3rpc/interceptor.go`, `logUnaryRequestStats`.
    pub(super) fn warn_if_slow_request(
        &self,
        path: &str,
        remote: Option<SocketAddr>,
        took: Duration,
    ) {
        if !self.is_slow(took) {
            return;
        }
        if let Some(suppressed) = self.log_limit.admit("slow", Instant::now()) {
            let remote = remote.map_or_else(String::new, |remote| remote.to_string());
            tracing::warn!(
                "time spent" = ?took,
                remote,
                "response type" = path,
                "left out" = suppressed,
                "request stats"
            );
        }
    }

    /// Warns of a command that was slow to apply. Source: etcd `txn/util.go`,
    /// `warnOfExpensiveGenericRequest`.
    pub(super) fn warn_of_slow_apply(&self, name: &str, log_index: LogIndex, took: Duration) {
        if let Some(suppressed) = self.log_limit.admit("slow", Instant::now()) {
            tracing::warn!(
                ?took,
                "expected-duration" = ?self.threshold(),
                request = name,
                "log index" = log_index.0,
                "left out" = suppressed,
                "apply request took too long"
            );
        }
    }
}

fn saturating_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_duration_above_the_limit_is_slow() {
        let slow = SlowLog::new(Duration::from_millis(5));
        assert!(!slow.is_slow(Duration::from_millis(5)));
        assert!(slow.is_slow(Duration::from_millis(6)));
        slow.set_threshold(Duration::from_secs(1));
        assert!(!slow.is_slow(Duration::from_millis(6)));
    }
}
