//! Decides whether the load is low enough for the consensus (Raft) thread to serve client connections too.
//!
//! The load becomes high when that thread is busy most of the time, or is never idle because other processes
//! compete for its CPU. It becomes low again when the whole process uses clearly less than one core,
//! and no worker is overworked either. Under a small CPU limit, only the second condition shows an overload.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};
use tokio::runtime::Handle;

/// Time between two measurements of the consensus (Raft) thread's CPU usage, while it also serves
/// connections.
const THREAD_SAMPLE_INTERVAL: Duration = Duration::from_millis(25);
/// Connections move to worker threads if the consensus (Raft) thread is busy for more than this fraction of
/// the time.
const THREAD_CPU_SHARE_MAX: f64 = 0.75;
/// Time between two measurements of the process's CPU usage, while worker threads serve the connections.
const PROCESS_SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// Connections move back to the consensus (Raft) thread if the process uses less than this fraction of one
/// core.
const PROCESS_CPU_SHARE_MAX: f64 = 0.7;

thread_local! {
    /// This thread's CPU time and park count at the start of the current measurement period.
    static SAMPLE_START: Cell<Option<ThreadCpuSample>> = const { Cell::new(None) };
}

/// The counters of a thread at one moment.
#[derive(Clone, Copy)]
struct ThreadCpuSample {
    at: Instant,
    cpu_time: Duration,
    /// Number of times that the runtime's threads have parked for lack of work.
    park_count: u64,
}

/// The load of the threads that serve requests.
pub(super) struct CpuLoadMonitor {
    pub(super) is_high: Arc<AtomicBool>,
    start: Instant,
    /// When the current measurement of the process's CPU usage began, in nanoseconds after `start`.
    sampled_at: AtomicU64,
    /// The process's CPU time at `sampled_at`, in nanoseconds.
    cpu_time: AtomicU64,
}

impl CpuLoadMonitor {
    pub(super) fn new() -> CpuLoadMonitor {
        CpuLoadMonitor {
            is_high: Arc::default(),
            start: Instant::now(),
            sampled_at: AtomicU64::new(0),
            cpu_time: AtomicU64::new(0),
        }
    }

    /// Returns true if the consensus (Raft) thread has enough spare time to serve client connections too.
    pub(super) fn is_load_low(&self) -> bool {
        if !self.is_high.load(Ordering::Relaxed) {
            return true;
        }
        let sampled_at = Duration::from_nanos(self.sampled_at.load(Ordering::Relaxed));
        let elapsed = self.start.elapsed().saturating_sub(sampled_at);
        let is_low = elapsed >= PROCESS_SAMPLE_INTERVAL
            && self.take_process_cpu_time() < elapsed.mul_f64(PROCESS_CPU_SHARE_MAX);
        if is_low {
            self.is_high.store(false, Ordering::Relaxed);
        }
        is_low
    }

    /// Measures the calling thread's CPU usage, and marks the load as high if the thread is overworked. The
    /// thread must belong to `runtime`.
    pub(super) fn sample_thread_usage(&self, runtime: &Handle, at: Instant) {
        let before = SAMPLE_START.get();
        if before.is_some_and(|before| at - before.at < THREAD_SAMPLE_INTERVAL) {
            return;
        }
        let metrics = runtime.metrics();
        let threads = 0..metrics.num_workers();
        let now = ThreadCpuSample {
            at,
            cpu_time: cpu_time(ClockId::ThreadCPUTime),
            park_count: threads.map(|thread| metrics.worker_park_count(thread)).sum(),
        };
        SAMPLE_START.set(Some(now));
        if before.is_some_and(|before| is_thread_saturated(before, now)) {
            self.take_process_cpu_time();
            self.is_high.store(true, Ordering::Relaxed);
        }
    }

    /// Keeps a high load from becoming low while the calling worker thread is overworked.
    pub(super) fn sample_worker_usage(&self) {
        if self.is_high.load(Ordering::Relaxed) {
            self.sample_thread_usage(&Handle::current(), Instant::now());
        }
    }

    /// Starts a new measurement period. Returns the CPU time that the process used during the previous
    /// period.
    fn take_process_cpu_time(&self) -> Duration {
        self.sampled_at.store(self.start.elapsed().as_nanos() as u64, Ordering::Relaxed);
        let now = cpu_time(ClockId::ProcessCPUTime).as_nanos() as u64;
        Duration::from_nanos(now.saturating_sub(self.cpu_time.swap(now, Ordering::Relaxed)))
    }
}

fn is_thread_saturated(before: ThreadCpuSample, now: ThreadCpuSample) -> bool {
    let busy_time = now.cpu_time.saturating_sub(before.cpu_time);
    now.park_count == before.park_count
        || busy_time > (now.at - before.at).mul_f64(THREAD_CPU_SHARE_MAX)
}

fn cpu_time(clock: ClockId) -> Duration {
    // The conversion fails only for a negative time, which CPU clocks never have.
    clock_gettime(clock).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_is_overworked_if_it_mostly_computes_or_never_waits() {
        let before =
            ThreadCpuSample { at: Instant::now(), cpu_time: Duration::from_secs(3), park_count: 7 };
        let later = |percent, park_count| ThreadCpuSample {
            at: before.at + THREAD_SAMPLE_INTERVAL,
            cpu_time: before.cpu_time + THREAD_SAMPLE_INTERVAL * percent / 100,
            park_count,
        };
        assert!(!is_thread_saturated(before, later(50, 8)));
        assert!(is_thread_saturated(before, later(90, 8)));
        assert!(is_thread_saturated(before, later(50, 7)));
    }
}
