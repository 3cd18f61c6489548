//! Changes the membership. Only the leader does this.
//!
//! Each change is one entry of the log, so it is either there or not, and a crash leaves nothing
//! unfinished. Voters are added and removed one at a time, so consensus needs no second step
//! (thesis, 4.1). openraft refuses a change while the previous one is not committed, and until the
//! leader has committed an entry of its own term.
//!
//! The caller reads the members before it asks for a change. A [`Basis`] names the membership that
//! it saw. If the membership has changed since, the change is refused and nothing is written.

use std::collections::{BTreeMap, BTreeSet};

use kvd_base::ids::{LogIndex, MemberId};
use openraft::ChangeMembers;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::raft::Precondition;
use tokio::time::timeout;

use crate::adapter::type_config::{
    CommittedLeaderId, EntryPayload, LogId, Membership, PeerNode, StoredMembership, TypeConfig,
};
use crate::context::NodeContext;
use crate::error::{Error, Result};
use crate::membership::{Member, next_vote_raises_quorum, pending};

/// A change of the membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a member. If its vote would raise the quorum, it gets that vote when it has caught up.
    Add(Member),
    /// Gives a learner a vote. If that would raise the quorum, it gets it when it has caught up.
    Promote(MemberId),
    /// Removes a member.
    Remove(MemberId),
    /// Changes a member's peer URLs.
    Update {
        /// The member's ID.
        id: MemberId,
        /// Its new peer URLs.
        peer_urls: Vec<String>,
    },
}

/// The membership that a change starts from, as the leader of one term saw it.
#[derive(Debug, Clone)]
pub struct Basis {
    term: u64,
    log_id: Option<LogId>,
}

impl Basis {
    /// Index of the entry that made this membership. Once it is applied, the application has seen
    /// it.
    pub fn index(&self) -> LogIndex {
        LogIndex(self.log_id.map_or(0, |id| id.index))
    }

    fn preconditions(&self) -> [Precondition<TypeConfig>; 2] {
        [
            Precondition::CommittedLeaderId {
                committed_leader_id: CommittedLeaderId::from(self.term),
            },
            Precondition::LastMembershipLogId { last_membership_log_id: self.log_id },
        ]
    }
}

/// Returns the current basis for changes, if this member leads.
pub(crate) fn basis(context: &NodeContext) -> Result<Basis> {
    let leader = context.status.borrow().leader;
    if leader != Some(context.options.member_id) {
        return Err(Error::NotLeader { leader });
    }
    Ok(current(context).0)
}

fn current(context: &NodeContext) -> (Basis, StoredMembership) {
    let receiver = context.raft().server_metrics();
    let metrics = receiver.borrow_watched();
    let stored = metrics.membership_config.as_ref().clone();
    let basis = Basis { term: metrics.vote.leader_id.term, log_id: *stored.log_id() };
    (basis, stored)
}

/// Commits `change` and returns the index of its entry.
pub(crate) async fn change(
    context: &NodeContext,
    basis: &Basis,
    change: Change,
) -> Result<LogIndex> {
    let index = commit(context, basis, change).await?;
    wait_for_due_vote(context, index).await;
    Ok(index)
}

/// Waits until the promoter has committed a vote that is due at once after the entry `index`. The caller may
/// stop this leader next, and the others could then need that vote.
async fn wait_for_due_vote(context: &NodeContext, index: LogIndex) {
    let wait = context.raft().wait(Some(context.options.election));
    let settled = wait.metrics(
        |metrics| {
            let stored = &metrics.membership_config;
            let membership = stored.membership();
            stored.log_id().is_some_and(|id| LogIndex(id.index) >= index)
                && *stored.log_id() <= metrics.local_committed
                && (pending(membership).is_empty() || next_vote_raises_quorum(membership))
        },
        "the vote of a new member",
    );
    if let Err(error) = settled.await {
        tracing::debug!(%error, "a new member gets its vote later");
    }
}

async fn commit(context: &NodeContext, basis: &Basis, change: Change) -> Result<LogIndex> {
    let (now, stored) = current(context);
    if now.log_id != basis.log_id {
        return Err(Error::Superseded);
    }
    let membership = stored.membership();
    let adds_voter = matches!(change, Change::Add(Member { voter: true, .. }) | Change::Promote(_));
    if adds_voter {
        settle_pending_vote(context, &stored).await?;
    }
    match change {
        Change::Add(member) => {
            if membership.get_node(&member.id).is_some() {
                let what = format!("member {:x} already exists", member.id);
                return Err(Error::Membership(what));
            }
            let proposed = rebuilt(membership, |voters, nodes| {
                nodes.insert(member.id, member.node());
                if member.voter && !next_vote_raises_quorum(membership) {
                    voters.insert(member.id);
                }
            })?;
            append(context, basis, proposed).await
        }
        Change::Remove(id) => {
            find_node(membership, id)?;
            let proposed = rebuilt(membership, |voters, nodes| {
                voters.remove(&id);
                nodes.remove(&id);
            })?;
            append(context, basis, proposed).await
        }
        // The node keeps its flag `learner`, which means nothing for a voter. openraft cannot change both in
        // one entry, and between two the list would show a majority that cannot elect.
        Change::Promote(id) if !next_vote_raises_quorum(membership) => {
            find_node(membership, id)?;
            let proposed = rebuilt(membership, |voters, _| {
                voters.insert(id);
            })?;
            append(context, basis, proposed).await
        }
        Change::Promote(id) => {
            let node = PeerNode { learner: false, ..find_node(membership, id)? };
            set_node(context, basis, id, node).await
        }
        Change::Update { id, peer_urls } => {
            let node = PeerNode { peer_urls, ..find_node(membership, id)? };
            set_node(context, basis, id, node).await
        }
    }
}

fn find_node(membership: &Membership, id: MemberId) -> Result<PeerNode> {
    let node = membership.get_node(&id).cloned();
    node.ok_or_else(|| Error::Membership(format!("member {id:x} does not exist")))
}

/// Gives a pending member its vote before the next voter comes. Two pending members and one of three voters
/// would be a majority of the list that cannot elect. A sole voter is exempt, because it has the only copy.
///
/// Errors: [`Error::Superseded`] if a member was pending. It stays so if its vote would stop the cluster.
async fn settle_pending_vote(context: &NodeContext, stored: &StoredMembership) -> Result<()> {
    let voters = stored.voter_ids().count();
    let Some(id) = pending(stored.membership()).pop().filter(|_| voters > 1) else {
        return Ok(());
    };
    if 2 * count_active_voters(context, stored) > voters + 1 {
        give_vote(context, stored, id).await?;
    }
    Err(Error::Superseded)
}

/// Counts this leader, and the voters that are connected and have the entry of `stored`.
fn count_active_voters(context: &NodeContext, stored: &StoredMembership) -> usize {
    let receiver = context.raft().metrics();
    let progress = receiver.borrow_watched().replication.clone().unwrap_or_default();
    let active = stored.voter_ids().filter(|id| {
        *id == context.options.member_id
            || context.peers.is_connected(*id) && progress.get(id) >= Some(stored.log_id())
    });
    active.count()
}

/// Makes a voter of a member, unless the membership is no longer `stored`.
pub(crate) async fn give_vote(
    context: &NodeContext,
    stored: &StoredMembership,
    id: MemberId,
) -> Result<LogIndex> {
    let basis = Basis { log_id: *stored.log_id(), ..current(context).0 };
    let proposed = rebuilt(stored.membership(), |voters, _| {
        voters.insert(id);
    })?;
    append(context, &basis, proposed).await
}

/// Returns a copy of `membership` that `step` has changed.
fn rebuilt(
    membership: &Membership,
    step: impl FnOnce(&mut BTreeSet<MemberId>, &mut BTreeMap<MemberId, PeerNode>),
) -> Result<Membership> {
    let mut voters = match membership.get_joint_config().as_slice() {
        [voters] => voters.clone(),
        _ => return Err(Error::Superseded),
    };
    let mut nodes = membership.nodes().map(|(id, node)| (*id, node.clone())).collect();
    step(&mut voters, &mut nodes);
    if voters.is_empty() {
        return Err(Error::Membership("the last voter cannot be removed".into()));
    }
    Membership::new(vec![voters], nodes).map_err(|error| Error::Membership(error.to_string()))
}

async fn append(context: &NodeContext, basis: &Basis, proposed: Membership) -> Result<LogIndex> {
    let raft = context.raft();
    let appending = raft.append_membership(proposed, EntryPayload::Blank, basis.preconditions());
    outcome(context, timeout(context.read_timeout(), appending).await)
}

async fn set_node(
    context: &NodeContext,
    basis: &Basis,
    id: MemberId,
    node: PeerNode,
) -> Result<LogIndex> {
    let nodes = ChangeMembers::SetNodes(BTreeMap::from([(id, node)]));
    let changing = context.raft().change_membership_if(nodes, false, basis.preconditions());
    outcome(context, timeout(context.read_timeout(), changing).await)
}

type Written = std::result::Result<
    openraft::raft::ClientWriteResponse<TypeConfig>,
    RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
>;

fn outcome(
    context: &NodeContext,
    written: std::result::Result<Written, tokio::time::error::Elapsed>,
) -> Result<LogIndex> {
    let error = match written {
        Ok(Ok(response)) => return Ok(LogIndex(response.log_id.index)),
        Ok(Err(error)) => error,
        Err(_) => return Err(Error::Timeout),
    };
    Err(match error {
        RaftError::Fatal(_) => context.stopped(),
        RaftError::APIError(ClientWriteError::ForwardToLeader(_)) => {
            let leader = context.status.borrow().leader;
            if leader == Some(context.options.member_id) {
                // The leader refuses while it has no lease from a quorum. Nothing was written.
                Error::Superseded
            } else {
                Error::NotLeader { leader }
            }
        }
        RaftError::APIError(ClientWriteError::LogEntryDiscarded(_)) => Error::LeaderChanged,
        RaftError::APIError(
            ClientWriteError::PreconditionFailed(_)
            | ClientWriteError::ChangeMembershipError(
                ChangeMembershipError::InProgress(_)
                | ChangeMembershipError::UncommittedLeaderLog(_),
            ),
        ) => Error::Superseded,
        RaftError::APIError(error) => Error::Membership(error.to_string()),
    })
}
