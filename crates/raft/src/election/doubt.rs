//! Restricts a member that may have lost acknowledged entries (a member *in doubt*), until it is safe again.
//!
//! A log that was torn or damaged has a [`Doubt`], whose *bound* is an upper limit on the entries that the
//! log may have contained. The member acts as if its log ended at the bound: it votes only for a candidate
//! whose log reaches the bound, and does not campaign. It follows a leader as usual, and the doubt ends when
//! its own log reaches the bound. Any entry of a later term is past the bound.
//!
//! After a torn write, only the entries in that write are in doubt, and the member votes for a candidate that
//! has them. It waits for the remaining voters if no running member has those entries, or if the start of the
//! write is also lost.
//!
//! The member asks the other voters where their logs end, to lower the bound:
//!
//! - The leader of the bound's term has every entry that it has sent, so its last entry is a bound.
//! - If all other voters respond, the newest entry that any of them has is a bound. No later entry was stored
//!   on a majority, unless a majority knows that it has lost synced entries. In that case the doubt remains.
//!
//! The second rule needs two rounds. Until a leader has responded to the first round, it may still count an
//! old acknowledgement from this member. Only the second round shows everything that it committed that way.
//!
//! A member that has also lost its stored vote neither votes nor follows. Every candidate stores its own vote
//! before it requests others. So the member waits until it knows the terms of all other voters, and gives up
//! its vote in the highest of them.
//!
//! # The voters
//!
//! The lost entries may have changed the set of voters, so the member cannot rely on its remaining log, its
//! store or its flags. Instead, each response carries [`Memberships`]. *All voters* means the voters of the
//! newest committed membership in any response, and of every later membership. Older memberships do not
//! matter, because their entries precede a committed entry that the responding member has.
//!
//! Every responding member may have missed a change. If A and B add C, then A and C can commit without B. So
//! the member also needs evidence that no unknown membership has counted its acknowledgements. Any one of
//! these is enough:
//!
//! - It remembers every membership that it has acknowledged, through the [`copy`] stored next to its vote.
//!   Older versions of kvd do not maintain that copy, and invalidate it when they write the vote.
//! - In each known membership, fewer than half of the voters may have forgotten a membership. A change adds
//!   or removes one voter, so a quorum of the next membership includes at least half of the current voters,
//!   and one of them would have reported it.
//! - The leader of the highest term responds, and has committed an entry in that term. A successor would
//!   have needed that entry, so it would be one of the voters that the leader knows.
//!
//! Older versions report no memberships, so the last two rules require that a member with the newest log
//! reports them. Without evidence the doubt remains.
//!
//! The member may also have voted for a new voter whose addition no other voter has received. So such a
//! candidate first sends an [`introduction`] to a majority, and the second rule then reveals it.
//!
//! The request is a pre-vote for term 0, which changes no state and which older versions also respond to.
//!
//! The Spin model in `crates/raft/model` checks these rules.
//!
//! Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", 2018.

pub(crate) mod copy;
pub(crate) mod introduction;
mod memberships;
#[cfg(test)]
mod model;
mod round;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use kvd_api::pb::kvdpeerpb as pb;
use kvd_base::ids::MemberId;
use kvd_base::tasks;
use openraft::raft::VoteRequest;

pub(crate) use self::memberships::Memberships;
use self::round::{Response, Round, Step};
use crate::adapter::type_config::{PeerNode, Vote};
use crate::context::NodeContext;
use crate::limits::Purpose;
use crate::log_store::{id_in, id_out, vote_in};
use crate::transport::codec;
use crate::wal::{self, Doubt};

/// Delay before a member that may have lost entries asks the voters again where their logs end.
const PAUSE: Duration = Duration::from_millis(100);

/// Returns the text for `Status::doubt`, which says which entries the log may have lost.
pub(crate) fn describe(doubt: Doubt) -> String {
    format!("the log may have lost {doubt}")
}

/// Does nothing unless the log may have lost entries. In that case, waits until the log is known to contain
/// every committed entry, and then lets the member vote and campaign normally again.
pub(crate) async fn run(context: Arc<NodeContext>) {
    if context.log.doubt().is_some() {
        // An error means that openraft has stopped. `watcher.rs` reports that, so a debug message is enough.
        if let Err(error) = resolve(&context).await {
            tracing::debug!(%error, "stopped before establishing whether the log has lost entries");
            return;
        }
        tracing::info!("the log contains all committed entries: this member votes again");
        context.status.send_modify(|status| status.doubt = None);
        context.allow_elections();
    }
}

async fn resolve(context: &NodeContext) -> io::Result<()> {
    let mut previous = Round::default();
    while context.log.doubt().is_some() {
        let round = ask_voters(context, &previous).await;
        let Some(doubt) = context.log.doubt() else {
            break;
        };
        match round.decide(doubt, &previous) {
            Step::Wait => {}
            Step::SpendVote(term) => {
                spend_vote(context, term).await?;
                let bound = Doubt::any_entry_of(term);
                context.log.limit_doubt(Some(bound)).await?;
            }
            Step::Limit(bound) => context.log.limit_doubt(bound).await?,
        }
        if let Some(doubt) = context.log.doubt() {
            publish(context, format!("{}; {}", describe(doubt), round.obstacle(doubt)));
            tokio::time::sleep(PAUSE).await;
        }
        previous = round;
    }
    context.log.memberships.resume().map_err(wal::Error::into_io)
}

fn publish(context: &NodeContext, doubt: String) {
    let is_news = context
        .status
        .send_if_modified(|status| status.doubt.replace(doubt.clone()).as_ref() != Some(&doubt));
    if is_news && context.refusals.allows(&doubt) {
        tracing::warn!(
            doubt,
            "this member may have lost log entries, so it votes only for candidates that are sure to \
             have them. {}",
            kvd_api::health::LOST_ENTRIES_REMEDY
        );
    }
}

/// Ensures that this member grants no further vote in `term`, and follows no leader of an earlier term.
async fn spend_vote(context: &NodeContext, term: u64) -> io::Result<()> {
    let request = VoteRequest::new(vote_in(wal::Vote::spent(term)), Some(id_in(Doubt::ANY_TERM)));
    // A rejection is fine: openraft rejects only if it has already voted in this term or a later one.
    context.vote_despite_lease(request).await.map_err(io::Error::other)?;
    Ok(())
}

async fn ask_voters(context: &NodeContext, previous: &Round) -> Round {
    let asker = context.options.member_id;
    let known = context.log.memberships.get();
    let mut memberships = known.memberships;
    memberships.merge(&previous.memberships);
    let mut others = memberships.voters();
    if !known.is_complete {
        for member in &context.options.known_peers {
            others.entry(member.id).or_insert_with(|| member.node());
        }
    }
    others.remove(&asker);
    let replies = tasks::join_all(others.iter().map(|(id, node)| ask(context, *id, node))).await;
    let own = Response {
        term: context.log.voted_term(),
        last: context.log.last(),
        synced: context.log.doubt().and_then(|doubt| doubt.synced),
        reports_memberships: true,
        has_lost_memberships: !known.is_complete,
        ..Response::default()
    };
    // Merge this member's Raft membership configurations again. They must be read after its last log ID
    // (`own.last`), so that they include every membership change up to that entry.
    memberships.merge(&context.log.memberships.get().memberships);
    let mut responses = BTreeMap::from([(asker, own)]);
    for (id, reply) in others.into_keys().zip(replies) {
        if let Some((response, theirs)) = reply {
            responses.insert(id, response);
            memberships.merge(&theirs);
        }
    }
    Round { asker, responses, memberships }
}

/// Returns a pre-vote for term 0, which asks a member about its log without changing its vote.
fn question(asker: MemberId) -> pb::VoteRequest {
    let request = VoteRequest::new(Vote::new(0, asker), None);
    codec::vote_request_out(&request, codec::VoteKind::PreVote)
}

async fn ask(
    context: &NodeContext,
    id: MemberId,
    node: &PeerNode,
) -> Option<(Response, Memberships)> {
    let peer = context.peers.get(id, node);
    let request = peer.request(question(context.options.member_id));
    let mut client = peer.client(Purpose::Control);
    let reply: pb::VoteReply = peer.call(client.request_vote(request)).await.ok()?;
    let vote = reply.vote?;
    let read_id = |id| id_out(codec::log_id_in(id));
    let memberships = reply.memberships.and_then(Memberships::from_message);
    let synced = reply.doubt.and_then(|doubt| doubt.synced).map(read_id);
    let response = Response {
        term: vote.term,
        // A committed vote for itself means that the member is the leader. A former leader that has restarted
        // does not report its vote as committed, so it does not count.
        leads: vote.committed && vote.node_id == Some(id.0),
        last: reply.last_log_id.map(read_id),
        synced,
        reports_memberships: memberships.is_some(),
        has_lost_memberships: reply.has_lost_memberships
            || memberships.is_none() && synced.is_some(),
    };
    Some((response, memberships.unwrap_or_default()))
}
