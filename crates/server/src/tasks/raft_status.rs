//! The task that reacts to changes in Raft's status.

use std::sync::Arc;
use std::time::Duration;

use kvd_api::error::WireError;
use kvd_api::pb::kvdcommandpb::SetClusterVersion;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_base::ids::{MemberId, Term};
use kvd_member::replica::context::MemberContext;
use kvd_raft::Role;
use kvd_state::apply::{self, STORAGE_VERSION};
use tokio::task::JoinSet;

use super::stop;
use crate::error::Error;
use crate::supervisor::Supervisor;

/// Pause before retrying to set the cluster version, or rechecking a snapshot transfer.
const RETRY: Duration = Duration::from_millis(200);

/// Follows Raft's status: stops the member on a fault or removal, logs leader changes, and sets the cluster
/// version once.
pub(super) async fn watch_status(member: Arc<MemberContext>, supervisor: Arc<Supervisor>) {
    let mut status = member.node.status();
    let mut leader = None;
    let mut setting = JoinSet::new();
    loop {
        let now = status.borrow_and_update().clone();
        member.metrics.set_raft_status(&now, member.member_id);
        if let Some(ending) = stop::ending_for(&member, &now).await {
            return supervisor.end(ending);
        }
        // A member that is installing a snapshot gets no heartbeats, so do not report its leader as lost.
        let is_deaf = now.leader.is_none() && member.node.received_percent().is_some();
        if now.leader != leader && !is_deaf {
            member.metrics.v2.set_leader(now.leader);
            tracing::info!("{}", election(member.member_id, leader, now.leader, now.term));
            leader = now.leader;
            member.leaderless.note(leader.is_some());
        }
        let must_set = now.role == Role::Leader && apply::cluster_version(&member.store).is_none();
        while setting.try_join_next().is_some() {}
        if must_set && setting.is_empty() {
            // Use a separate task, because the proposal may take seconds and this loop must notice faults.
            setting.spawn(set_cluster_version(Arc::clone(&member)));
        }
        let changed = if is_deaf {
            // Use a timeout, because receiving the snapshot may finish without any change to the Raft status.
            tokio::time::timeout(RETRY, status.changed()).await.unwrap_or(Ok(()))
        } else {
            status.changed().await
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Describes a leader change in etcd's exact words (raft `node.go`), because scripts match them.
fn election(
    own_id: MemberId,
    before: Option<MemberId>,
    now: Option<MemberId>,
    term: Term,
) -> String {
    match (before, now) {
        (None, Some(now)) => format!("raft.node: {own_id:x} elected leader {now:x} at term {term}"),
        (Some(before), Some(now)) => {
            format!(
                "raft.node: {own_id:x} changed leader from {before:x} to {now:x} at term {term}"
            )
        }
        (before, None) => {
            let before = before.unwrap_or(MemberId::NONE);
            format!("raft.node: {own_id:x} lost leader {before:x} at term {term}")
        }
    }
}

/// Sets the cluster version. Gives up if this member no longer leads.
async fn set_cluster_version(member: Arc<MemberContext>) {
    while member.raft.is_leader() && apply::cluster_version(&member.store).is_none() {
        let version = STORAGE_VERSION.to_owned();
        let request = Request::SetClusterVersion(SetClusterVersion { version, backup: None });
        match member.propose(request).await {
            // A stopping member refuses all further proposals.
            Ok(_) | Err(Error::Wire(WireError::ServerStopped)) => return,
            Err(error) => {
                tracing::debug!(%error, "the cluster version could not be set; trying again");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}
