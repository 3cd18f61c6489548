//! Stops a member whose history differs from the leader's.
//!
//! Raft rules this out, but only while disks keep what they have synced. Members that were emptied or
//! reverted can elect a leader that lacks committed entries, even in a term that already had a leader.
//! openraft would take that leader's entries for the ones that this member has, and the two stores would
//! differ permanently. This member may hold the only copy of some writes, so it stops and keeps its data.

use kvd_api::error::peer_unavailable;
use tonic::Status;

use crate::adapter::type_config::{LeaderId, LogId};
use crate::context::NodeContext;
use crate::status::Damage;

/// Fails if this member knows that another member was elected in the term of `leader`.
pub(crate) fn check_leader(context: &NodeContext, leader: LeaderId) -> Result<(), Status> {
    let LeaderId { term, voted_for: sender } = leader;
    let winning_vote = context.log.wal().vote().filter(|vote| vote.committed && vote.term == term);
    let Some(first_leader) = winning_vote.map(|vote| vote.node).filter(|id| *id != sender.0) else {
        return Ok(());
    };
    let fault = format!("members {first_leader:x} and {sender:x} were both elected in term {term}");
    // An unknown sender may have been left behind by a restore or `--force-new-cluster`.
    if context.peer(sender).is_none() {
        return Err(peer_unavailable(fault));
    }
    Err(stop(context, fault))
}

/// Fails if one of `ids`, sent by the leader of `term`, conflicts with an entry that is committed here.
pub(crate) fn check_entries(
    context: &NodeContext,
    term: u64,
    ids: impl Iterator<Item = LogId>,
) -> Result<(), Status> {
    context.log.contradiction(term, ids).map_or(Ok(()), |fault| Err(stop(context, fault)))
}

/// Stops this member, and returns the error for the leader.
fn stop(context: &NodeContext, fault: String) -> Status {
    context.status.send_modify(|status| {
        status.damage.get_or_insert(Damage::Store);
        status.fail(fault.clone());
    });
    peer_unavailable(fault)
}
