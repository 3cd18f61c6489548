//! Decides for which followers the leader keeps entries that are due to be purged.
//!
//! Such a follower is a *laggard*. The leader keeps the log for it as long as it is catching up: it must
//! acknowledge entries at least once per [`PROGRESS_TIMEOUT`], and its lag must stay below what it was after
//! the first `PROGRESS_TIMEOUT`. That first period lets a burst of writes pass. The log therefore exceeds its
//! usual size only by a bounded amount.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvd_base::disk_calls::HUNG_AFTER;
use kvd_base::ids::MemberId;

/// The leader keeps log entries for a lagging follower only if it makes progress within this time. A disk
/// that is slow but not hung completes a sync in this time.
const PROGRESS_TIMEOUT: Duration = HUNG_AFTER;

/// The replication progress of a follower that still needs entries which the leader wants to purge.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) id: MemberId,
    /// The index of the last entry that the follower has acknowledged.
    pub(super) matched: u64,
    /// The number of entries by which the follower is behind the leader.
    pub(super) lag: u64,
    pub(super) is_connected: bool,
}

/// Tracks the followers for which the leader postpones purging its log.
#[derive(Default)]
pub(crate) struct Laggards(BTreeMap<MemberId, Laggard>);

impl Laggards {
    /// Returns the last index that may be purged without removing entries that a follower needs to catch up,
    /// or `None` if no follower is catching up. `followers` must list every follower that lacks entries which
    /// are due to be purged. Their progress is remembered for the next call.
    pub(super) fn purge_limit(&mut self, followers: &[Progress], now: Instant) -> Option<u64> {
        self.0.retain(|id, _| followers.iter().any(|it| it.id == *id));
        let kept = followers.iter().filter(|follower| {
            let laggard = self.0.entry(follower.id).or_insert(Laggard {
                matched: follower.matched,
                advanced_at: None,
                compared_at: now,
                lag_max: None,
                is_abandoned: false,
            });
            laggard.observe(follower, now)
        });
        kept.map(|follower| follower.matched).min()
    }
}

struct Laggard {
    matched: u64,
    /// When the follower last acknowledged new entries, or `None` if it has not since it fell behind.
    advanced_at: Option<Instant>,
    /// When the follower's lag was last checked for improvement. The lag fluctuates, so it is checked only
    /// once per [`PROGRESS_TIMEOUT`].
    compared_at: Instant,
    /// The follower's lag, in entries, at the first periodic check. If a later check finds that the lag is no
    /// smaller, the leader stops keeping log entries for this follower.
    lag_max: Option<u64>,
    is_abandoned: bool,
}

impl Laggard {
    /// Records the follower's `progress`. Returns true if the leader should still keep the log for it.
    fn observe(&mut self, progress: &Progress, now: Instant) -> bool {
        if std::mem::replace(&mut self.matched, progress.matched) < progress.matched {
            self.advanced_at = Some(now);
        }
        self.is_abandoned |= now - self.advanced_at.unwrap_or(self.compared_at) >= PROGRESS_TIMEOUT;
        if now - self.compared_at >= PROGRESS_TIMEOUT {
            self.compared_at = now;
            self.is_abandoned |= self.lag_max.is_some_and(|max| progress.lag >= max);
            self.lag_max.get_or_insert(progress.lag);
        }
        // Keep log entries for a follower that is connected, or that has made progress and may only have
        // missed a probe. Keep none for a follower that is down.
        !self.is_abandoned && (progress.is_connected || self.advanced_at.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the second at which the log is no longer kept. `at` returns the matched index and the lag.
    fn abandoned_after(is_connected: bool, at: impl Fn(u64) -> (u64, u64)) -> Option<u64> {
        let start = Instant::now();
        let mut laggards = Laggards::default();
        (0..300).find(|second| {
            let (matched, lag) = at(*second);
            let follower = Progress { id: MemberId(1), matched, lag, is_connected };
            let now = start + Duration::from_secs(*second);
            laggards.purge_limit(&[follower], now) != Some(matched)
        })
    }

    #[test]
    fn the_log_is_not_kept_for_a_follower_that_is_down_or_hangs_or_loses_ground() {
        assert_eq!(abandoned_after(false, |_| (7, 100)), Some(0));
        assert_eq!(abandoned_after(true, |_| (7, 100)), Some(20));
        assert_eq!(abandoned_after(true, |s| (s.min(5), 100)), Some(25));
        assert_eq!(abandoned_after(true, |s| (s, 100 + s)), Some(40));
    }

    #[test]
    fn the_log_is_kept_for_a_follower_that_gains_ground_between_bursts() {
        let bursts = |s| {
            if s < 15 { 10 * s } else { 1_000 - s + s / 100 * 50 }
        };
        assert_eq!(abandoned_after(true, |s| (s / 15, bursts(s))), None);
    }
}
