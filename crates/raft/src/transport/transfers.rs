//! Counts the snapshots that are being sent to peers, so that the log keeps the entries that they
//! need.
//!
//! A member that has received a snapshot needs the entries after it. If those were purged during the
//! transfer, it would need another snapshot, and this would repeat for as long as there are writes. But a
//! receiver whose disk hangs never finishes, so the log is kept only while a transfer makes progress.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// Time for which purging the Raft log is postponed after a peer accepts a part of a snapshot or installs it.
/// The peer will need the entries that follow the snapshot. Source: etcd `releaseDelayAfterSnapshot`.
const RELEASE_DELAY: Duration = Duration::from_secs(30);

/// Tracks outgoing snapshot transfers, to decide whether purging the log must wait.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    counts: Mutex<TransferCounts>,
    /// Tells the senders to cancel their transfers and release their snapshots.
    pub(crate) cancelled: Notify,
}

#[derive(Debug, Default)]
struct TransferCounts {
    in_flight: usize,
    /// When a peer last accepted a part of a snapshot.
    advanced_at: Option<Instant>,
    installed_at: Option<Instant>,
}

/// A guard that counts one snapshot transfer as in progress until it is dropped.
pub(crate) struct Transfer(Arc<Transfers>);

impl Drop for Transfer {
    fn drop(&mut self) {
        self.0.counts.lock().in_flight -= 1;
    }
}

impl Transfers {
    /// Counts a transfer as in progress. Call this only when the peer accepts the first bytes, so that the
    /// log is not kept for an unreachable peer.
    pub(crate) fn begin(self: &Arc<Self>) -> Transfer {
        self.counts.lock().in_flight += 1;
        Transfer(self.clone())
    }

    /// Records that a peer is accepting another part of its snapshot.
    pub(crate) fn advanced(&self) {
        self.counts.lock().advanced_at = Some(Instant::now());
    }

    /// Records that a peer has installed a snapshot.
    pub(crate) fn installed(&self) {
        self.counts.lock().installed_at = Some(Instant::now());
    }

    /// Returns true if purging the log must wait, because a transfer has recently made progress or completed.
    pub(crate) fn need_log(&self) -> bool {
        self.need_log_at(Instant::now())
    }

    fn need_log_at(&self, now: Instant) -> bool {
        let counts = self.counts.lock();
        let is_recent = |at| now.saturating_duration_since(at) < RELEASE_DELAY;
        counts.in_flight > 0 && counts.advanced_at.is_some_and(is_recent)
            || counts.installed_at.is_some_and(is_recent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_kept_while_a_snapshot_is_sent_and_for_a_while_after() {
        let transfers = Arc::new(Transfers::default());
        assert!(!transfers.need_log());
        let first = transfers.begin();
        let second = transfers.begin();
        transfers.advanced();
        drop(first);
        assert!(transfers.need_log(), "one transfer is still in progress");
        assert!(!transfers.need_log_at(Instant::now() + RELEASE_DELAY), "it has stalled");
        transfers.installed();
        drop(second);
        assert!(transfers.need_log());
        assert!(!transfers.need_log_at(Instant::now() + 2 * RELEASE_DELAY));
    }

    #[test]
    fn the_log_is_not_kept_for_a_transfer_that_failed() {
        let transfers = Arc::new(Transfers::default());
        drop(transfers.begin());
        transfers.advanced();
        assert!(!transfers.need_log());
    }
}
