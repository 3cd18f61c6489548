//! Stops the heartbeats of a leader without a quorum, so that its followers can elect another.
//!
//! ```text
//!   old leader ──── A ──── B        The old leader reaches A alone. A, B and C are a majority,
//!                   └───── C        but A hears the old leader and elects no other.
//! ```
//! etcd's leader steps down if it hears nothing from a quorum. openraft's leader stays in office and keeps
//! sending heartbeats, so A would follow it until the network heals. kvd therefore pauses the heartbeats of
//! such a leader. Its lease at A expires, and the majority elects a new leader. If a quorum responds before
//! then, even if only to a probe, the heartbeats resume and nothing has changed.
//!
//! openraft's own option for this, `quorum_loss_probe_interval`, uses the time at which the acknowledged
//! heartbeats were *sent*. It would mistake distant members for lost ones, and it pauses the heartbeats for
//! at least 1.6 election timeouts each time. So this module uses the arrival of responses, as etcd does.

use std::time::Instant;

use kvd_base::ids::MemberId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;

use crate::context::NodeContext;

/// Number of consecutive checks that must find no quorum before a leader pauses its heartbeats. One is not
/// enough: right after this process was suspended, every peer's last response looks old.
const FAILED_CHECKS_MIN: u32 = 2;

/// Detects that this member, as leader, has lost contact with its quorum.
#[derive(Debug, Default)]
pub(crate) struct Quorum {
    /// Number of checks in a row that found no quorum.
    missing: u32,
}

impl Quorum {
    /// Pauses heartbeats if this leader has lost contact with a quorum, and resumes them otherwise.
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
            tracing::info!(
                "heartbeats are no longer paused: a quorum is reachable again, or another \
                 member is the leader"
            );
        }
    }
}

/// Returns true if this member is the leader, but no quorum has recently responded to any request.
fn leads_alone(context: &NodeContext) -> bool {
    let receiver = context.raft().server_metrics();
    let metrics = receiver.borrow_watched();
    let limit = context.limits.silence(context.peers.round_trip());
    let Some(then) = Instant::now().checked_sub(limit) else {
        return false;
    };
    let has_responded = |id: &MemberId| {
        *id == context.options.member_id || context.peers.has_responded_since(*id, then)
    };
    let membership = metrics.membership_config.membership();
    let mut voters = membership.get_joint_config().iter();
    metrics.state == ServerState::Leader
        && voters
            .any(|voters| voters.iter().filter(|id| has_responded(id)).count() * 2 <= voters.len())
}
