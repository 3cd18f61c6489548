//! Stops a member that lacks data which a peer has seen it store, because its disk was emptied or reverted.
//!
//! ```text
//!   leader                                   follower
//!     │ ── entries 10..12, term 5 ──────────▶  │
//!     │ ◀───────────────────────── success ──  │   evidence: term 5, entry 12
//!     │                                        ╳   its disk is replaced by a copy from yesterday
//!     │ ── evidence: term 5, entry 12 ──────▶  │   the log ends at entry 7: the member stops
//! ```
//! A member's votes and acknowledged entries count towards quorums. A member that has lost one of them could
//! help to elect a leader that lacks committed entries, or vote twice in a term. So it must stop permanently
//! and be replaced by a new member.
//!
//! Every probe, vote request, append stream and snapshot carries the sender's [evidence](super::evidence),
//! and the receiver checks it first. So no request can overtake the check. Replies to probes carry evidence
//! too, for a member that its peers cannot reach.
//!
//! A member that is [in doubt](crate::election::doubt) knows of its loss, and is caught up instead.
//!
//! A loss goes unnoticed if no peer with evidence is running, and in these rare cases:
//!
//! - A peer that joined after a reverted copy was made notices the loss only as the leader, and only if the
//!   member was never restored or started with `--force-new-cluster`.
//! - After a restore, peers may be unable to stop a member that lists only itself: if they miss its first
//!   second (`setup/recovery.rs`), or if the member is reverted to a time when it was the only one.
//! - A new member that has neither voted nor stored an entry may retry its join with an empty disk.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvd_api::pb::kvdpeerpb as pb;
use kvd_base::ids::{LogIndex, MemberId};
use kvd_base::tasks;
use tokio::time::timeout;

use super::{codec, prober};
use crate::context::NodeContext;
use crate::limits::Purpose;

/// Timeout for telling a peer that this member has lost data and must stop.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// Checks this member's log against the `evidence` of the member `witness`, and [stops](stop) the member if
/// data is missing.
pub(crate) fn check(context: &Arc<NodeContext>, witness: MemberId, evidence: pb::Evidence) {
    if let Some(lost) = find(context, witness, evidence) {
        stop(context, lost);
    }
}

/// Makes this member refuse at once to vote, follow or campaign. It then tells its peers what it has `lost`,
/// and becomes [outdated](crate::Status::outdated).
pub(crate) fn stop(context: &Arc<NodeContext>, lost: String) {
    if !context.has_lost_data.swap(true, Ordering::Relaxed) {
        context.allow_elections();
        tasks::spawn(report_and_stop(Arc::clone(context), lost));
    }
}

/// Describes what this member has lost, if anything.
fn find(context: &NodeContext, witness: MemberId, evidence: pb::Evidence) -> Option<String> {
    // Read the doubt first: it ends only after the missing entries have arrived.
    let is_in_doubt = context.log.doubt().is_some();
    let memberships = context.log.memberships.get().memberships;
    let is_sole_voter = memberships.voters().into_keys().eq([context.options.member_id]);
    // An unknown witness has either joined in the forgotten entries, or was left behind by a restore or
    // `--force-new-cluster`, which drop data on purpose. Releases before 0.6.0 did not record those, so a
    // sole voter assumes one.
    let is_leader =
        context.log.wal().vote().is_some_and(|vote| vote.committed && vote.node == witness.0);
    let is_credible = context.peer(witness).is_some()
        || memberships.is_initial()
        || is_leader && !is_sole_voter && !context.options.was_recovered;
    if !is_credible {
        return None;
    }
    // The only founder of a cluster elects itself at once, so its log is never empty for long. But the log
    // would contain the addition of the witness.
    if evidence.has_started && !is_in_doubt && is_sole_voter && memberships.is_initial() {
        return Some(format!(
            "member {witness:x} knows this member as started, but its data directory was empty and now \
             holds a cluster of its own. Keep that directory if clients have written to it. If you have \
             founded this cluster on purpose, all you need to do is stop the old members permanently, and \
             start this one once with --force-new-cluster"
        ));
    }
    if evidence.has_started && has_empty_log(context) {
        return Some(format!(
            "member {witness:x} knows this member as started, but its data directory was empty"
        ));
    }
    context.log.lost(evidence.term, evidence.last.map(codec::log_id_in))
}

/// Returns true if this member has no entry besides the initial membership, and knows of no loss.
pub(crate) fn has_empty_log(context: &NodeContext) -> bool {
    context.log.doubt().is_none()
        && context.log.last().is_none_or(|last| last.index == 0)
        // A snapshot reaches the state machine before the log moves up to it.
        && context.status.borrow().applied_index == LogIndex(0)
}

async fn report_and_stop(context: Arc<NodeContext>, lost: String) {
    let notice = pb::ProbeRequest { process: context.process, lost: lost.clone() };
    let reports =
        prober::peers(&context).into_iter().map(|peer| {
            let request = peer.request(notice.clone());
            // If a call fails, the loss only goes unmentioned in that peer's log.
            async move {
                drop(timeout(REPORT_TIMEOUT, peer.client(Purpose::Control).probe(request)).await)
            }
        });
    tasks::join_all(reports).await;
    context.status.send_modify(|status| status.outdated = Some(lost));
}
