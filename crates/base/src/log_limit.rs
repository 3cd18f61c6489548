//! Limits log lines that repeat, because clients and peers can cause them as often as they like.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Most subjects that are remembered. A subject may hold a number, so there is no end to them.
const SUBJECTS_MAX: usize = 1_024;

/// Allows a number of lines in a period, for each subject.
#[derive(Debug)]
pub struct LogLimit {
    lines_max: u32,
    period: Duration,
    subjects: Mutex<BTreeMap<String, LineCount>>,
}

#[derive(Debug)]
struct LineCount {
    since: Instant,
    written: u32,
    left_out: u64,
}

impl LogLimit {
    /// Allows `lines_max` lines about a subject in each `period`.
    pub const fn new(lines_max: u32, period: Duration) -> LogLimit {
        LogLimit { lines_max, period, subjects: Mutex::new(BTreeMap::new()) }
    }

    /// Returns the limit for lines about single requests or connections.
    pub const fn ten_a_second() -> LogLimit {
        LogLimit::new(10, Duration::from_secs(1))
    }

    /// Returns the limit for lines about a lasting state.
    pub const fn one_a_minute() -> LogLimit {
        LogLimit::new(1, Duration::from_secs(60))
    }

    /// Counts a line. Returns the number of lines about `subject` that were left out before it, or `None` if
    /// it must be left out.
    pub fn admit(&self, subject: &str, now: Instant) -> Option<u64> {
        let mut subjects = self.lock();
        if subjects.len() >= SUBJECTS_MAX {
            subjects.clear();
        }
        let count = subjects.entry(subject.to_owned()).or_insert(LineCount {
            since: now,
            written: 0,
            left_out: 0,
        });
        if now.saturating_duration_since(count.since) >= self.period {
            count.since = now;
            count.written = 0;
        }
        if count.written == self.lines_max {
            count.left_out += 1;
            return None;
        }
        count.written += 1;
        Some(std::mem::take(&mut count.left_out))
    }

    /// Counts a line. Returns true if it may be logged.
    pub fn allows(&self, subject: &str) -> bool {
        self.admit(subject, Instant::now()).is_some()
    }

    /// Forgets a subject. Returns true if a line about it had been logged.
    pub fn clear(&self, subject: &str) -> bool {
        self.lock().remove(subject).is_some()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, LineCount>> {
        self.subjects.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_subject_that_repeats_is_counted_and_hides_no_other() {
        let limit = LogLimit::ten_a_second();
        let now = Instant::now();
        let admitted = (0..25).filter_map(|_| limit.admit("often", now));
        assert_eq!(admitted.count(), 10);
        assert_eq!(limit.admit("rare", now), Some(0));
        assert_eq!(limit.admit("often", now + limit.period), Some(15));
    }

    #[test]
    fn a_subject_is_logged_again_after_it_was_cleared() {
        let limit = LogLimit::new(1, Duration::MAX);
        assert!(limit.allows("a") && !limit.allows("a"));
        assert!(limit.clear("a") && !limit.clear("a"));
        assert!(limit.allows("a"));
    }
}
