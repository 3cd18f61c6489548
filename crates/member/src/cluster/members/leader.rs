//! Validates and commits membership changes on the leader, one at a time.

use std::sync::Arc;

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::Member;
use kvd_base::ids::{LogIndex, MemberId};
use kvd_raft::Node;
use kvd_raft::{Basis, Change};
use kvd_state::apply;
use kvd_state::error::{Error, Result};
use tokio::time::{sleep, timeout};

use super::rules::{self, PROPAGATION_TIMEOUT, View};
use super::status;
use crate::limits;
use crate::replica::context::MemberContext;

/// A membership change that has been committed and applied.
#[derive(Clone, Debug)]
pub struct CommittedChange {
    pub index: LogIndex,
    /// The member list after the change.
    pub members: Vec<Member>,
}

/// Commits `change`. Fails with [`WireError::NotLeader`], having changed nothing, if this member does not
/// lead.
pub async fn as_leader(member: &Arc<MemberContext>, change: &Change) -> Result<CommittedChange> {
    let done = match timeout(member.config.request_timeout(), commit(member, change)).await {
        Ok(done) => done,
        Err(_) => Err(WireError::Timeout.into()),
    };
    if let Change::Promote(_) = change {
        match &done {
            Ok(_) => member.metrics.count_learner_promotion(),
            Err(Error::Wire(WireError::NotLeader)) => {}
            Err(Error::Wire(error)) => {
                let reason = rules::promote_failure(*error);
                member.metrics.count_failed_promotion(reason);
            }
            Err(error) => member.metrics.count_failed_promotion(&error.to_string()),
        }
    }
    done
}

async fn commit(member: &Arc<MemberContext>, change: &Change) -> Result<CommittedChange> {
    let done = commit_picked(member, &|| Some(change.clone())).await?;
    // `None` cannot occur, because the closure above always returns a change.
    done.ok_or_else(|| WireError::NotLeader.into())
}

/// Commits the change that `pick` returns, or returns `None` if `pick` does. The change commits only if the
/// membership is still the one that `pick` saw; otherwise `pick` is called again.
///
/// Fails like [`super::change()`], or with [`WireError::NotLeader`], having changed nothing, if this member
/// does not lead.
pub async fn as_leader_if(
    member: &Arc<MemberContext>,
    pick: &(dyn Fn() -> Option<Change> + Send + Sync),
) -> Result<Option<CommittedChange>> {
    match timeout(member.config.request_timeout(), commit_picked(member, pick)).await {
        Ok(done) => done,
        Err(_) => Err(WireError::Timeout.into()),
    }
}

async fn commit_picked(
    member: &Arc<MemberContext>,
    pick: &(dyn Fn() -> Option<Change> + Send + Sync),
) -> Result<Option<CommittedChange>> {
    let _guard = member.changes.lock().await;
    loop {
        let basis = current_basis(member).await?;
        let members = apply::members(&member.store)?;
        let Some(change) = pick() else {
            return Ok(None);
        };
        if let Change::Promote(id) = change {
            check_ready(member, id)?;
        }
        check_quorum(member, &members, &change)?;
        validate(member, &members, &change)?;
        if change == Change::Remove(member.member_id) {
            return leave(&member.node).await.map(Some);
        }
        match member.node.change(&basis, change.clone()).await {
            Ok(index) => {
                member.raft.wait_applied(index).await?;
                log(member, &change);
                if let Change::Promote(id) = change {
                    wait_for_vote(member, id).await;
                }
                let members = apply::members(&member.store)?;
                return Ok(Some(CommittedChange { index, members }));
            }
            Err(kvd_raft::Error::Superseded) => sleep(limits::CHANGE_PAUSE).await,
            Err(error) => return Err(error.into()),
        }
    }
}

/// Returns Raft's current membership configuration, on which a proposed change is made conditional. First
/// waits until the member list in the store has caught up with that configuration.
async fn current_basis(member: &MemberContext) -> Result<Basis> {
    member.read_barrier().await?;
    let basis = member.node.basis()?;
    member.raft.wait_applied(basis.index()).await?;
    Ok(basis)
}

pub(super) fn check_quorum(
    member: &MemberContext,
    members: &[Member],
    change: &Change,
) -> Result<()> {
    if !member.config.strict_reconfig_check {
        return Ok(());
    }
    let view = View {
        members: &rules::counted(members, &member.status().learners, change),
        local_id: member.member_id,
        // Treat a member whose disk hangs as disconnected, because it cannot acknowledge log entries.
        connected_since: &|id| {
            if member.node.is_working(id) { member.node.connected_since(id) } else { None }
        },
    };
    if let Err(error) = view.check_quorum(change) {
        tracing::warn!(?change, %error, "refused a membership change that would endanger the quorum");
        return Err(error.into());
    }
    Ok(())
}

fn validate(member: &MemberContext, members: &[Member], change: &Change) -> Result<()> {
    let view = View {
        members,
        local_id: member.member_id,
        connected_since: &|id| member.node.connected_since(id),
    };
    let is_removed = |id| apply::is_removed(&member.store, id);
    Ok(view.validate(change, is_removed, member.config.learners_max)?)
}

fn check_ready(member: &MemberContext, id: MemberId) -> Result<()> {
    let status = member.status();
    if !status.voters.contains(&id) && !status.learners.contains(&id) {
        return Err(WireError::MemberNotFound.into());
    }
    if id == member.member_id {
        return Ok(());
    }
    let Some(matched) = member.node.matched_index(id) else {
        return Err(WireError::NotLeader.into());
    };
    let disk_hangs = member.node.disk_hangs(id);
    if rules::is_ready(matched, status.last_index) && !disk_hangs {
        return Ok(());
    }
    tracing::warn!(
        member = format!("{id:x}"),
        matched = matched.0,
        last = status.last_index.0,
        disk_hangs,
        "rejecting promote learner: learner is not ready"
    );
    Err(WireError::LearnerNotReady.into())
}

/// Hands leadership over, because a leader cannot remove itself. The new leader then makes the
/// change.
async fn leave(node: &Node) -> Result<CommittedChange> {
    match node.transfer_leadership(None).await {
        Ok(leader) => {
            let new_leader = format!("{leader:x}");
            tracing::info!(new_leader, "leadership handed over: this member is being removed");
            Err(WireError::NotLeader.into())
        }
        // Nothing was changed, so the caller tries again.
        Err(kvd_raft::Error::NotLeader { .. } | kvd_raft::Error::Timeout) => {
            Err(WireError::NotLeader.into())
        }
        Err(kvd_raft::Error::Membership(_)) => Err(WireError::NotEnoughStartedMembers.into()),
        Err(error) => Err(error.into()),
    }
}

/// Waits until a promoted member knows that it is a voter, because the client may send it a request next. The
/// member has caught up, so the wait is short.
async fn wait_for_vote(member: &MemberContext, id: MemberId) {
    let is_voter = status::ask_until(member, id, |it| {
        it.and_then(|it| it.status).is_some_and(|it| !it.is_learner)
    });
    if timeout(PROPAGATION_TIMEOUT, is_voter).await.is_err() {
        tracing::warn!(
            member = format!("{id:x}"),
            "a promoted member has not caught up; it will become a voter once it does"
        );
    }
}

fn log(member: &MemberContext, change: &Change) {
    let cluster_id = format!("{:x}", member.cluster_id);
    match change {
        Change::Add(member) => tracing::info!(
            cluster_id,
            added_peer_id = format!("{:x}", member.id),
            added_peer_peer_urls = ?member.peer_urls,
            added_peer_is_learner = !member.voter,
            "added member"
        ),
        Change::Promote(id) => {
            tracing::info!(cluster_id, member = format!("{id:x}"), "promote member");
        }
        Change::Remove(id) => {
            tracing::info!(cluster_id, removed_remote_peer_id = format!("{id:x}"), "removed member")
        }
        Change::Update { id, peer_urls } => tracing::info!(
            cluster_id,
            updated_remote_peer_id = format!("{id:x}"),
            updated_remote_peer_urls = ?peer_urls,
            "updated member"
        ),
    }
}
