//! Counts the snapshots that are being sent to peers, so that the log keeps the entries that they
//! need.
//!
//! A member that has received a snapshot needs the entries after it. If those were purged during the
//! transfer, it would need another snapshot, and this would repeat for as long as there are writes. But a
//! receiver whose disk hangs never finishes, so the log is not kept for it. The receiver reports that
//! itself: silence proves nothing, because installing a large snapshot takes long.

use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_base::ids::MemberId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Time for which purging the Raft log is postponed after a peer has installed a snapshot.
/// The peer will need the entries that follow the snapshot. Source: etcd `releaseDelayAfterSnapshot`.
const RELEASE_DELAY: Duration = Duration::from_secs(30);

/// Tracks outgoing snapshot transfers, to decide whether purging the log must wait.
#[derive(Debug, Default)]
pub(crate) struct Transfers {
    receivers: Mutex<Vec<MemberId>>,
    installed_at: Mutex<Option<Instant>>,
    /// Tells the senders to cancel their transfers and release their snapshots.
    pub(crate) cancelled: Notify,
}

/// A guard that counts one snapshot transfer as in progress until it is dropped.
pub(crate) struct Transfer {
    transfers: Arc<Transfers>,
    receiver: MemberId,
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let mut receivers = self.transfers.receivers.lock();
        // A peer is listed twice if its next transfer has already begun.
        if let Some(position) = receivers.iter().position(|id| *id == self.receiver) {
            receivers.swap_remove(position);
        }
    }
}

impl Transfers {
    /// Counts a transfer as in progress. Call this only when the peer accepts the first bytes, so that the
    /// log is not kept for an unreachable peer.
    pub(crate) fn begin(self: &Arc<Self>, receiver: MemberId) -> Transfer {
        self.receivers.lock().push(receiver);
        Transfer { transfers: self.clone(), receiver }
    }

    /// Records that a peer has installed a snapshot.
    pub(crate) fn installed(&self) {
        *self.installed_at.lock() = Some(Instant::now());
    }

    /// Returns true if purging the log must wait, because a transfer has just completed, or is in progress to
    /// a peer whose disk does not hang.
    pub(crate) fn need_log(&self, now: Instant, disk_hangs: impl Fn(MemberId) -> bool) -> bool {
        let receivers = self.receivers.lock().clone();
        !receivers.into_iter().all(disk_hangs)
            || self.installed_at.lock().is_some_and(|at| now < at + RELEASE_DELAY)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_is_kept_while_a_snapshot_is_sent_and_for_a_while_after() {
        let transfers = Arc::new(Transfers::default());
        let later = Instant::now() + 100 * RELEASE_DELAY;
        let first = transfers.begin(MemberId(1));
        let second = transfers.begin(MemberId(1));
        drop(first);
        assert!(transfers.need_log(later, |id| id != MemberId(1)), "the receiver is only slow");
        assert!(!transfers.need_log(later, |id| id == MemberId(1)), "its disk hangs");
        transfers.installed();
        drop(second);
        assert!(transfers.need_log(Instant::now(), |_| false));
        assert!(!transfers.need_log(later, |_| false));
    }

    #[test]
    fn the_log_is_not_kept_for_a_transfer_that_failed() {
        let transfers = Arc::new(Transfers::default());
        drop(transfers.begin(MemberId(1)));
        assert!(!transfers.need_log(Instant::now(), |_| false));
    }
}
