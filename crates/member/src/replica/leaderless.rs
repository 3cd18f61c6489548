//! The time since which this member has known no leader.
//!
//! Calls that want a leader wait for one as long as an election may take. That time runs from the loss
//! of the leader, so that calls to a member without a quorum are refused at once.

use std::time::Duration;

use kvd_api::error::WireError;
use kvd_base::log_limit::LogLimit;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::context::MemberContext;

/// Election timeouts that an election may take.
pub const NO_LEADER_MAX: u32 = 3;

static LINES: LogLimit = LogLimit::new(1, Duration::from_secs(10));

/// The time when the last leader was lost.
pub struct Leaderless {
    /// `None` while there is a leader.
    since: Mutex<Option<Instant>>,
}

impl Leaderless {
    /// Begins without a leader.
    pub(crate) fn new() -> Leaderless {
        Leaderless { since: Mutex::new(Some(Instant::now())) }
    }

    /// Notes that a leader was found or lost.
    pub fn note(&self, has_leader: bool) {
        let mut since = self.since.lock();
        *since = if has_leader { None } else { since.or_else(|| Some(Instant::now())) };
    }

    /// Returns the time of the loss. A loss that is not noted yet has just happened.
    pub fn since(&self) -> Instant {
        self.since.lock().unwrap_or_else(Instant::now)
    }
}

impl MemberContext {
    /// Refuses a client if this member has no leader because the others cannot dial it. No election ends
    /// that, so the client should not wait, but try another member.
    ///
    /// Differs from etcd: its followers dial the leader for their entries.
    ///
    /// Errors: [`WireError::NoLeader`].
    pub fn check_reachable(&self) -> Result<(), WireError> {
        if self.raft.leader().is_some() {
            return Ok(());
        }
        let election = NO_LEADER_MAX * self.config.election_timeout;
        if self.leaderless.since().elapsed() < election || !self.node.is_unreachable(election) {
            return Ok(());
        }
        if LINES.allows("unreachable") {
            tracing::warn!(
                "other members cannot connect to this one, so it refuses clients: check its peer URLs, its \
                 certificate and the firewall"
            );
        }
        Err(WireError::NoLeader)
    }
}
