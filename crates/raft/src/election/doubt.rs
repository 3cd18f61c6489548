//! Keeps a member that may have lost acknowledged entries from doing harm, and ends its doubt.
//!
//! A log that was torn or damaged has a [`Doubt`]: a *bound* above all entries that it may have had. The
//! member acts as if its log ended there. It votes only for a candidate whose log reaches the bound, and does
//! not campaign. It follows a leader as usual, and the doubt ends when its own log reaches the bound. Any
//! entry of a later term does.
//!
//! The member asks the other voters where their logs end, to lower the bound:
//!
//! - The leader of the bound's term has every entry that it has sent. So its last entry is a bound.
//! - If all other voters answer, the last entry that any of them has is a bound. A later entry was on no
//!   majority, unless a majority knows that it has lost synced entries. Then the doubt stays.
//!
//! The second rule needs two rounds. A leader may count an old acknowledgement of this member until it has
//! answered the first, and only the second shows all that it committed that way.
//!
//! A member that has lost its vote takes no part at all. Each candidate stores its vote before it asks for
//! others. So the member waits for the terms of all other voters, and gives up its vote in the highest.
//!
//! # The voters
//!
//! The lost entries may have changed the voters, so neither the rest of the log, nor the store, nor the flags
//! tell them. Each answer carries [`Memberships`], and *all voters* are those of the newest committed
//! membership in any answer, and of each later one. Older ones do not matter: their entries precede a
//! committed entry that the answering member has.
//!
//! All who answer may have missed a change. If A and B add C, then A and C can commit without B. So the
//! member also needs evidence that no unknown membership has counted it. One of these suffices:
//!
//! - It remembers each membership that it has acknowledged, by the [`copy`] beside its vote. An older version
//!   does not keep that copy, and voids it by writing the vote.
//! - In each known membership, fewer than half of the voters may have forgotten one. A change adds or removes
//!   one voter, so a quorum of the next membership has at least half of this one's voters. One of them would
//!   have told it.
//! - The leader of the highest term answers. A successor would have needed one of its voters.
//!
//! Older versions tell no memberships, so the last two need an answer of this version from the newest log.
//! Without evidence the doubt stays.
//!
//! The question is a pre-vote for term 0, which changes nothing and which older versions answer, too.
//!
//! Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", 2018.

pub(crate) mod copy;
mod memberships;
#[cfg(test)]
mod model;
mod round;

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use kvd_api::pb::kvdpeerpb as pb;
use kvd_base::ids::MemberId;
use kvd_base::tasks;
use openraft::raft::VoteRequest;

pub(crate) use self::memberships::Memberships;
use self::round::{Answer, Round, Step};
use crate::adapter::type_config::{PeerNode, Vote};
use crate::context::NodeContext;
use crate::limits::Purpose;
use crate::log_store::{id_in, id_out, vote_in};
use crate::transport::codec;
use crate::wal::{self, Doubt};

/// Pause between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(100);

/// Describes a doubt for the status.
pub(crate) fn describe(doubt: Doubt) -> String {
    format!("the log may have lost {doubt}")
}

/// Runs until it is cancelled.
pub(crate) async fn run(context: Arc<NodeContext>) {
    if context.log.doubt().is_some() {
        // After an error consensus has stopped, which the watcher reports.
        if let Err(error) = resolve(&context).await {
            tracing::debug!(%error, "the doubt about the log was not resolved");
            return;
        }
        tracing::info!("the log contains all committed entries: this member votes again");
        context.status.send_modify(|status| status.doubt = None);
        context.allow_elections();
    }
}

async fn resolve(context: &NodeContext) -> io::Result<()> {
    let mut first_term = context.log.voted_term();
    let mut previous = Round::default();
    let mut progress = (context.log.last(), Instant::now());
    while context.log.doubt().is_some() {
        let round = ask_voters(context, &previous).await;
        let Some(doubt) = context.log.doubt() else {
            break;
        };
        match round.decide(doubt, &previous) {
            Step::Wait => {}
            Step::SpendVote(term) => {
                first_term = term;
                spend_vote(context, term).await?;
                let bound = Doubt::any_entry_of(term);
                context.log.limit_doubt(Some(bound)).await?;
            }
            Step::Limit(bound) => context.log.limit_doubt(bound).await?,
        }
        if let Some(leader) = round.leader(doubt.bound.term) {
            if progress.0 != context.log.last() {
                progress = (context.log.last(), Instant::now());
            }
            let is_stuck = progress.1.elapsed() > context.options.election;
            if leader.is_old && leader.term <= first_term && is_stuck {
                tracing::warn!(
                    "the leader runs a version that cannot catch this member up in its term: ending the term"
                );
                spend_vote(context, leader.term + 1).await?;
            }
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
            "this member does not vote for a log that may lack its entries. {}",
            kvd_api::health::DOUBT_REMEDY
        );
    }
}

/// Makes sure that this member grants no further vote in `term`, and follows no leader of an earlier one.
async fn spend_vote(context: &NodeContext, term: u64) -> io::Result<()> {
    let request = VoteRequest::new(vote_in(wal::Vote::spent(term)), Some(id_in(Doubt::ANY_TERM)));
    // openraft refuses only if it has a vote in this term or a later one.
    let reply = context.vote_despite_lease(request).await;
    reply.map(drop).map_err(io::Error::other)
}

async fn ask_voters(context: &NodeContext, previous: &Round) -> Round {
    let asker = context.options.member_id;
    let recollection = context.log.memberships.get();
    let mut memberships = recollection.memberships;
    memberships.merge(&previous.memberships);
    let mut others = memberships.voters();
    if !recollection.is_whole {
        for member in &context.options.known_peers {
            others.entry(member.id).or_insert_with(|| member.node());
        }
    }
    others.remove(&asker);
    let replies = tasks::join_all(others.iter().map(|(id, node)| ask(context, *id, node))).await;
    let own = Answer {
        term: context.log.voted_term(),
        last: context.log.last(),
        synced: context.log.doubt().and_then(|doubt| doubt.synced),
        tells_memberships: true,
        has_lost_memberships: !recollection.is_whole,
        ..Answer::default()
    };
    // Read after the log's end, so that they cover it.
    memberships.merge(&context.log.memberships.get().memberships);
    let mut answers = BTreeMap::from([(asker, own)]);
    for (id, reply) in others.into_keys().zip(replies) {
        if let Some((answer, theirs)) = reply {
            answers.insert(id, answer);
            memberships.merge(&theirs);
        }
    }
    Round { asker, answers, memberships }
}

async fn ask(
    context: &NodeContext,
    id: MemberId,
    node: &PeerNode,
) -> Option<(Answer, Memberships)> {
    let peer = context.peers.get(id, node);
    let question = VoteRequest::new(Vote::new(0, context.options.member_id), None);
    let request = peer.request(codec::vote_request_out(&question, codec::VoteKind::PreVote));
    let mut client = peer.client(Purpose::Control);
    let reply: pb::VoteReply = peer.call(client.request_vote(request)).await.ok()?;
    let vote = reply.vote?;
    let read_id = |id| id_out(codec::log_id_in(id));
    let memberships = reply.memberships.and_then(Memberships::from_message);
    let synced = reply.doubt.and_then(|doubt| doubt.synced).map(read_id);
    let answer = Answer {
        term: vote.term,
        // A member that has restarted does not call its own vote committed.
        leads: vote.committed && vote.node_id == Some(id.0),
        last: reply.last_log_id.map(read_id),
        synced,
        is_old: reply.doubt.is_none(),
        tells_memberships: memberships.is_some(),
        has_lost_memberships: reply.has_lost_memberships
            || memberships.is_none() && synced.is_some(),
    };
    Some((answer, memberships.unwrap_or_default()))
}
