//! Tracks how long this member has been without a leader.
//!
//! Calls that require a leader wait for one for as long as an election may take. That time counts from the
//! loss of the leader, so a member that has long been without a quorum refuses such calls at once.
//!
//! Open streams that require a leader share one timer ([`run`]), so an idle stream never wakes the member.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_api::error::WireError;
use kvd_base::log_limit::LogLimit;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::context::MemberContext;

/// How long an election is assumed to take at most, in election timeouts.
pub const NO_LEADER_MAX: u32 = 3;

static LINES: LogLimit = LogLimit::new(1, Duration::from_secs(10));

/// Remembers when this member lost its leader.
pub struct Leaderless {
    /// `None` while there is a leader.
    since: Mutex<Option<Instant>>,
    too_long: watch::Sender<()>,
}

impl Leaderless {
    pub(crate) fn new() -> Leaderless {
        Leaderless { since: Mutex::new(Some(Instant::now())), too_long: watch::Sender::new(()) }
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

    /// Returns a receiver that wakes once per election timeout while there has been no leader for too long.
    pub fn subscribe(&self) -> watch::Receiver<()> {
        self.too_long.subscribe()
    }
}

/// Checks for a leader once per election timeout, and wakes the subscribers after [`NO_LEADER_MAX`] misses in
/// a row. It counts checks instead of time, so that a pause of this process closes no stream. Never returns.
pub fn run(member: Arc<MemberContext>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut misses = 0_u32;
        loop {
            sleep(member.config.election_timeout).await;
            misses = if member.raft.leader().is_some() { 0 } else { misses.saturating_add(1) };
            if misses >= NO_LEADER_MAX {
                member.leaderless.too_long.send_replace(());
            }
        }
    })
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
