//! Computes the size of the [write window](super::window) from samples alone.
//!
//! The window must cover a round trip, or it would limit throughput. It is sized from the latency of the last
//! proposal that found it nearly empty. The latency of other proposals includes queuing inside the window,
//! and would make it grow without bound. A window that stays full is drained periodically for a new sample.
//!
//! In an overload even that sample grows, and writes would expire inside the window, where nothing can
//! withdraw them. So if a write spends too much of its timeout in flight, a *ceiling* caps the window at the
//! bytes that would have been applied in time. On a cluster that is only slow, that would cost throughput and
//! gain nothing, so it requires both busy threads and a latency far above the lowest recent one.
//!
//! Source: Cardwell et al., "BBR: congestion-based congestion control", 2016 (ProbeRTT).

use std::time::Duration;

use tokio::time::Instant;

use crate::limits;

/// The smallest window without a ceiling: the size of one full Raft log entry.
pub(super) const WINDOW_MIN: u64 = limits::BATCH_BYTES_MAX as u64;
const WINDOW_MAX: u64 = WINDOW_MIN * limits::INFLIGHT_ENTRIES_MAX as u64;
/// The target write throughput, 200 MB/s. The limit on the bytes of proposals in flight is this rate
/// multiplied by a proposal's measured latency.
const BYTES_PER_MICROSECOND: u64 = 200;
/// A proposal's latency is used as a round-trip sample only if fewer than this many bytes were in flight
/// ahead of it.
pub(super) const DRAINED: u64 = 32 * 1024;
/// The window is drained after this many round trips without a latency sample.
const DRAIN_AFTER: u32 = 32;
/// Smaller batches would cost more CPU time per write.
const CEILING_MIN: u64 = 256 << 10;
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

pub(super) struct SizeController {
    /// The size without the ceiling.
    bytes: u64,
    drain_at: Instant,
    /// `u64::MAX` while the window is not capped.
    ceiling: u64,
    /// The lowest latency of the current and the previous period.
    lowest: [Duration; 2],
    period_end: Instant,
}

impl SizeController {
    pub(super) fn new(now: Instant) -> Self {
        let lowest = [Duration::MAX; 2];
        Self { bytes: WINDOW_MIN, drain_at: now, ceiling: u64::MAX, lowest, period_end: now }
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

    /// Returns the window's size in bytes after `sample`. The ceiling ends when no write is waiting.
    pub(super) fn update(&mut self, sample: &Sample) -> u64 {
        if sample.ahead < DRAINED {
            self.drain_at = sample.now + sample.latency * DRAIN_AFTER;
            let bytes = sample.latency.as_micros() as u64 * BYTES_PER_MICROSECOND;
            self.bytes = bytes.clamp(WINDOW_MIN, WINDOW_MAX);
        } else if sample.has_waiters && self.drain_at <= sample.now {
            self.bytes = DRAINED;
        }
        let usual = self.track_lowest(sample.latency, sample.now) * LATENCY_FACTOR;
        let target = if sample.is_cpu_busy { sample.latency_max.max(usual) } else { Duration::MAX };
        let headroom = target.div_duration_f64(sample.latency);
        let timely_bytes = ((sample.ahead + sample.weight) as f64 * headroom) as u64;
        self.ceiling = if headroom < 1.0 {
            timely_bytes.clamp(CEILING_MIN, self.ceiling)
        } else if sample.has_waiters {
            // At most double it per round trip.
            timely_bytes.clamp(self.ceiling, self.ceiling.saturating_add(sample.weight))
        } else {
            u64::MAX
        };
        self.bytes.min(self.ceiling)
    }
}
