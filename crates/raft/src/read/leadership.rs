//! Confirms that this member leads, by asking the voters.
//!
//! A leader may have been deposed without knowing it, for example while its process was paused. It
//! asks all voters if they have voted in a later term. Another leader needs the votes of a majority,
//! so if a majority answers no, there was no other leader before the question.
//!
//! A follower that asks for a read index gives its own answer with the request. Of three voters, the leader
//! then asks no other one.
//!
//! Each answer belongs to one question by its number. openraft's own read index is not used, because it
//! cannot count the asking follower, and so takes another round trip.

use std::sync::Arc;

use kvd_base::ids::MemberId;
use openraft::ServerState;
use tokio::time::timeout;

use crate::adapter::type_config::{StoredMembership, Vote};
use crate::context::{Confirmation, Failure, NodeContext};
use crate::election::ballot::{Ballot, VoterAnswer};

/// This member as a leader, at one moment.
struct LeaderState {
    vote: Vote,
    /// The last committed entry, or `None` if it is of an earlier term. That term's leader may have
    /// committed more.
    committed: Option<u64>,
    membership: Arc<StoredMembership>,
}

/// A member, and the term of its last vote at a time after its readers came. It counts only for them.
#[derive(Clone, Copy)]
pub(crate) struct Witness {
    pub(crate) id: MemberId,
    pub(crate) voted_term: u64,
}

/// Asks the voters once, unless this member and the `witness` are a majority.
///
/// Errors: [`Failure::Stopped`].
pub(crate) async fn confirm(context: Arc<NodeContext>, witness: Option<Witness>) -> Confirmation {
    let me = context.options.member_id;
    let standing = context.raft().with_raft_state(move |state| {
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
    let Some(standing) = standing.await.map_err(|_| Failure::Stopped)? else {
        return Ok(None);
    };
    let Some(committed) = standing.committed else {
        return Ok(None);
    };
    let (ballot, mut outcome) = Ballot::new(standing.membership.clone());
    ballot.note(me, VoterAnswer::Agrees);
    if let Some(witness) = witness.filter(|it| it.voted_term == standing.vote.leader_id.term) {
        ballot.note(witness.id, VoterAnswer::Agrees);
    }
    if let Ok(leads) = outcome.try_recv() {
        return Ok(leads.then_some(committed));
    }
    let others = standing.membership.voter_ids().filter(|id| *id != me);
    for id in others {
        match context.peer(id) {
            Some(peer) => peer.questions.ask(&standing.vote, &ballot),
            None => ballot.note(id, VoterAnswer::Abstains),
        }
    }
    // A peer of an earlier version answers only after its log is synced.
    let leads = timeout(context.limits.read(), outcome).await;
    Ok(matches!(leads, Ok(Ok(true))).then_some(committed))
}
