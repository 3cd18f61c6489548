//! Read indexes: the entry that a member must apply before a read is linearizable.
//!
//! The leader asks a quorum whether it is still the leader ([`leadership`]; Raft thesis, 6.4). A follower
//! asks the leader. A read index always refers to a committed entry, so a reader never waits for an entry
//! that could be lost with its leader.
//!
//! All callers that asked before a round began share its result. Callers that ask during a round share a
//! later one, because a round that began earlier might miss a write that has been acknowledged since.
//!
//! A leader that is the only member needs no confirmation, because no other leader can be elected without it.

use std::sync::Arc;
use std::time::Duration;

use kvd_base::ids::MemberId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::context::{Confirmation, NodeContext, ReadFailure};
use crate::error::{Error, Result};
use crate::read::leadership::{self, Witness};
use crate::read::rounds::{Network, Rounds};
use crate::status::Status;

/// Delay before retrying when the leader returns no read index.
const PAUSE: Duration = Duration::from_millis(10);

type Round = std::result::Result<u64, ReadFailure>;

/// Lets concurrent readers on this member share one read index request.
#[derive(Default)]
pub(crate) struct ReadIndex {
    rounds: Rounds<Round>,
}

impl ReadIndex {
    /// Returns the index that must be applied before a read that starts now.
    pub(crate) async fn get(&self, context: &Arc<NodeContext>) -> Result<u64> {
        if let Some(index) = of_sole_voter(context) {
            return Ok(index);
        }
        let round = self.rounds.join(&context.runtime, context, run_round).await;
        round.unwrap_or(Err(ReadFailure::Stopped)).map_err(|failure| match failure {
            ReadFailure::NoLeader => Error::NoLeader,
            ReadFailure::Timeout => Error::Timeout,
            ReadFailure::Stopped => context.stopped(),
        })
    }
}

impl Network for NodeContext {
    /// Returns the round trip to the nearest majority or to the leader, whichever is longer.
    fn round_trip(&self) -> Duration {
        let (leader, voters) = {
            let status = self.status.borrow();
            (status.leader, status.voters.clone())
        };
        let mut to_voters = Vec::from_iter(voters.iter().filter_map(|id| round_trip_to(self, *id)));
        to_voters.sort_unstable();
        let to_majority = to_voters.get(voters.len() / 2).copied();
        let to_leader = leader.and_then(|id| round_trip_to(self, id));
        to_majority.zip(to_leader).map_or(Duration::ZERO, |(one, other)| one.max(other))
    }
}

/// Returns `None` if the member is unreachable.
fn round_trip_to(context: &NodeContext, id: MemberId) -> Option<Duration> {
    if id == context.options.member_id {
        return Some(Duration::ZERO);
    }
    context.peers.current(id).filter(|peer| peer.is_connected())?.round_trip()
}

/// Obtains one read index. Retries until the deadline, which is safe because the request changes nothing.
async fn run_round(context: Arc<NodeContext>) -> Round {
    let deadline = Instant::now() + context.read_timeout();
    let mut status = context.status.subscribe();
    loop {
        let (leader, running) = {
            let status: &Status = &status.borrow_and_update();
            (status.leader, status.running)
        };
        if !running {
            return Err(ReadFailure::Stopped);
        }
        match leader {
            Some(leader) => {
                let result = tokio::select! {
                    result = timeout(context.limits.read(), ask(&context, leader)) => result,
                    // Stop waiting for a leader that has been deposed.
                    _ = status.wait_for(|status| status.leader != Some(leader)) => Ok(None),
                };
                if let Ok(Some(round)) = result {
                    return round;
                }
                if Instant::now() >= deadline {
                    return Err(ReadFailure::Timeout);
                }
                sleep(PAUSE).await;
            }
            None => match timeout_at(deadline, status.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(ReadFailure::Stopped),
                Err(_) => return Err(ReadFailure::NoLeader),
            },
        }
    }
}

/// Returns the read index if this leader is the only member and has applied an entry of its own term. The
/// applied index is then enough: writes are acknowledged only after they are applied, and everything that
/// earlier leaders committed precedes that entry.
///
/// The membership is read directly from openraft. It takes effect when it is appended, so a second member
/// shows up here before it can vote. A learner also counts as a second member: if it was a voter until a
/// moment ago, it may have acknowledged a write that this member has not applied.
pub(crate) fn of_sole_voter(context: &NodeContext) -> Option<u64> {
    let receiver = context.raft().server_metrics();
    let metrics = receiver.borrow_watched();
    if metrics.state != ServerState::Leader || !context.status.borrow().running {
        return None;
    }
    let membership = metrics.membership_config.membership();
    let [voters] = membership.get_joint_config().as_slice() else {
        return None;
    };
    let is_sole = voters.len() == 1
        && voters.contains(&context.options.member_id)
        && membership.nodes().count() == 1;
    is_sole.then(|| context.progress.in_term(metrics.vote.leader_id.term)).flatten()
}

/// Requests a read index from `leader`, which may be this member. Returns `None` if the caller should retry.
async fn ask(context: &Arc<NodeContext>, leader: MemberId) -> Option<Round> {
    if leader == context.options.member_id {
        return confirm(context).await.transpose();
    }
    let peer = context.peer(leader)?;
    match peer.forwards.read_index(context.log.voted_term()).await {
        Ok(reply) => {
            peer.note_response();
            reply.ok.then_some(Ok(reply.index))
        }
        Err(status) => {
            peer.failed(&status);
            None
        }
    }
}

/// Confirms with a quorum that this member is the leader. Concurrent callers share one check. The callers are
/// local readers and, in clusters with more than three voters, followers that request a read index.
async fn confirm(context: &Arc<NodeContext>) -> Confirmation {
    let confirmations = &context.confirmations;
    let confirmation =
        confirmations.join(&context.runtime, context, |context| ask_quorum(context, None)).await;
    confirmation.unwrap_or(Err(ReadFailure::Stopped))
}

async fn ask_quorum(context: Arc<NodeContext>, witness: Option<Witness>) -> Confirmation {
    if !context.raft().runtime_config().is_heartbeat_enabled() {
        // This leader has paused its heartbeats because no quorum responds, so do not ask for confirmation
        // either. Followers with an older version would treat the request as a heartbeat, and not elect
        // another leader.
        return Ok(None);
    }
    leadership::confirm(context, witness).await
}

/// Returns the read index for a follower, or `None` if this member cannot confirm that it is the leader.
pub(crate) async fn confirm_for_peer(context: &Arc<NodeContext>, witness: Witness) -> Option<u64> {
    let two_suffice = context.status.borrow().voters.len() <= 3;
    let confirmation = if two_suffice {
        ask_quorum(Arc::clone(context), Some(witness)).await
    } else {
        confirm(context).await
    };
    confirmation.ok().flatten()
}
