//! Stops a member whose history differs from the leader's.
//!
//! Raft rules this out, but only while disks keep what they have synced. Members that were emptied or
//! reverted can elect a leader that lacks committed entries, even in a term that already had a leader.
//! openraft would take that leader's entries for the ones that this member has, and the two stores would
//! differ permanently. This member may hold the only copy of some writes, so it stops and keeps its data.
//!
//! A restore or `--force-new-cluster` forks the history on purpose, and may leave a *leftover* behind: a
//! member of the old cluster that this member has never known. A recovered member therefore keeps running if
//! an unknown leader contradicts it, and refuses all further requests of that sender. Otherwise the
//! leftover's heartbeats would keep it from following its own leader, and a snapshot would replace its data.
//! This is needed for data that 0.11.0 has recovered, which has no [incarnation](crate::incarnation).
//!
//! Being unknown is not enough to be refused, because a member may have missed the addition of its leader.

use std::collections::BTreeSet;

use kvd_api::error::peer_unavailable;
use kvd_base::ids::MemberId;
use parking_lot::Mutex;
use tonic::Status;

use crate::adapter::type_config::{LeaderId, LogId, SnapshotMeta};
use crate::context::NodeContext;
use crate::status::Damage;

/// Maximum number of leftovers that are remembered. A forgotten one is refused again at its next conflict.
const LEFTOVERS_MAX: usize = 64;

/// The unknown senders that have contradicted this member since it started.
#[derive(Debug, Default)]
pub(crate) struct Leftovers(Mutex<BTreeSet<MemberId>>);

/// Fails if `sender` was found to be a leftover, and has not become a member since.
pub(crate) fn check_sender(context: &NodeContext, sender: MemberId) -> Result<(), Status> {
    let has_contradicted = context.leftovers.0.lock().contains(&sender);
    if has_contradicted && may_be_leftover(context, sender) {
        return Err(leftover_error(sender));
    }
    Ok(())
}

/// Fails if `leader` is a leftover, or if this member knows that another member was elected in its term.
pub(crate) fn check_leader(context: &NodeContext, leader: LeaderId) -> Result<(), Status> {
    let LeaderId { term, voted_for: sender } = leader;
    // The sender's stream may have been opened before it was found to be a leftover.
    check_sender(context, sender)?;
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

/// Fails if one of `ids`, sent by `leader`, conflicts with an entry that is committed here.
pub(crate) fn check_entries(
    context: &NodeContext,
    leader: LeaderId,
    ids: impl Iterator<Item = LogId>,
) -> Result<(), Status> {
    let Some(conflict) = context.log.contradiction(leader.term, ids) else {
        return Ok(());
    };
    if may_be_leftover(context, leader.voted_for) {
        return Err(refuse_leftover(context, leader.voted_for, &conflict));
    }
    Err(stop(context, conflict))
}

/// Fails if a snapshot shows that `leader` is a leftover. A leader that has purged its log sends no entry
/// that could conflict, but its snapshot names two: its last entry, and that of its membership. It also lists
/// the leader's members.
pub(crate) fn check_snapshot(
    context: &NodeContext,
    leader: LeaderId,
    meta: &SnapshotMeta,
) -> Result<(), Status> {
    if !may_be_leftover(context, leader.voted_for) {
        return Ok(());
    }
    let ids = [*meta.last_membership.log_id(), meta.last_log_id].into_iter().flatten();
    match context.log.contradiction(leader.term, ids).or_else(|| undone_removal(context, meta)) {
        Some(conflict) => Err(refuse_leftover(context, leader.voted_for, &conflict)),
        None => Ok(()),
    }
}

/// Describes the conflict if a snapshot lists a member whose removal this member has applied at an earlier
/// index. Member IDs are never reused, so that snapshot belongs to a history without the removal, such as the
/// one that `--force-new-cluster` has left.
fn undone_removal(context: &NodeContext, meta: &SnapshotMeta) -> Option<String> {
    let mut ids = meta.last_membership.membership().nodes().map(|(id, _)| *id);
    let removed_id = ids.find(|id| (context.options.is_removed)(*id))?;
    // A delayed snapshot may predate the removal. Read the commit index last, so that it covers the removal.
    let last = meta.last_log_id.filter(|last| !context.log.is_committed(last.index))?;
    Some(format!(
        "the leader's snapshot at entry {} lists member {removed_id:x}, but this member has applied the \
         removal of that member",
        last.index
    ))
}

/// Returns true if this member was recovered, and does not know `sender`.
pub(crate) fn may_be_leftover(context: &NodeContext, sender: MemberId) -> bool {
    context.options.was_recovered && context.peer(sender).is_none()
}

/// Remembers that `sender` is a leftover, and returns the error for it.
fn refuse_leftover(context: &NodeContext, sender: MemberId, conflict: &str) -> Status {
    let mut leftovers = context.leftovers.0.lock();
    if leftovers.len() == LEFTOVERS_MAX {
        leftovers.pop_first();
    }
    leftovers.insert(sender);
    drop(leftovers);
    tracing::error!(
        peer = format!("{sender:x}"),
        conflict,
        "refusing an unknown leader whose history differs from this member's. If it is left from the \
         cluster before a restore or --force-new-cluster, stop it permanently. If it leads the current \
         cluster, that cluster has lost writes: stop this member, save its data with `kvutl snapshot \
         save`, and replace it"
    );
    leftover_error(sender)
}

fn leftover_error(sender: MemberId) -> Status {
    peer_unavailable(format!(
        "the receiver was recovered with a restore or --force-new-cluster, and its history differs from \
         that of member {sender:x}, which it does not know"
    ))
}

/// Stops this member, and returns the error for the leader.
fn stop(context: &NodeContext, fault: String) -> Status {
    context.status.send_modify(|status| {
        status.damage.get_or_insert(Damage::Store);
        status.fail(fault.clone());
    });
    peer_unavailable(fault)
}
