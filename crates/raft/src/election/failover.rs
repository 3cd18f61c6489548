//! Elects a new leader as soon as a majority sees that the old one is gone.
//!
//! A follower takes its leader for gone if the leader's stream has ended and a new connection is refused or
//! reaches another process, or if the leader has been silent for long. It then asks the other voters, in a
//! pre-vote that ignores the lease. Each of them looks for itself, so one broken link elects no leader.
//!
//! ```text
//!   leader ─╳            the process exits
//!   A ── probe: refused ── "is it gone for you?" ──▶ B ── probe: refused ──▶ "yes" ──▶ A campaigns
//! ```
//! The pre-vote changes no state, and the election is an ordinary one. Reads use no lease. So a wrong hint
//! costs an election and nothing else, and without a majority the election timeout applies as always.
//!
//! A voter applies the same rule to an ordinary pre-vote. So the early election replaces the random timeout,
//! and is no second chance to depose a leader that was only slow.
//!
//! Silence is long after 1.25 election timeouts and a round trip. A leader that answers probes, but has not
//! renewed its broken connection, gets 1.65 election timeouts and a round trip.
//!
//! Two candidates would split the vote. So followers ask in [one order](predecessors), a voter agrees only to
//! a candidate that is better than itself, and then does not ask for a while.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvd_api::pb::kvdpeerpb as pb;
use kvd_base::ids::MemberId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use crate::adapter::type_config::{StoredMembership, TypeConfig, Vote};
use crate::context::NodeContext;
use crate::election::ballot::{Ballot, VoterAnswer};
use crate::limits::{Limits, Purpose};
use crate::log_store::id_in;
use crate::transport::codec;
use crate::transport::prober::{self, Reach};

/// Time between the questions of two followers, besides a round trip.
const STAGGER: Duration = Duration::from_millis(10);

/// Number of times that a follower asks after one hint. The others may see the leader's end a moment later.
const ROUNDS: usize = 4;

/// The state that the failover's task shares with the peer service.
#[derive(Default)]
pub(crate) struct Failover {
    hint: Notify,
    /// The term of the last candidate that this member has agreed to, or been, and the time.
    granted: Mutex<Option<(u64, Instant)>>,
}

/// Notes that a stream of the member `from` has ended.
pub(crate) fn note_close(context: &NodeContext, from: MemberId) {
    if followed(context).is_some_and(|(leader, _)| leader.leader_id.voted_for == from) {
        context.contact.note_close();
        context.failover.hint.notify_one();
    }
}

/// Looks for the leader if it has been silent for a lease, or since its stream ended. That ends when the
/// status has no leader any more, so a member that is cut off does not ask for ever.
pub(crate) fn check_leader(context: &NodeContext) {
    let is_missed = context.contact.is_closed() || is_silent_for(context, context.limits.lease());
    if is_missed && context.status.borrow().leader.is_some() {
        context.failover.hint.notify_one();
    }
}

/// Runs until it is cancelled.
pub(crate) async fn run(context: Arc<NodeContext>) {
    loop {
        context.failover.hint.notified().await;
        let Some((leader, membership)) = followed(&context) else {
            continue;
        };
        let silence = context.contact.age().unwrap_or_default();
        if !context.contact.is_closed() && silence >= context.limits.lease() {
            let silence_max = context.limits.failover(round_trip(&context, &leader));
            sleep(silence_max.saturating_sub(silence)).await;
        }
        replace(&context, leader, &membership).await;
    }
}

/// Answers a candidate. Returns true if this member has lost the same leader, and would not be a better
/// successor.
pub(crate) async fn grants(context: &NodeContext, request: &VoteRequest<TypeConfig>) -> bool {
    let candidate = request.vote.leader_id;
    let Some((leader, membership)) = followed(context) else {
        return false;
    };
    // A voter whose long timeout keeps it from leading must not delay the failover of the others.
    let own_timeout = context.options.election;
    let election = context
        .election_timeout_of(leader.leader_id.voted_for)
        .map_or(own_timeout, |it| it.min(own_timeout));
    let limits = Limits::new(context.options.heartbeat, election);
    if candidate.term != leader.leader_id.term + 1 || !is_gone(context, &leader, limits).await {
        return false;
    }
    let own_last = context.log.last().map(id_in);
    let has_precedence = predecessors(context, &leader, &membership).contains(&candidate.voted_for)
        || !context.may_lead(&context.status.borrow());
    let grants =
        request.last_log_id > own_last || request.last_log_id == own_last && has_precedence;
    if grants {
        *context.failover.granted.lock() = Some((candidate.term, Instant::now()));
    } else {
        context.failover.hint.notify_one()
    }
    grants
}

/// Returns true if this member follows a leader that is not gone, and that is not the `candidate`.
pub(crate) async fn keeps_leader(context: &NodeContext, candidate: MemberId) -> bool {
    match followed(context) {
        Some((leader, _)) if leader.leader_id.voted_for != candidate => {
            !is_gone(context, &leader, context.limits).await
        }
        _ => false,
    }
}

/// Returns the vote of the other member that this voter has followed last, and the membership. Returns `None`
/// during an election, and until a leader has sent something.
fn followed(context: &NodeContext) -> Option<(Vote, Arc<StoredMembership>)> {
    let me = context.options.member_id;
    context.contact.age()?;
    let receiver = context.raft().server_metrics();
    let metrics = receiver.borrow_watched();
    let vote = metrics.vote;
    let membership = &metrics.membership_config;
    let follows = vote.committed && vote.leader_id.voted_for != me;
    (follows && membership.voter_ids().any(|id| id == me)).then(|| (vote, Arc::clone(membership)))
}

fn is_silent_for(context: &NodeContext, time: Duration) -> bool {
    context.contact.age().is_some_and(|age| age >= time)
}

/// Returns the round trip to the leader, as it was last measured.
fn round_trip(context: &NodeContext, leader: &Vote) -> Duration {
    let peer = context.peer(leader.leader_id.voted_for);
    peer.and_then(|peer| peer.round_trip()).unwrap_or_default()
}

/// Returns true if the leader's process has ended, or if the leader has been silent for long.
///
/// A leader needs time to renew a broken connection. It gets that time if it answers a probe.
async fn is_gone(context: &NodeContext, leader: &Vote, limits: Limits) -> bool {
    let round_trip = round_trip(context, leader);
    if is_silent_for(context, limits.reconnection(round_trip)) {
        return true;
    }
    let is_silent = || is_silent_for(context, limits.failover(round_trip));
    let peer = context.peer(leader.leader_id.voted_for);
    let Some(peer) = peer.filter(|_| context.contact.is_closed()) else {
        return is_silent();
    };
    let limit = if is_silent() { STAGGER + 2 * round_trip } else { limits.round_trip_max() };
    let reach = prober::reach(context, &peer, limit).await;
    let age = context.contact.age().unwrap_or_default();
    let has_ended = reach == Reach::Refuses || peer.has_restarted_within(age);
    has_ended && context.contact.is_closed() || reach != Reach::Answers && is_silent()
}

/// Returns the voters that come before this member as successors of `leader`.
///
/// A shorter election timeout comes first, and then a lower ID. All voters must agree on the order, and older
/// versions neither report nor compare timeouts. So the IDs alone decide unless every timeout is known.
fn predecessors(
    context: &NodeContext,
    leader: &Vote,
    membership: &StoredMembership,
) -> Vec<MemberId> {
    let mut voters = Vec::from_iter(membership.voter_ids());
    voters.retain(|id| *id != leader.leader_id.voted_for);
    voters.sort_unstable();
    if voters.iter().all(|id| context.election_timeout_of(*id).is_some()) {
        voters.sort_by_cached_key(|id| context.election_timeout_of(*id));
    }
    let me = context.options.member_id;
    voters.into_iter().take_while(|id| *id != me).collect()
}

/// Campaigns if a majority has lost `leader`.
async fn replace(context: &NodeContext, leader: Vote, membership: &Arc<StoredMembership>) {
    let me = context.options.member_id;
    let old = leader.leader_id.voted_for;
    let others = Vec::from_iter(membership.voter_ids().filter(|id| *id != old && *id != me));
    let step = STAGGER + context.peers.round_trip();
    let mut wait = step * predecessors(context, &leader, membership).len() as u32;
    for _ in 0..ROUNDS {
        if !wait.is_zero() {
            sleep(wait).await;
        }
        wait = step * (others.len() as u32 + 1);
        if followed(context).is_none_or(|(vote, _)| vote != leader)
            || !is_gone(context, &leader, context.limits).await
        {
            return;
        }
        // Both may change while the voters answer.
        if may_campaign(context, &leader)
            && ask_voters(context, &leader, membership, &others).await
            && is_gone(context, &leader, context.limits).await
            && may_campaign(context, &leader)
        {
            *context.failover.granted.lock() = Some((leader.leader_id.term + 1, Instant::now()));
            let old_leader = format!("{old:x}");
            tracing::info!(old_leader, "a majority has lost the leader: starting an election");
            // The voters ignore their lease in the election of a transfer. openraft compares the vote first.
            let request = TransferLeaderRequest::new(leader, me, None);
            if let Err(error) = context.raft().handle_transfer_leader(request).await {
                tracing::debug!(%error, "cannot start an election");
            }
            return;
        }
    }
}

/// Returns true if this member may lead, and has not just agreed to a successor of `leader` or campaigned.
fn may_campaign(context: &NodeContext, leader: &Vote) -> bool {
    let granted = *context.failover.granted.lock();
    let defers = granted.is_some_and(|(term, at)| {
        term > leader.leader_id.term && at.elapsed() < context.limits.shortest_wait()
    });
    !defers && context.may_lead(&context.status.borrow())
}

/// Returns true if a majority agrees that this member succeeds `leader`. `others` are the remaining voters.
async fn ask_voters(
    context: &NodeContext,
    leader: &Vote,
    membership: &Arc<StoredMembership>,
    others: &[MemberId],
) -> bool {
    let me = context.options.member_id;
    let old = leader.leader_id.voted_for;
    let vote = Vote::new(leader.leader_id.term + 1, me);
    let request = VoteRequest::new(vote, context.log.last().map(id_in));
    let request = pb::VoteRequest {
        leader_is_gone: true,
        ..codec::vote_request_out(&request, codec::VoteKind::PreVote)
    };
    let (ballot, mut outcome) = Ballot::new(Arc::clone(membership));
    ballot.note(me, VoterAnswer::Agrees);
    ballot.note(old, VoterAnswer::Abstains);
    let mut answers: FuturesUnordered<_> = others
        .iter()
        .map(|&id| async move { (id, ask_voter(context, id, request).await) })
        .collect();
    loop {
        if let Ok(agrees) = outcome.try_recv() {
            return agrees;
        }
        match answers.next().await {
            Some((id, answer)) => ballot.note(id, answer),
            None => return false,
        }
    }
}

async fn ask_voter(context: &NodeContext, id: MemberId, request: pb::VoteRequest) -> VoterAnswer {
    let Some(peer) = context.peer(id).filter(|it| !it.failures.is_blocked(Purpose::Append)) else {
        return VoterAnswer::Abstains;
    };
    let mut client = peer.client(Purpose::Control);
    match peer.call(client.request_vote(peer.request(request))).await {
        Ok(reply) if reply.granted => VoterAnswer::Agrees,
        _ => VoterAnswer::Abstains,
    }
}
