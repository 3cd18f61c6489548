//! Read indexes: the entry that a member must apply before a read is linearizable.
//!
//! The leader asks a quorum if it still leads ([`leadership`]; thesis, 6.4). A follower asks the
//! leader. Every read index is of a committed entry, so a reader never waits for an entry that is
//! lost with its leader.
//!
//! One round is in flight at a time, and all callers that asked before it began share its answer.
//! Callers that ask during a round share the next one. The answer of a round that began earlier
//! might miss a write that has been acknowledged since.
//!
//! A leader that is the only member asks no other member, because no other member can be elected
//! without it.

use std::sync::Arc;
use std::time::Duration;

use kvd_base::ids::MemberId;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::context::{Confirmation, Failure, NodeContext};
use crate::error::{Error, Result};
use crate::read::leadership::{self, Witness};
use crate::read::rounds::Rounds;
use crate::status::Status;

/// Delay between two tries if a known leader does not answer.
const PAUSE: Duration = Duration::from_millis(10);

type Round = std::result::Result<u64, Failure>;

/// Lets the readers of this member share rounds.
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
        round.unwrap_or(Err(Failure::Stopped)).map_err(|failure| match failure {
            Failure::NoLeader => Error::NoLeader,
            Failure::Timeout => Error::Timeout,
            Failure::Stopped => context.stopped(),
        })
    }
}

/// Runs one round. Retries until the deadline, because asking twice does no harm.
async fn run_round(context: Arc<NodeContext>) -> Round {
    let deadline = Instant::now() + context.read_timeout();
    let mut status = context.status.subscribe();
    loop {
        let (leader, running) = {
            let status: &Status = &status.borrow_and_update();
            (status.leader, status.running)
        };
        if !running {
            return Err(Failure::Stopped);
        }
        match leader {
            Some(leader) => {
                let answer = tokio::select! {
                    answer = timeout(context.limits.read(), ask(&context, leader)) => answer,
                    // The answer of a deposed leader is useless.
                    _ = status.wait_for(|status| status.leader != Some(leader)) => Ok(None),
                };
                if let Ok(Some(round)) = answer {
                    return round;
                }
                if Instant::now() >= deadline {
                    return Err(Failure::Timeout);
                }
                sleep(PAUSE).await;
            }
            None => match timeout_at(deadline, status.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) => return Err(Failure::Stopped),
                Err(_) => return Err(Failure::NoLeader),
            },
        }
    }
}

/// Returns the read index of a leader that is the only member, once it has applied an entry of its
/// own term. Everything that it answered was applied before, and entries that earlier leaders
/// committed lie below that entry.
///
/// The membership comes from openraft directly. A membership takes effect when it is appended, so a
/// second member is seen here before it can vote. A learner counts as a second member: if it lost
/// its vote a moment ago, it may have answered for an entry that this member has not applied.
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

/// Asks the leader. Returns `None` if there was no answer; the caller asks again.
async fn ask(context: &Arc<NodeContext>, leader: MemberId) -> Option<Round> {
    if leader == context.options.member_id {
        return confirm(context).await.transpose();
    }
    let peer = context.peer(leader)?;
    match peer.forwards.read_index(context.log.voted_term()).await {
        Ok(reply) => {
            peer.answered();
            reply.ok.then_some(Ok(reply.index))
        }
        Err(status) => {
            peer.failed(&status);
            None
        }
    }
}

/// Confirms with a quorum that this member leads. Callers share one question to the quorum: the
/// readers of this member, and in a large cluster each follower that asks.
async fn confirm(context: &Arc<NodeContext>) -> Confirmation {
    let confirmations = &context.confirmations;
    let confirmation =
        confirmations.join(&context.runtime, context, |context| ask_quorum(context, None)).await;
    confirmation.unwrap_or(Err(Failure::Stopped))
}

async fn ask_quorum(context: Arc<NodeContext>, witness: Option<Witness>) -> Confirmation {
    if !context.raft().runtime_config().is_heartbeat_enabled() {
        // No quorum answers. A question would keep followers of an earlier version from electing
        // another leader.
        return Ok(None);
    }
    leadership::confirm(context, witness).await
}

/// Answers a follower's question with the index, or `None` if this member cannot confirm that it
/// leads.
pub(crate) async fn confirm_for_peer(context: &Arc<NodeContext>, witness: Witness) -> Option<u64> {
    let two_suffice = context.status.borrow().voters.len() <= 3;
    let confirmation = if two_suffice {
        ask_quorum(Arc::clone(context), Some(witness)).await
    } else {
        confirm(context).await
    };
    confirmation.ok().flatten()
}
