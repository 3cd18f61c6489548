//! Changes the membership. Only the leader does this.
//!
//! Each change is a single log entry, so it is atomic, and a crash leaves nothing unfinished. Voters are
//! added and removed one at a time, so joint consensus is not needed (Raft thesis, 4.1). openraft refuses a
//! change while the previous one is uncommitted, and until the leader has committed an entry in its own term.
//!
//! The caller reads the members before it requests a change. A [`Basis`] identifies the membership that it
//! saw. If the membership has changed since, the change is refused and nothing is written.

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

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// Adds a member. If its vote would raise the quorum, it votes only after it has caught up.
    Add(Member),
    /// Promotes a learner to a voter. If its vote would raise the quorum, it votes only after it has caught
    /// up.
    Promote(MemberId),
    Remove(MemberId),
    /// Changes a member's peer URLs.
    Update {
        id: MemberId,
        peer_urls: Vec<String>,
    },
}

/// Identifies the membership and the leader term that the caller saw. A change is refused if either has
/// changed since.
#[derive(Debug, Clone)]
pub struct Basis {
    term: u64,
    log_id: Option<LogId>,
}

impl Basis {
    /// Returns the index of the entry that created this membership. The state machine shows this membership
    /// once it has applied that entry.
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

/// Identifies the current membership and term, as the precondition for a change. Fails unless this member is
/// the leader.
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

/// Waits up to an election timeout for a new member to become a voter, if the membership change at `index`
/// lets it vote without raising the quorum. The caller may stop this leader next, and the remaining members
/// could then need that vote to elect another.
async fn wait_for_due_vote(context: &NodeContext, index: LogIndex) {
    let wait = context.raft().wait(Some(context.options.election));
    let vote_committed = wait.metrics(
        |metrics| {
            let stored = &metrics.membership_config;
            let membership = stored.membership();
            stored.log_id().is_some_and(|id| LogIndex(id.index) >= index)
                && *stored.log_id() <= metrics.local_committed
                && (pending(membership).is_empty() || next_vote_raises_quorum(membership))
        },
        "the vote of a new member",
    );
    if let Err(error) = vote_committed.await {
        tracing::debug!(%error, "a new member is not a voter yet: it will be promoted later");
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
        // Make the member a voter but leave its `learner` flag set, because the flag is ignored for voters.
        // openraft would need a second entry to clear it. Between the two entries, the member list would show
        // a majority that cannot elect a leader.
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
    membership
        .get_node(&id)
        .cloned()
        .ok_or_else(|| Error::Membership(format!("member {id:x} does not exist")))
}

/// Makes a pending member a voter before another voter is added. A pending member is listed as a voter, but
/// cannot vote until it has caught up. With two pending members, the member list could show a running
/// majority that is unable to elect a leader. Does nothing if there is only one voter, because that voter has
/// the only copy of the data.
///
/// Fails with [`Error::Superseded`] if a member was pending. That member stays pending if giving it a vote
/// would cost the cluster its quorum.
async fn settle_pending_vote(context: &NodeContext, stored: &StoredMembership) -> Result<()> {
    let voters = stored.voter_ids().count();
    let id = match pending(stored.membership()).pop() {
        Some(id) if voters > 1 => id,
        _ => return Ok(()),
    };
    if 2 * count_active_voters(context, stored) > voters + 1 {
        give_vote(context, stored, id).await?;
    }
    Err(Error::Superseded)
}

/// Counts the voters that are connected and have replicated the membership configuration in `stored`,
/// including this leader.
fn count_active_voters(context: &NodeContext, stored: &StoredMembership) -> usize {
    let progress =
        context.raft().metrics().borrow_watched().replication.clone().unwrap_or_default();
    let active = stored.voter_ids().filter(|id| {
        *id == context.options.member_id
            || context.peers.is_working(*id) && progress.get(id) >= Some(stored.log_id())
    });
    active.count()
}

/// Makes the member `id` a voter. Fails if `stored` is no longer the current membership.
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

/// Returns a copy of `membership` with the changes that `step` makes to its voters and nodes.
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
    let write =
        context.raft().append_membership(proposed, EntryPayload::Blank, basis.preconditions());
    outcome(context, timeout(context.read_timeout(), write).await)
}

async fn set_node(
    context: &NodeContext,
    basis: &Basis,
    id: MemberId,
    node: PeerNode,
) -> Result<LogIndex> {
    let nodes = ChangeMembers::SetNodes(BTreeMap::from([(id, node)]));
    let write = context.raft().change_membership_if(nodes, false, basis.preconditions());
    outcome(context, timeout(context.read_timeout(), write).await)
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
                // This member is the leader, but has no lease from a quorum at the moment. Nothing was
                // written, so the caller can retry.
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
