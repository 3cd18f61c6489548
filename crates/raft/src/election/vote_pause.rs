//! Keeps a member from campaigning while the last election is still under way.
//!
//! The candidate and the voter each sync a vote, and then the election's result. openraft's timer ignores
//! that time, so with slow disks every election would be overtaken by the next. After a vote, the member
//! therefore waits a random multiple of the time that the vote took. With fast disks, the pause is over long
//! before the timer expires.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Cap on the measured duration of a vote, so that a disk that hung once does not delay the next election
/// equally long.
const VOTE_TIME_MAX: Duration = Duration::from_secs(3);

/// The time during which a member does not campaign.
#[derive(Debug, Default)]
pub(crate) struct VotePause {
    is_saving: AtomicBool,
    end: Mutex<Option<Instant>>,
}

impl VotePause {
    /// Suppresses campaigning while `saving` writes a vote, and afterwards for a multiple of the time that it
    /// took.
    pub(crate) async fn during<T>(&self, saving: impl Future<Output = T>) -> T {
        let started = Instant::now();
        self.is_saving.store(true, Ordering::Relaxed);
        let outcome = saving.await;
        self.extend(started.elapsed());
        self.is_saving.store(false, Ordering::Relaxed);
        outcome
    }

    /// Suppresses campaigning for a random one to three times `took`, the duration of a vote.
    pub(crate) fn extend(&self, took: Duration) {
        let pause = took.min(VOTE_TIME_MAX).mul_f64(rand::random_range(1.0..3.0));
        self.pause_for(pause);
    }

    /// Suppresses campaigning for at least `pause` from now.
    pub(crate) fn pause_for(&self, pause: Duration) {
        let mut end = self.end.lock();
        *end = end.max(Some(Instant::now() + pause));
    }

    pub(crate) fn is_over(&self) -> bool {
        !self.is_saving.load(Ordering::Relaxed) && *self.end.lock() <= Some(Instant::now())
    }
}
