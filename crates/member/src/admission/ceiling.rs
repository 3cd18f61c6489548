//! Caps the [write window](super::window) of a member that is short of CPU.
//!
//! The window grows with the latency, which is right if disks or the network are slow. In an overload,
//! however, writes would expire inside it, where nothing can withdraw them. So if a write spends too much of
//! its timeout in flight, the window is capped at the bytes that would have been applied in time.
//!
//! On a cluster that is only slow, a cap would cost throughput and gain nothing. It therefore requires both
//! busy threads and a latency far above the lowest recent one.

use std::time::Duration;

use tokio::time::Instant;

/// Smaller batches would cost more CPU time per write.
const BYTES_MIN: u64 = 256 << 10;
/// A latency indicates queuing only above this multiple of the lowest recent one.
const LATENCY_FACTOR: u32 = 3;
const LATENCY_PERIOD: Duration = Duration::from_secs(15);

/// The measurements of one applied write.
pub(super) struct Sample {
    pub(super) now: Instant,
    pub(super) latency: Duration,
    /// A latency up to this one is no reason for a cap.
    pub(super) latency_max: Duration,
    /// The bytes that were in flight before this write.
    pub(super) ahead: u64,
    pub(super) weight: u64,
    pub(super) has_waiters: bool,
    pub(super) is_cpu_busy: bool,
}

pub(super) struct Ceiling {
    /// `u64::MAX` while the window is not capped.
    bytes: u64,
    /// The lowest latency of the current and the previous period.
    lowest: [Duration; 2],
    period_end: Instant,
}

impl Ceiling {
    pub(super) fn new(now: Instant) -> Ceiling {
        Ceiling { bytes: u64::MAX, lowest: [Duration::MAX; 2], period_end: now }
    }

    /// Records `latency`, and returns the lowest recent one.
    fn track_lowest(&mut self, latency: Duration, now: Instant) -> Duration {
        if now >= self.period_end {
            let is_recent = now < self.period_end + LATENCY_PERIOD;
            self.lowest = [latency, if is_recent { self.lowest[0] } else { latency }];
            self.period_end = now + LATENCY_PERIOD;
        }
        self.lowest[0] = latency.min(self.lowest[0]);
        self.lowest[0].min(self.lowest[1])
    }

    /// Returns the cap in bytes after `sample`. The cap ends when no write is waiting.
    pub(super) fn update(&mut self, sample: &Sample) -> u64 {
        let usual = self.track_lowest(sample.latency, sample.now) * LATENCY_FACTOR;
        let target = if sample.is_cpu_busy { sample.latency_max.max(usual) } else { Duration::MAX };
        let headroom = target.div_duration_f64(sample.latency);
        let timely_bytes = ((sample.ahead + sample.weight) as f64 * headroom) as u64;
        self.bytes = if headroom < 1.0 {
            timely_bytes.clamp(BYTES_MIN, self.bytes)
        } else if sample.has_waiters {
            // At most double it per round trip.
            timely_bytes.clamp(self.bytes, self.bytes.saturating_add(sample.weight))
        } else {
            u64::MAX
        };
        self.bytes
    }
}
