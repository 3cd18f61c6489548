//! Measures the longest turn of the thread of consensus.
//!
//! A turn is the work between two chances for a heartbeat: one poll of a client's connection, or one call of
//! the state machine. No client may make it longer than a few milliseconds. Work inside
//! [`let_others_run`](crate::let_others_run) ends the turn, because another thread takes over.
//!
//! A turn is measured in CPU time, so a busy machine does not lengthen it. Reading that clock takes a system
//! call. So a reading is reused for [`RESOLUTION`], and a turn may count that much too long.

use std::cell::Cell;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

/// Time for which a reading of the CPU time is reused.
const RESOLUTION: Duration = Duration::from_millis(2);
/// A new longest turn is logged from this length on: the default time between two heartbeats.
const LOGGED: Duration = Duration::from_millis(100);

/// The longest turn, in microseconds.
static LONGEST: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// The time at which this thread's last reading expires, and its CPU time.
    static READING: Cell<Option<(Instant, Duration)>> = const { Cell::new(None) };
    static IN_TURN: Cell<bool> = const { Cell::new(false) };
}

/// Returns the CPU time of the longest turn since the process started.
pub fn get() -> Duration {
    Duration::from_micros(LONGEST.load(Ordering::Relaxed))
}

/// Runs one turn, which begins at `now`.
#[inline]
pub fn measure<T>(now: Instant, turn: impl FnOnce() -> T) -> T {
    if READING.get().is_none_or(|(until, _)| now >= until) {
        READING.set(Some((now + RESOLUTION, cpu_time())));
    }
    IN_TURN.set(true);
    let result = turn();
    IN_TURN.set(false);
    end_if_long();
    result
}

/// Ends the measurement, because the thread leaves its tasks to another one.
pub(crate) fn interrupt() {
    if IN_TURN.get() {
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
        tracing::warn!(cpu_ms = micros / 1000, "one piece of work has delayed the heartbeats");
    }
}

fn cpu_time() -> Duration {
    // This clock begins at 0.
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.try_into().unwrap_or_default()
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
