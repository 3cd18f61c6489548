//! Decides for which followers the leader keeps entries that are due to be purged.
//!
//! Such a follower is a *laggard*. The log is kept for it while it gains ground: it must acknowledge entries
//! at least once per [`PATIENCE`], and must stay closer to the leader than it was after the first `PATIENCE`.
//! That first period lets a burst of writes pass. So the log exceeds its usual size by a bounded amount.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use kvd_base::disk_calls::HUNG_AFTER;
use kvd_base::ids::MemberId;

/// Time in which a laggard must make progress. A disk that is only slow completes a sync within it.
const PATIENCE: Duration = HUNG_AFTER;

/// A follower that lacks entries which are due to be purged.
#[derive(Clone, Copy)]
pub(super) struct Progress {
    pub(super) id: MemberId,
    /// Its last acknowledged entry.
    pub(super) matched: u64,
    /// The number of entries that it lacks.
    pub(super) lag: u64,
    pub(super) is_connected: bool,
}

/// The laggards of a leader.
#[derive(Default)]
pub(crate) struct Laggards(BTreeMap<MemberId, Laggard>);

impl Laggards {
    /// Takes the progress of all current laggards. Returns the last entry that may be purged in spite of
    /// them, or `None` if the log is kept for none.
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
    /// The time of its last progress as a laggard.
    advanced_at: Option<Instant>,
    /// The start of the current period. The lag is compared only at the end of one, because it fluctuates.
    compared_at: Instant,
    /// The lag at the end of the first period.
    lag_max: Option<u64>,
    is_abandoned: bool,
}

impl Laggard {
    /// Returns true if the log is kept for this follower.
    fn observe(&mut self, progress: &Progress, now: Instant) -> bool {
        if std::mem::replace(&mut self.matched, progress.matched) < progress.matched {
            self.advanced_at = Some(now);
        }
        self.is_abandoned |= now - self.advanced_at.unwrap_or(self.compared_at) >= PATIENCE;
        if now - self.compared_at >= PATIENCE {
            self.compared_at = now;
            self.is_abandoned |= self.lag_max.is_some_and(|max| progress.lag >= max);
            self.lag_max.get_or_insert(progress.lag);
        }
        // A follower that is catching up may miss a probe, but one that is down holds nothing back.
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
