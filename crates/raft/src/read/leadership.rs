//! Confirms with the voters that this member is still the leader.
//!
//! A leader may have been deposed without knowing it, for example while its process was paused. So it asks
//! all voters whether they have voted in a later term. Another leader needs the votes of a majority, so if a
//! majority says no, there was no other leader before the question was asked.
//!
//! A follower that requests a read index includes the term of its own vote. With three voters, the leader
//! then needs to ask nobody else.
//!
//! Sequence numbers match each response to its question. openraft's own read index is not used, because it
//! cannot count the requesting follower, and so takes an extra round trip.

use std::sync::Arc;

use kvd_base::ids::MemberId;
use openraft::ServerState;
use tokio::time::timeout;

use crate::adapter::type_config::{StoredMembership, Vote};
use crate::context::{Confirmation, NodeContext, ReadFailure};
use crate::election::ballot::{Ballot, VoterResponse};

/// A consistent view of this member's state, taken while it is the leader.
struct LeaderState {
    vote: Vote,
    /// The commit index, or `None` if this leader has not yet committed an entry in its own term. Until it
    /// has, the previous leader may have committed more than it knows.
    committed: Option<u64>,
    membership: Arc<StoredMembership>,
}

/// A follower that requests a read index, with the term of its last vote. If that is the leader's term, the
/// leader counts the follower towards the quorum that confirms its leadership. This holds only for the reads
/// in this request, which all began before the follower looked up its term.
#[derive(Clone, Copy)]
pub(crate) struct Witness {
    pub(crate) id: MemberId,
    pub(crate) voted_term: u64,
}

/// Asks the voters once whether this member is still the leader. Sends nothing if this member and the
/// requesting follower (`witness`) already form a majority.
///
/// Fails with [`ReadFailure::Stopped`] if the node has stopped.
pub(crate) async fn confirm(context: Arc<NodeContext>, witness: Option<Witness>) -> Confirmation {
    let me = context.options.member_id;
    let state_query = context.with_raft_state(move |state| {
        let vote = *state.vote_ref();
        let leads = state.server_state == ServerState::Leader && vote.leader_id.voted_for == me;
        let committed = state.local_committed();
        let in_term = committed.filter(|id| id.leader_id.term == vote.leader_id.term);
        leads.then(|| LeaderState {
            vote,
            committed: in_term.map(|id| id.index),
            membership: state.membership_state.effective().clone(),
        })
    });
    let Some(leader) = state_query.await.map_err(|_| ReadFailure::Stopped)? else {
        return Ok(None);
    };
    let Some(committed) = leader.committed else {
        return Ok(None);
    };
    let (ballot, mut outcome) = Ballot::new(leader.membership.clone());
    ballot.note(me, VoterResponse::Agrees);
    if let Some(witness) = witness.filter(|it| it.voted_term == leader.vote.leader_id.term) {
        ballot.note(witness.id, VoterResponse::Agrees);
    }
    if let Ok(leads) = outcome.try_recv() {
        return Ok(leads.then_some(committed));
    }
    let others = leader.membership.voter_ids().filter(|id| *id != me);
    for id in others {
        match context.peer(id) {
            Some(peer) => peer.questions.ask(&leader.vote, &ballot),
            None => ballot.note(id, VoterResponse::Abstains),
        }
    }
    // The timeout is needed because a peer with an older version responds only after syncing its log.
    let leads = timeout(context.limits.read(), outcome).await;
    Ok(matches!(leads, Ok(Ok(true))).then_some(committed))
}
