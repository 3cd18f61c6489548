//! Tracks how long this member has been without a leader.
//!
//! Calls that require a leader wait for one for as long as an election may take. That time counts from the
//! loss of the leader, so a member that has long been without a quorum refuses such calls at once.

use std::time::Duration;

use kvd_api::error::WireError;
use kvd_base::log_limit::LogLimit;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::context::MemberContext;

/// How long an election is assumed to take at most, in election timeouts.
pub const NO_LEADER_MAX: u32 = 3;

static LINES: LogLimit = LogLimit::new(1, Duration::from_secs(10));

/// Remembers when this member lost its leader.
pub struct Leaderless {
    /// `None` while there is a leader.
    since: Mutex<Option<Instant>>,
}

impl Leaderless {
    pub(crate) fn new() -> Leaderless {
        Leaderless { since: Mutex::new(Some(Instant::now())) }
    }

    /// Records whether a leader is known. Repeated calls without a leader keep the time of the first.
    pub fn note(&self, has_leader: bool) {
        let mut since = self.since.lock();
        *since = if has_leader { None } else { since.or_else(|| Some(Instant::now())) };
    }

    /// Returns when the leader was lost, or the current time if the loss has not been recorded yet.
    pub fn since(&self) -> Instant {
        self.since.lock().unwrap_or_else(Instant::now)
    }
}

impl MemberContext {
    /// Fails with [`WireError::NoLeader`] if this member has no leader because its peers cannot connect to
    /// it. No election fixes that, so the client should try another member instead of waiting.
    ///
    /// Differs from etcd, where followers dial the leader and so need no incoming connections.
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
