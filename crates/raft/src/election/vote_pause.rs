//! Keeps a member from campaigning while the last election is still under way.
//!
//! The candidate and the voter each sync a vote, and then the election's result. openraft's timer ignores
//! that time, so with slow disks every election would be overtaken by the next. After a vote, the member
//! therefore waits a random multiple of the time that the vote took. With fast disks, the pause is over long
//! before the timer expires.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Cap on the measured time to save a vote to disk. Campaigning pauses for a multiple of that time, so
/// without a cap a disk that hung once would delay the next election for too long.
const VOTE_TIME_MAX: Duration = Duration::from_secs(3);

/// Keeps a member from campaigning while it saves a vote and shortly afterwards, so that an election on slow
/// disks can finish before the next one starts.
#[derive(Debug, Default)]
pub(crate) struct VotePause {
    is_saving: AtomicBool,
    end: Mutex<Option<Instant>>,
}

impl VotePause {
    /// Awaits `saving`, which writes a vote to disk. Campaigning is suppressed during the write, and
    /// afterwards for one to three times as long as the write took.
    pub(crate) async fn during<T>(&self, saving: impl Future<Output = T>) -> T {
        let started = Instant::now();
        self.is_saving.store(true, Ordering::Relaxed);
        let outcome = saving.await;
        self.extend(started.elapsed());
        self.is_saving.store(false, Ordering::Relaxed);
        outcome
    }

    /// Suppresses campaigning for a random time between `took` and `3 * took`. `took` is how long it took to
    /// write a vote to disk.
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
