//! Caps the [write window](super::window) of a member that is short of CPU.
//!
//! The window grows with the latency, which is right if disks or the network are slow. In an overload,
//! however, writes would expire inside it, where nothing can withdraw them. So if a write spends too much of
//! its timeout in flight, the window is capped at the bytes that would have been applied in time.
//!
//! On a cluster that is only slow, a cap would cost throughput and gain nothing. It therefore requires both
//! busy threads and a latency far above the lowest recent one.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

/// True while the threads that serve requests are busy. The client port measures it.
pub static IS_CPU_BUSY: AtomicBool = AtomicBool::new(false);

/// Smaller batches would cost more CPU time per write.
const BYTES_MIN: u64 = 256 << 10;
/// A latency indicates queuing only above this multiple of the lowest recent one.
const LATENCY_FACTOR: u32 = 3;
const LATENCY_PERIOD: Duration = Duration::from_secs(15);

pub(super) struct Ceiling {
    /// `u64::MAX` while the window is not capped.
    pub(super) bytes: u64,
    /// The lowest latency of the current and the previous period.
    lowest: [Duration; 2],
    period_end: Instant,
}

impl Ceiling {
    pub(super) fn new() -> Ceiling {
        Ceiling { bytes: u64::MAX, lowest: [Duration::MAX; 2], period_end: Instant::now() }
    }

    /// Records the latency of a write that has succeeded.
    pub(super) fn record_latency(&mut self, took: Duration, now: Instant) {
        if now >= self.period_end {
            let is_recent = now < self.period_end + LATENCY_PERIOD;
            self.lowest = [took, if is_recent { self.lowest[0] } else { took }];
            self.period_end = now + LATENCY_PERIOD;
        }
        self.lowest[0] = took.min(self.lowest[0]);
    }

    /// Returns how many times `took` fits into the latency that is acceptable, which is at least `target`.
    pub(super) fn headroom(&self, took: Duration, target: Duration) -> f64 {
        if !IS_CPU_BUSY.load(Ordering::Relaxed) {
            return f64::INFINITY;
        }
        let usual = self.lowest[0].min(self.lowest[1]).saturating_mul(LATENCY_FACTOR);
        target.max(usual).div_duration_f64(took)
    }

    /// Adapts to a write of `weight` that had `ahead` bytes before it. The cap ends when no write is waiting.
    pub(super) fn adjust(&mut self, ahead: u64, weight: u64, headroom: f64, has_waiters: bool) {
        let timely_bytes = ((ahead + weight) as f64 * headroom) as u64;
        self.bytes = if headroom < 1.0 {
            timely_bytes.clamp(BYTES_MIN, self.bytes)
        } else if has_waiters {
            // At most double it per round trip.
            timely_bytes.clamp(self.bytes, self.bytes.saturating_add(weight))
        } else {
            u64::MAX
        };
    }
}
