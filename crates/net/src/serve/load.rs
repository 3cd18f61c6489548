//! Tells if one thread can do everything.
//!
//! It can until it computes most of the time, or never gets to wait because other processes take its CPU.
//! After that it can again when the whole process needs clearly less than one CPU.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;

/// Time for which the one thread is observed.
const SHORT_SAMPLE: Duration = Duration::from_millis(25);
/// Share of that time in which it may compute.
const THREAD_SHARE_MAX: f64 = 0.75;
/// Time for which the process is observed while several threads serve.
const LONG_SAMPLE: Duration = Duration::from_secs(1);
/// Share of that time in which the process may compute, to return to one thread.
const PROCESS_SHARE_MAX: f64 = 0.7;

thread_local! {
    /// The beginning of the current sample of this thread.
    static THREAD: Cell<Option<ThreadCounters>> = const { Cell::new(None) };
}

/// The counters of a thread at one moment.
#[derive(Clone, Copy)]
struct ThreadCounters {
    at: Instant,
    cpu_time: Duration,
    /// Number of times that the threads of its runtime have waited for work.
    waits: u64,
}

/// The load of the threads that serve requests.
pub(super) struct Load {
    is_low: AtomicBool,
    start: Instant,
    /// Nanoseconds from the start to the beginning of the current sample of the process.
    sampled_at: AtomicU64,
    /// Nanoseconds that the process had computed until then.
    cpu_time: AtomicU64,
}

impl Load {
    pub(super) fn new() -> Load {
        Load {
            is_low: AtomicBool::new(true),
            start: Instant::now(),
            sampled_at: AtomicU64::new(0),
            cpu_time: AtomicU64::new(0),
        }
    }

    /// Returns true if one thread can do everything.
    pub(super) fn is_low(&self) -> bool {
        if self.is_low.load(Ordering::Relaxed) {
            return true;
        }
        let sampled_at = Duration::from_nanos(self.sampled_at.load(Ordering::Relaxed));
        let elapsed = self.start.elapsed().saturating_sub(sampled_at);
        let is_low =
            elapsed >= LONG_SAMPLE && self.begin_sample() < elapsed.mul_f64(PROCESS_SHARE_MAX);
        if is_low {
            self.is_low.store(true, Ordering::Relaxed);
        }
        is_low
    }

    /// Samples the calling thread, which belongs to `runtime` and does everything.
    pub(super) fn observe(&self, runtime: &Handle, at: Instant) {
        let before = THREAD.get();
        if before.is_some_and(|before| at - before.at < SHORT_SAMPLE) {
            return;
        }
        let metrics = runtime.metrics();
        let threads = 0..metrics.num_workers();
        let now = ThreadCounters {
            at,
            cpu_time: cpu_time(ClockId::ThreadCPUTime),
            waits: threads.map(|thread| metrics.worker_park_count(thread)).sum(),
        };
        THREAD.set(Some(now));
        if before.is_some_and(|before| is_overworked(before, now)) {
            self.begin_sample();
            self.is_low.store(false, Ordering::Relaxed);
        }
    }

    /// Begins a sample of the process. Returns its CPU time since the last one began.
    fn begin_sample(&self) -> Duration {
        self.sampled_at.store(self.start.elapsed().as_nanos() as u64, Ordering::Relaxed);
        let now = cpu_time(ClockId::ProcessCPUTime).as_nanos() as u64;
        Duration::from_nanos(now.saturating_sub(self.cpu_time.swap(now, Ordering::Relaxed)))
    }
}

fn is_overworked(before: ThreadCounters, now: ThreadCounters) -> bool {
    let computed = now.cpu_time.saturating_sub(before.cpu_time);
    now.waits == before.waits || computed > (now.at - before.at).mul_f64(THREAD_SHARE_MAX)
}

fn cpu_time(clock: ClockId) -> Duration {
    // These clocks begin at 0.
    clock_gettime(clock).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_is_overworked_if_it_mostly_computes_or_never_waits() {
        let before =
            ThreadCounters { at: Instant::now(), cpu_time: Duration::from_secs(3), waits: 7 };
        let later = |percent, waits| ThreadCounters {
            at: before.at + SHORT_SAMPLE,
            cpu_time: before.cpu_time + SHORT_SAMPLE * percent / 100,
            waits,
        };
        assert!(!is_overworked(before, later(50, 8)));
        assert!(is_overworked(before, later(90, 8)));
        assert!(is_overworked(before, later(50, 7)));
    }
}
