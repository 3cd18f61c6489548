//! Implements `--force-new-cluster`: creates a single-member cluster from the data of a cluster that has
//! permanently lost its quorum.
//!
//! The member keeps its whole log, including entries that it does not know to be committed, because some of
//! them may have been acknowledged. One more entry makes it the only member. That entry is written before
//! consensus starts, and needs no other member's agreement to commit.

use futures_util::StreamExt;
use openraft::storage::{RaftLogReader, RaftLogStorage};

use crate::adapter::type_config::{EntryPayload, Membership, StoredMembership, log_id};
use crate::error::{Error, Result};
use crate::log_store::LogStore;
use crate::membership::{self, Member};
use crate::proposal::apply::Applier;

/// For `--force-new-cluster`: makes `member` the cluster's only member, unless it already is. `stored` is the
/// membership configuration that the state machine has applied.
///
/// Fails if the log is empty, or cannot be read or written.
pub(crate) async fn make_sole_member(
    log: &mut LogStore,
    stored: &StoredMembership,
    member: &Member,
) -> Result<()> {
    let Some(last) = log.get_log_state().await.map_err(failed)?.last_log_id else {
        return Err(Error::Membership("--force-new-cluster: this member has no data".into()));
    };
    let membership = last_membership(log, stored).await.map_err(failed)?;
    if membership::split(&membership).0 == [member.id] && membership.nodes().count() == 1 {
        // Replace even an equal initial membership, so that former peers do not take it for an emptied disk;
        // see `transport::loss`.
        if stored.log_id().is_none_or(|id| id.index == 0) {
            log.append_and_sync(last, EntryPayload::Membership(membership))
                .await
                .map_err(failed)?;
        }
        return Ok(());
    }
    let mut node = membership.get_node(&member.id).cloned().unwrap_or_else(|| member.node());
    node.learner = false;
    let others: Vec<String> = membership
        .nodes()
        .filter(|(id, _)| **id != member.id)
        .map(|(id, node)| format!("{id:x}={node}"))
        .collect();
    let nodes = std::collections::BTreeMap::from([(member.id, node)]);
    let voters = std::collections::BTreeSet::from([member.id]);
    let alone = Membership::new(vec![voters], nodes)
        .map_err(|error| Error::Membership(error.to_string()))?;
    log.append_and_sync(last, EntryPayload::Membership(alone)).await.map_err(failed)?;
    tracing::warn!(
        member = format!("{:x}", member.id),
        removed = ?others,
        "--force-new-cluster: this member is now the only one; never start the removed members again \
         with their old data. That data may contain writes that this member lacks, so save a \
         snapshot of each with `kvutl snapshot save` before you replace it"
    );
    Ok(())
}

/// Finishes `--force-new-cluster` after [`make_sole_member`]: commits and applies the whole log, and then
/// calls [`StateMachine::fork`](crate::StateMachine::fork) to make the state distinct from the old cluster's.
///
/// Fails on an I/O error in the log, or a fault of the state machine.
pub(crate) async fn fork(log: &mut LogStore, applier: &mut Applier) -> Result<()> {
    let Some(last) = log.get_log_state().await.map_err(failed)?.last_log_id else {
        return Ok(());
    };
    log.save_committed(Some(last)).await.map_err(failed)?;
    applier.replay(log).await?;
    applier.fork(log_id(last.leader_id.term, last.index + 1)).map_err(failed)?;
    // Move the Raft log up to the store's last applied entry. A crash before this call is safe, because the
    // next start would find the store ahead of the log and do the same.
    log.reconcile(applier.applied())
}

fn failed(error: std::io::Error) -> Error {
    Error::io("--force-new-cluster: cannot update the log", error)
}

/// Returns the last membership in the log, or the state machine's if the log has none.
async fn last_membership(
    log: &mut LogStore,
    stored: &StoredMembership,
) -> std::io::Result<Membership> {
    let mut last = stored.membership().clone();
    let mut entries = log.entries_stream(0..u64::MAX).await;
    while let Some(entry) = entries.next().await {
        if let EntryPayload::Membership(membership) = entry?.payload {
            last = membership;
        }
    }
    Ok(last)
}
