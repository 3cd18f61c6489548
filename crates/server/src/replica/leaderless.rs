//! The time since which this member has known no leader.
//!
//! Calls that want a leader wait for one as long as an election may take. That time runs from the loss
//! of the leader, so that calls to a member without a quorum are refused at once.

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time when the last leader was lost.
pub(crate) struct Leaderless {
    /// `None` while there is a leader.
    since: Mutex<Option<Instant>>,
}

impl Leaderless {
    /// Begins without a leader.
    pub(crate) fn new() -> Leaderless {
        Leaderless {
            since: Mutex::new(Some(Instant::now())),
        }
    }

    /// Notes that a leader was found or lost.
    pub(crate) fn note(&self, has_leader: bool) {
        let mut since = self.since.lock();
        *since = if has_leader {
            None
        } else {
            since.or_else(|| Some(Instant::now()))
        };
    }

    /// Returns the time of the loss. A loss that is not noted yet has just happened.
    pub(crate) fn since(&self) -> Instant {
        self.since.lock().unwrap_or_else(Instant::now)
    }
}
