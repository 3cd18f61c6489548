//! Tracks the progress of a snapshot transfer, for log messages and metrics.

use std::time::{Duration, Instant};

use kvd_base::ids::MemberId;

/// Interval between two progress messages in the log.
const LINE_INTERVAL: Duration = Duration::from_secs(5);

/// The progress of one snapshot transfer. Dropping it logs whether the transfer completed.
pub(crate) struct TransferProgress {
    what: &'static str,
    peer: MemberId,
    /// Estimated size of the snapshot in bytes. It may come from the peer, and may be wrong.
    total: u64,
    bytes: u64,
    /// The bytes that were transferred before this stream resumed. They are excluded from the rate.
    skipped: u64,
    started: Instant,
    last_line: Instant,
    is_complete: bool,
}

impl Drop for TransferProgress {
    fn drop(&mut self) {
        let what = self.what;
        let took = self.started.elapsed();
        let peer = format!("{:x}", self.peer);
        let bytes = self.bytes;
        let bytes_per_second = self.rate(Instant::now());
        if self.is_complete {
            tracing::info!(peer, bytes, ?took, bytes_per_second, "{what}: done")
        } else {
            tracing::warn!(peer, bytes, ?took, bytes_per_second, "{what}: interrupted")
        }
    }
}

impl TransferProgress {
    /// Logs the start of a transfer of about `total` bytes.
    pub(crate) fn begin(what: &'static str, peer: MemberId, total: u64) -> TransferProgress {
        tracing::info!(peer = format!("{peer:x}"), about_bytes = total, "{what}");
        let now = Instant::now();
        TransferProgress {
            what,
            peer,
            total,
            bytes: 0,
            skipped: 0,
            started: now,
            last_line: now,
            is_complete: false,
        }
    }

    /// Records that the transfer resumes at the byte `offset`, after an interruption.
    pub(crate) fn skip(&mut self, offset: u64) {
        (self.bytes, self.skipped) = (offset, offset);
    }

    /// Adds `bytes` to the count, and periodically logs the progress.
    pub(crate) fn advance(&mut self, bytes: usize) {
        self.bytes = self.bytes.saturating_add(bytes as u64);
        let now = Instant::now();
        if now.duration_since(self.last_line) < LINE_INTERVAL {
            return;
        }
        self.last_line = now;
        tracing::info!(
            peer = format!("{:x}", self.peer),
            bytes = self.bytes,
            percent = self.percent(),
            bytes_per_second = self.rate(now),
            "{}",
            self.what
        );
    }

    pub(crate) fn complete(&mut self) {
        self.is_complete = true;
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the estimated size of the snapshot in bytes.
    pub(crate) fn total(&self) -> u64 {
        self.total
    }

    /// Progress in percent, or 0 if the size is unknown.
    fn percent(&self) -> u64 {
        self.bytes.saturating_mul(100).checked_div(self.total).unwrap_or(0).min(100)
    }

    fn rate(&self, now: Instant) -> u64 {
        let seconds = now.duration_since(self.started).as_secs_f64().max(0.001);
        ((self.bytes - self.skipped) as f64 / seconds) as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_percentage_needs_a_known_size() {
        let mut progress = TransferProgress::begin("sending a snapshot", MemberId(7), 200);
        assert_eq!(progress.percent(), 0);
        progress.advance(50);
        assert_eq!((progress.bytes(), progress.percent()), (50, 25));
        progress.advance(500);
        assert_eq!(progress.percent(), 100);
        let unknown = TransferProgress::begin("sending a snapshot", MemberId(7), 0);
        assert_eq!(unknown.percent(), 0);
    }
}
