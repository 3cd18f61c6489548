//! Stops the heartbeats of a leader without a quorum, so that its followers can elect another.
//!
//! ```text
//!   old leader ──── A ──── B        The old leader reaches A alone. A, B and C are a majority,
//!                   └───── C        but A hears the old leader and elects no other.
//! ```
//! etcd's leader steps down if it hears nothing from a quorum. openraft's leader stays in office
//! and keeps sending heartbeats, so A would follow it until the network heals. Here such a leader
//! stops its heartbeats. A's lease runs out, and the majority elects a leader. If a quorum answers
//! before that, even if only to a probe, the heartbeats continue and nothing has changed.
//!
//! openraft's own option for this, `quorum_loss_probe_interval`, uses the time when the
//! acknowledged heartbeats were *sent*. It would take members that are far apart for lost ones, and
//! stops the heartbeats for at least 1.6 election timeouts each time. So this module counts
//! answers, as etcd does.

use std::time::Instant;

use kvd_base::ids::MemberId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::context::NodeContext;

/// Number of checks in a row that must find no quorum. One is not enough: at the first check after
/// this process was paused, all answers are old.
const FAILED_CHECKS_MIN: u32 = 2;

/// Checks one member's quorum.
#[derive(Debug, Default)]
pub(crate) struct Quorum {
    /// Number of checks in a row that found no quorum.
    missing: u32,
}

impl Quorum {
    /// Checks if a quorum answers this member, and stops or starts its heartbeats.
    pub(crate) fn check(&mut self, context: &NodeContext) {
        self.missing = if leads_alone(context) { self.missing.saturating_add(1) } else { 0 };
        let is_silent = self.missing >= FAILED_CHECKS_MIN;
        if context.pause_heartbeats(is_silent) == is_silent {
            return;
        }
        if is_silent {
            tracing::warn!(
                "this leader has lost contact with a quorum: stopping heartbeats so that another \
                 member can be elected"
            );
        } else {
            tracing::info!("a quorum is reachable again, or another member is the leader");
        }
    }
}

/// Returns true if this member leads, and no quorum has answered anything lately.
fn leads_alone(context: &NodeContext) -> bool {
    let receiver = context.raft().server_metrics();
    let metrics = receiver.borrow_watched();
    let limit = context.limits.silence(context.peers.round_trip());
    let Some(then) = Instant::now().checked_sub(limit) else {
        return false;
    };
    let answers = |id: &MemberId| {
        *id == context.options.member_id || context.peers.has_answered_since(*id, then)
    };
    let membership = metrics.membership_config.membership();
    let mut voters = membership.get_joint_config().iter();
    metrics.state == ServerState::Leader
        && voters.any(|voters| voters.iter().filter(|id| answers(id)).count() * 2 <= voters.len())
}
