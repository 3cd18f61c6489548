//! Elects a new leader as soon as a majority sees that the old one is gone.
//!
//! A follower considers its leader gone if the leader's stream has closed and a new connection is refused or
//! reaches a different process, or if the leader has been silent for too long. It then polls the other voters
//! with a pre-vote that ignores the leader's lease. Each voter checks the leader for itself, so one broken
//! link cannot cause an election.
//!
//! ```text
//!   leader ─╳            the process exits
//!   A ── probe: refused ── "is it gone for you?" ──▶ B ── probe: refused ──▶ "yes" ──▶ A campaigns
//! ```
//! The pre-vote changes no state, the election is an ordinary one, and reads do not rely on leases. A false
//! alarm therefore costs only an election. Without a majority, the election timeout applies as usual.
//!
//! A voter applies the same rule to an ordinary pre-vote. The early election thus replaces the random
//! timeout, rather than adding a second chance to depose a leader that was only slow.
//!
//! "Too long" is 1.25 election timeouts plus a round trip. A leader that responds to probes, but has not
//! reopened its broken connection, gets 1.65 election timeouts plus a round trip.
//!
//! Two candidates would split the vote. So followers ask in [a fixed order](predecessors), a voter agrees
//! only to a candidate that is a better successor than itself, and after agreeing it does not campaign for a
//! while.
//!
//! openraft cannot suspend a leader's lease briefly: a follower would ignore the lease until the term ends.
//! This module therefore runs its own pre-vote, and then starts the election as a leadership transfer, which
//! ignores leases.

use std::sync::Arc;
use std::time::{Duration, Instant};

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
use crate::election::ballot::{Ballot, VoterResponse};
use crate::limits::{Limits, Purpose};
use crate::log_store::id_in;
use crate::transport::codec;
use crate::transport::prober::{self, Reach};

/// When the leader is gone, followers send their pre-votes one after another to avoid a split vote. This is
/// the delay between two followers, on top of one round trip.
const STAGGER: Duration = Duration::from_millis(10);

/// Number of times that a follower tries to start an election after suspecting that the leader is gone. It
/// retries because the other voters may notice the failure slightly later.
const ROUNDS: usize = 4;

/// State shared by the peer service and the task that starts an early election when the leader is gone.
#[derive(Default)]
pub(crate) struct Failover {
    hint: Notify,
    /// The term and time of the last early election that this member started or agreed to. The member does
    /// not start a competing election shortly afterwards.
    granted: Mutex<Option<(u64, Instant)>>,
}

/// Records that an append stream from the member `from` has closed, and wakes the failover task if that
/// member is the leader.
pub(crate) fn note_close(context: &NodeContext, from: MemberId) {
    if followed(context).is_some_and(|(leader, _)| leader.leader_id.voted_for == from) {
        context.contact.note_close();
        context.failover.hint.notify_one();
    }
}

/// Wakes the task that starts an early election if the leader's stream has closed, or the leader has been
/// silent for the length of its lease. Does nothing once the status shows no leader, so that a partitioned
/// member does not keep polling the voters forever.
pub(crate) fn check_leader(context: &NodeContext) {
    let is_missed = context.contact.is_closed() || is_silent_for(context, context.limits.lease());
    if is_missed && context.status.borrow().leader.is_some() {
        context.failover.hint.notify_one();
    }
}

/// Tries to replace the leader whenever it is suspected to be gone. Runs until it is cancelled.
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

/// Decides a pre-vote from a candidate that reports the leader as gone. Returns true if this member also
/// finds that leader gone, and would not itself be a better successor than the candidate.
pub(crate) async fn grants(context: &NodeContext, request: &VoteRequest<TypeConfig>) -> bool {
    let candidate = request.vote.leader_id;
    let Some((leader, membership)) = followed(context) else {
        return false;
    };
    // Use the shorter of the leader's election timeout and this member's. A long timeout is meant to keep
    // this member from leading, and must not delay failover to the others.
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

/// Returns true if this member follows a live leader other than `candidate`, and must therefore reject its
/// pre-vote.
pub(crate) async fn keeps_leader(context: &NodeContext, candidate: MemberId) -> bool {
    match followed(context) {
        Some((leader, _)) if leader.leader_id.voted_for != candidate => {
            !is_gone(context, &leader, context.limits).await
        }
        _ => false,
    }
}

/// Returns the leader that this member follows, in the form of its Raft vote (term and ID), and the current
/// membership. Returns `None` if this member is the leader or not a voter, during an election, and before any
/// leader has sent a message.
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

/// Returns the measured round-trip time to the leader, or zero if it is unknown.
fn round_trip(context: &NodeContext, leader: &Vote) -> Duration {
    context.peer(leader.leader_id.voted_for).and_then(|peer| peer.round_trip()).unwrap_or_default()
}

/// Returns true if the leader's process has exited, or if the leader has been silent for too long.
///
/// A leader that still responds to probes gets extra time to reopen a broken connection.
async fn is_gone(context: &NodeContext, leader: &Vote, limits: Limits) -> bool {
    let round_trip = round_trip(context, leader);
    if is_silent_for(context, limits.reconnection(round_trip)) {
        return true;
    }
    let is_silent = || is_silent_for(context, limits.failover(round_trip));
    let peer = match context.peer(leader.leader_id.voted_for) {
        Some(peer) if context.contact.is_closed() => peer,
        _ => return is_silent(),
    };
    let limit = if is_silent() { STAGGER + 2 * round_trip } else { limits.round_trip_max() };
    let reach = prober::reach(context, &peer, limit).await;
    let age = context.contact.age().unwrap_or_default();
    let has_ended = reach == Reach::Refuses || peer.has_restarted_within(age);
    has_ended && context.contact.is_closed() || reach != Reach::Responds && is_silent()
}

/// Returns the voters that come before this member as successors of `leader`.
///
/// Voters are ordered by election timeout and then by ID. All voters must agree on the order, and older
/// versions neither report nor compare timeouts, so the IDs alone decide unless every timeout is known.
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

/// Asks the other voters whether they also find `leader` gone, and starts an election if a majority does.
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
        // Repeat `is_gone` and `may_campaign` after asking the voters, because both may change in the
        // meantime.
        if may_campaign(context, &leader)
            && ask_voters(context, &leader, membership, &others).await
            && is_gone(context, &leader, context.limits).await
            && may_campaign(context, &leader)
        {
            *context.failover.granted.lock() = Some((leader.leader_id.term + 1, Instant::now()));
            let old_leader = format!("{old:x}");
            tracing::info!(old_leader, "a majority has lost the leader: starting an election");
            // Start the election as a leadership transfer, because voters then ignore the leader's lease.
            // openraft drops the request if this member no longer follows `leader`.
            let request = TransferLeaderRequest::new(leader, me, None);
            if let Err(error) = context.raft().handle_transfer_leader(request).await {
                tracing::debug!(%error, "cannot start an election");
            }
            return;
        }
    }
}

/// Returns true if this member may start an election to replace `leader`. It must be fit to lead, and must
/// not have just started or supported such an election.
fn may_campaign(context: &NodeContext, leader: &Vote) -> bool {
    let granted = *context.failover.granted.lock();
    let defers = granted.is_some_and(|(term, at)| {
        term > leader.leader_id.term && at.elapsed() < context.limits.shortest_wait()
    });
    !defers && context.may_lead(&context.status.borrow())
}

/// Returns true if a majority agrees that this member should succeed `leader`. `others` lists all voters
/// except this member and `leader`.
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
    let request = &pb::VoteRequest {
        leader_is_gone: true,
        ..codec::vote_request_out(&request, codec::VoteKind::PreVote)
    };
    let (ballot, outcome) = Ballot::new(Arc::clone(membership));
    ballot.note(me, VoterResponse::Agrees);
    ballot.note(old, VoterResponse::Abstains);
    let responses: FuturesUnordered<_> = others
        .iter()
        .map(|&id| async move { (id, ask_voter(context, id, request.clone()).await) })
        .collect();
    ballot.tally(responses, outcome).await
}

async fn ask_voter(context: &NodeContext, id: MemberId, request: pb::VoteRequest) -> VoterResponse {
    let Some(peer) = context.peer(id).filter(|it| !it.failures.is_blocked(Purpose::Append)) else {
        return VoterResponse::Abstains;
    };
    let mut client = peer.client(Purpose::Control);
    match peer.call(client.request_vote(peer.request(request))).await {
        Ok(reply) if reply.granted => VoterResponse::Agrees,
        _ => VoterResponse::Abstains,
    }
}
