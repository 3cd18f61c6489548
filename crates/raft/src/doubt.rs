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
//! The question is a pre-vote for term 0, which changes nothing and which older versions answer, too.
//!
//! Source: Alagappan et al., "Protocol-Aware Recovery for Consensus-Based Storage", 2018.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kvd_api::pb::kvdpeerpb as pb;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::raft::VoteRequest;

use crate::context::NodeContext;
use crate::limits::Purpose;
use crate::log_store::{id_in, id_out, vote_in};
use crate::transport::codec;
use crate::type_config::Vote;
use crate::wal::{self, Doubt, LogId};

/// Pause between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(100);

/// A voter's answer to the question where its log ends.
#[derive(Debug, Clone, Copy, Default)]
struct Answer {
    term: u64,
    leads: bool,
    last: Option<LogId>,
    /// The last entry that it had synced, if it is in doubt itself.
    synced: Option<LogId>,
    /// True for a version that does not catch up a follower whose log has gone back.
    is_old: bool,
}

/// The answers of one round.
#[derive(Debug, Default)]
struct Round {
    /// This member's own answer is among them.
    answers: Vec<Answer>,
    silent: Vec<u64>,
    /// False if this member does not know the voters.
    knows_voters: bool,
}

impl Round {
    /// Returns the leader of `term` or a later one.
    fn leader(&self, term: u64) -> Option<&Answer> {
        self.answers.iter().find(|it| it.leads && it.term >= term)
    }

    fn is_complete(&self) -> bool {
        self.knows_voters && self.silent.is_empty()
    }

    fn newest(&self) -> Option<LogId> {
        self.answers.iter().filter_map(|answer| answer.last).max()
    }

    /// Returns true if a majority had synced an entry that no voter has.
    fn has_majority_lost(&self) -> bool {
        let losers = self.answers.iter().filter(|it| it.synced > self.newest());
        self.is_complete() && 2 * losers.count() > self.answers.len()
    }

    /// Describes what the doubt waits for.
    fn obstacle(&self, doubt: Doubt) -> String {
        if self.has_majority_lost() {
            return "a majority has lost entries that no member has, so the cluster cannot continue".into();
        }
        let silent = Vec::from_iter(self.silent.iter().map(|id| format!("{id:x}"))).join(", ");
        match (silent.is_empty(), doubt.has_lost_vote()) {
            (true, _) => "it waits for a leader".into(),
            (false, true) => format!("it waits for an answer of {silent}"),
            (false, false) => format!("it waits for a leader, or for an answer of {silent}"),
        }
    }
}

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
        tracing::info!("the log lacks no committed entry: this member votes again");
        context.status.send_modify(|status| status.doubt = None);
        context.allow_elections();
    }
}

async fn resolve(context: &NodeContext) -> io::Result<()> {
    let mut first_term = context.log.voted_term();
    let mut previous = Round::default();
    let mut progress = (context.log.last(), Instant::now());
    while context.log.doubt().is_some() {
        let round = ask_voters(context).await;
        let Some(doubt) = context.log.doubt() else {
            break;
        };
        let is_decided = round.is_complete() && !round.has_majority_lost();
        if doubt.has_lost_vote() {
            if is_decided {
                first_term = round.answers.iter().map(|it| it.term).max().unwrap_or(0);
                spend_vote(context, first_term).await?;
                let bound = Doubt::any_entry_of(first_term);
                context.log.limit_doubt(Some(bound)).await?;
            }
        } else if let Some(leader) = round.leader(doubt.bound.term) {
            context.log.limit_doubt(leader.last).await?;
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
        } else if is_decided && (previous.is_complete() || round.answers.len() == 1) {
            let newest = round.newest().max(previous.newest());
            context.log.limit_doubt(newest).await?;
        }
        if let Some(doubt) = context.log.doubt() {
            publish(
                context,
                format!("{}; {}", describe(doubt), round.obstacle(doubt)),
            );
            tokio::time::sleep(PAUSE).await;
        }
        previous = round;
    }
    Ok(())
}

fn publish(context: &NodeContext, doubt: String) {
    let is_news = context
        .status
        .send_if_modified(|status| status.doubt.replace(doubt.clone()).as_ref() != Some(&doubt));
    if is_news && context.refusals.allows(&doubt) {
        tracing::warn!(
            doubt,
            "this member does not vote for a log that may lack its entries. Start the other \
             members. If they are lost for good, or a majority has lost entries, restore a backup, \
             or start the member with the newest log once with --force-new-cluster"
        );
    }
}

/// Makes sure that this member grants no further vote in `term`, and follows no leader of an earlier one.
async fn spend_vote(context: &NodeContext, term: u64) -> io::Result<()> {
    let request = VoteRequest {
        vote: vote_in(wal::Vote::spent(term)),
        last_log_id: Some(id_in(Doubt::ANY_TERM)),
        leadership_transfer: true,
    };
    // openraft refuses only if it has a vote in this term or a later one.
    let reply = context.raft().vote(request).await;
    reply.map(drop).map_err(io::Error::other)
}

async fn ask_voters(context: &NodeContext) -> Round {
    let me = context.options.member_id;
    let mut voters: BTreeSet<u64> = {
        let metrics = context.raft().server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.voter_ids().collect()
    };
    let knows_voters = !voters.is_empty();
    voters.remove(&me);
    let answers = join_all(voters.iter().map(|id| ask(context, *id))).await;
    let silent = voters.iter().zip(&answers).filter(|(_, it)| it.is_none());
    let own = Answer {
        term: context.log.voted_term(),
        last: context.log.last(),
        synced: context.log.doubt().and_then(|doubt| doubt.synced),
        ..Answer::default()
    };
    Round {
        silent: silent.map(|(id, _)| *id).collect(),
        answers: answers.into_iter().flatten().chain([own]).collect(),
        knows_voters,
    }
}

async fn ask(context: &NodeContext, id: u64) -> Option<Answer> {
    let peer = context.peer(id)?;
    let question = VoteRequest::new(Vote::new(0, context.options.member_id), None);
    let request = peer.request(codec::vote_request_out(&question, true));
    let mut client = peer.client(Purpose::Control);
    let reply: pb::VoteReply = peer.call(client.request_vote(request)).await.ok()?;
    let vote = reply.vote?;
    let read_id = |id| id_out(codec::log_id_in(id));
    Some(Answer {
        term: vote.term,
        // A member that has restarted does not call its own vote committed.
        leads: vote.committed && vote.node_id == Some(id),
        last: reply.last_log_id.map(read_id),
        synced: reply.doubt.and_then(|doubt| doubt.synced).map(read_id),
        is_old: reply.doubt.is_none(),
    })
}
