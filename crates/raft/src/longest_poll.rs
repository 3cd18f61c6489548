//! Measures the longest uninterrupted piece of work on the consensus thread.
//!
//! Heartbeats can be sent only between two *polls*: one poll of a client connection, or one call of the state
//! machine. No client may make a poll last longer than a few milliseconds.
//! [`run_blocking_in_place`](crate::run_blocking_in_place) ends the measurement, because another thread takes
//! over.
//!
//! Polls are measured in CPU time, so a busy machine does not inflate them. Reading that clock takes a system
//! call, so a reading is reused for [`RESOLUTION`], and a measurement may be too long by that much.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// How long a reading of the CPU clock is reused, to save system calls.
const RESOLUTION: Duration = Duration::from_millis(2);
/// A poll that sets a new record for CPU time is logged if it takes at least this long. The value is the
/// default heartbeat interval, because a poll on the consensus thread delays heartbeats.
const LOGGED: Duration = Duration::from_millis(100);

/// CPU time, in microseconds, of the longest uninterrupted piece of work (poll) on the consensus thread so
/// far.
static LONGEST: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// When this thread's cached reading of the CPU clock expires, and the value that was read.
    static READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
    static IN_POLL: Cell<bool> = const { Cell::new(false) };
}

/// Returns the CPU time of the longest uninterrupted piece of work (poll) on the consensus thread since the
/// process started. Heartbeats cannot be sent during a poll.
pub fn get() -> Duration {
    Duration::from_micros(LONGEST.load(Ordering::Relaxed))
}

/// Runs `poll`, and records its CPU time if it is the longest so far. `now` is the current time.
#[inline]
pub fn measure<T>(now: Instant, poll: impl FnOnce() -> T) -> T {
    if READING.get().is_none_or(|(until, _)| now >= until) {
        READING.set(Some((now + RESOLUTION, cpu_time())));
    }
    IN_POLL.set(true);
    let result = poll();
    IN_POLL.set(false);
    end_if_long();
    result
}

/// Stops timing the current poll. Called before this thread hands its tasks to another thread, after which
/// the poll no longer delays heartbeats.
pub(crate) fn interrupt() {
    if IN_POLL.get() {
        end_if_long();
    }
    READING.set(None);
}

#[inline]
fn end_if_long() {
    if let Some((_, before)) = READING.get().filter(|(until, _)| Instant::now() >= *until) {
        record(before);
    }
}

#[cold]
fn record(before: Duration) {
    let took = cpu_time().saturating_sub(before);
    let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
    if LONGEST.fetch_max(micros, Ordering::Relaxed) < micros && took >= LOGGED {
        tracing::warn!(
            cpu_ms = micros / 1000,
            "one piece of work has delayed the heartbeats by keeping the consensus thread busy; \
             long delays can cause leader elections"
        );
    }
}

fn cpu_time() -> Duration {
    // The conversion cannot fail, because this clock starts at 0.
    clock_gettime(ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compute(time: Duration) {
        let end = cpu_time() + time;
        while cpu_time() < end {}
    }

    #[test]
    fn a_turn_counts_by_its_cpu_time() {
        let time = Duration::from_millis(20);
        measure(Instant::now(), || compute(time));
        assert!(get() >= time, "{:?}", get());
    }
}
