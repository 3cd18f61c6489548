//! Proposes a batch to the leader, and tracks it until its outcome is known.
//!
//! | The batch is | Then |
//! |---|---|
//! | applied | the state machine responds to the caller |
//! | refused, or not sent | it goes back to the batcher, which pauses |
//! | [lost](super::verdicts) with its leader | it goes back to the batcher, and to the next leader |
//! | of unknown fate | its request IDs go to [`Options::on_failed`](crate::Options) |
//!
//! The fate stays unknown if a snapshot is installed before the verdict, if the connection breaks but the
//! leader stays in office, if no successor is elected, or if the leader runs an older version that ignores
//! the batch's term. Such a batch is never proposed again, because it could then be applied twice.
//!
//! Each attempt begins by removing the commands whose callers have left. That is the only safe moment: no
//! earlier attempt can be applied, and the verdict on this one goes by the first command that remains.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use kvd_api::pb::kvdpeerpb::{ProposeOutcome, ProposeReply};
use kvd_base::ids::{MemberId, Term};
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep, timeout};

use crate::adapter::type_config::{Callback, TypeConfig};
use crate::context::NodeContext;
use crate::limits::Purpose;
use crate::options::ProposeFailure;
use crate::planted::Bug;
use crate::proposal::commands::Commands;
use crate::proposal::verdicts::{Ticket, Verdict};
use crate::status::Status;
use crate::transport::channel::{innermost, was_not_sent};
use crate::transport::client::Peer;

/// Delay before retrying a batch that the leader refused. A leader refuses if it currently has no lease from
/// a quorum, is handing over leadership, or has just lost it.
const REFUSED_PAUSE: Duration = Duration::from_millis(5);

/// Delay before retrying a batch that could not be sent to the leader.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(50);

/// A leader and its term. The same member in a later term counts as a different leader.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leader {
    pub(crate) id: MemberId,
    pub(crate) term: Term,
}

impl Leader {
    /// Returns the current leader according to `status`, or `None` if there is none.
    pub(crate) fn of(status: &Status) -> Option<Leader> {
        let term = status.term;
        status.leader.map(|id| Leader { id, term })
    }
}

/// Commands that are proposed as one entry. The batch holds a permit of the semaphore that limits the entries
/// in flight.
pub(crate) struct Batch {
    pub(crate) commands: Commands,
    /// The latest deadline among the commands. After it, no caller is waiting for the batch.
    pub(crate) deadline: Instant,
    pub(crate) pause: Option<Pause>,
    pub(crate) _permit: OwnedSemaphorePermit,
}

/// The delay before a batch that the leader refused is retried. It lasts until `end`, or until another leader
/// is elected.
pub(crate) struct Pause {
    pub(crate) leader: Leader,
    pub(crate) end: Instant,
}

/// The result of one attempt to propose a batch.
enum Outcome {
    /// The batch was or will be applied.
    Committed,
    /// This attempt will never be applied. The batch is retried after the given delay.
    Refused(Duration),
    /// The batch may or may not be applied.
    Unknown(ProposeFailure),
}

impl From<Verdict> for Outcome {
    fn from(verdict: Verdict) -> Outcome {
        match verdict {
            Verdict::Applied => Outcome::Committed,
            Verdict::Lost => Outcome::Refused(REFUSED_PAUSE),
        }
    }
}

/// A batch that is being proposed. It counts towards the limit on entries in flight until the attempt ends,
/// whatever the outcome. If it is dropped without an outcome, the node has stopped, and the batch is reported
/// as failed.
pub(crate) struct InFlight {
    context: Arc<NodeContext>,
    batch: Option<Batch>,
    refuse: mpsc::UnboundedSender<Batch>,
}

impl InFlight {
    /// If the leader refuses the batch, it is sent back to the batcher through `refuse`.
    pub(crate) fn new(
        context: Arc<NodeContext>,
        batch: Batch,
        refuse: mpsc::UnboundedSender<Batch>,
    ) -> InFlight {
        InFlight { context, batch: Some(batch), refuse }
    }

    /// Appends the batch to the log of this member, which is the `leader`.
    pub(crate) async fn append(mut self, leader: Leader) {
        if !self.context.log.has_room() {
            return self.end(leader, Outcome::Refused(REFUSED_PAUSE));
        }
        let context = Arc::clone(&self.context);
        let Some(commands) = self.wanted_commands() else {
            return self.done();
        };
        let ticket = context.verdicts.track(&commands, leader.term);
        let callback = Callback::on_complete(move |result| self.complete(leader, ticket, result));
        let write = context.raft().write(commands).with_leader(leader.term.0);
        if let Err(error) = write.responder(callback).await {
            // openraft has dropped the callback, and dropping it has already reported the batch as failed.
            tracing::debug!(%error, "cannot propose a batch");
        }
    }

    /// Handles openraft's result for a batch that was appended locally.
    fn complete(self, leader: Leader, ticket: Ticket, result: ClientWriteResult<TypeConfig>) {
        let outcome = match result {
            Ok(_) => Outcome::Committed,
            Err(ClientWriteError::ForwardToLeader(_)) => Outcome::Refused(REFUSED_PAUSE),
            // The entry was removed from this log, but another member may still have it and commit it.
            Err(ClientWriteError::LogEntryDiscarded(_)) => {
                let runtime = self.context.runtime.clone();
                return drop(runtime.spawn(async move {
                    let limit = self.context.limits.verdict();
                    let verdict = timeout(limit, ticket.verdict()).await.ok().flatten();
                    let unknown = Outcome::Unknown(ProposeFailure::LeaderChanged);
                    self.end(leader, verdict.map_or(unknown, Outcome::from));
                }));
            }
            Err(error) => {
                tracing::error!(%error, "openraft refused a batch of commands");
                Outcome::Unknown(ProposeFailure::Dropped)
            }
        };
        self.end(leader, outcome);
    }

    /// Sends the batch to the `leader`, and waits until its reply or the local log shows the outcome.
    pub(crate) async fn forward(mut self, leader: Leader) {
        let context = Arc::clone(&self.context);
        let Some(peer) = context.peer(leader.id) else {
            return self.end(leader, Outcome::Refused(UNREACHABLE_PAUSE));
        };
        if !peer.is_open(Purpose::Forward) && !Box::pin(connect(&context, &peer, leader)).await {
            return self.end(leader, Outcome::Refused(UNREACHABLE_PAUSE));
        }
        let Some(commands) = self.wanted_commands() else {
            return self.done();
        };
        let term = peer.checks_terms().then_some(leader.term);
        let ticket = term.map(|term| context.verdicts.track(&commands, term));
        let mut reply = pin!(peer.forwards.propose(commands.as_bytes().clone(), term));
        let mut has_reply = false;
        let reply_outcome = async {
            let reply = (&mut reply).await;
            has_reply = true;
            read_reply(&context, &peer, leader, reply).await
        };
        let patience = match ticket {
            Some(_) => context.limits.verdict(),
            None => context.limits.response_timeout(),
        };
        let outcome = tokio::select! {
            biased;
            outcome = reply_outcome => outcome,
            verdict = verdict(ticket) => verdict.into(),
            () = deposed(&context, leader, patience) => Outcome::Unknown(ProposeFailure::LeaderChanged),
        };
        let is_reply_due = !has_reply && matches!(outcome, Outcome::Committed);
        self.end(leader, outcome);
        if is_reply_due {
            // The entry was applied before the reply arrived. Wait for the reply instead of cancelling the
            // call, because a server closes a connection on which many calls are cancelled.
            drop(timeout(context.limits.response_timeout(), reply).await);
        }
    }

    /// Fails the abandoned commands of the batch. Returns the others, or `None` if there are none.
    fn wanted_commands(&mut self) -> Option<Commands> {
        let commands = &mut self.batch.as_mut()?.commands;
        let now = Instant::now();
        let is_abandoned = &self.context.options.is_abandoned;
        // An applied command has no caller either, which would hide that bug.
        let ids = commands.remove(|id| is_abandoned(id, now) && !Bug::OverlookedBatch.is_planted());
        self.context.proposals_failed(&ids, ProposeFailure::Dropped);
        commands.first_id().map(|_| commands.clone())
    }

    /// Drops the batch without reporting a failure, because no caller is waiting for it.
    pub(crate) fn done(mut self) {
        self.batch = None;
    }

    fn end(mut self, leader: Leader, outcome: Outcome) {
        let Some(mut batch) = self.batch.take() else {
            return;
        };
        match outcome {
            Outcome::Committed => {}
            Outcome::Refused(pause) => {
                let end = Instant::now() + pause;
                batch.pause = Some(Pause { leader, end });
                // If the batcher has stopped, keep the batch, so that `drop` reports it as failed.
                self.batch = self.refuse.send(batch).err().map(|error| error.0);
            }
            Outcome::Unknown(failure) => {
                let ids = batch.commands.request_ids();
                self.context.proposals_failed(&ids, failure);
            }
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if let Some(batch) = self.batch.take() {
            self.context.proposals_failed(&batch.commands.request_ids(), ProposeFailure::Stopped);
        }
    }
}

/// Opens the connection for proposals, so that a batch does not wait for it where its commands can no longer
/// be removed. Returns false if that fails or the leader changes.
async fn connect(context: &NodeContext, peer: &Peer, leader: Leader) -> bool {
    tokio::select! {
        result = peer.open(Purpose::Forward) => result.inspect_err(|status| peer.failed(status)).is_ok(),
        () = deposed(context, leader, Duration::ZERO) => false,
    }
}

/// Translates the leader's reply into an outcome. If the reply is inconclusive, first waits for as long as
/// the log may still show whether the batch was applied.
async fn read_reply(
    context: &NodeContext,
    peer: &Peer,
    leader: Leader,
    reply: Result<ProposeReply, tonic::Status>,
) -> Outcome {
    let failure = match reply {
        Ok(reply) => {
            peer.note_response();
            match reply.outcome() {
                ProposeOutcome::ProposeCommitted => return Outcome::Committed,
                ProposeOutcome::ProposeRefused => return Outcome::Refused(REFUSED_PAUSE),
                ProposeOutcome::ProposeLost => ProposeFailure::LeaderChanged,
            }
        }
        Err(status) => {
            peer.failed(&status);
            if was_not_sent(&status) || status.code() == tonic::Code::FailedPrecondition {
                return Outcome::Refused(UNREACHABLE_PAUSE);
            }
            let error = innermost(&status);
            tracing::debug!(
                error,
                "lost the leader's response to a proposal: it may or may not be applied"
            );
            ProposeFailure::ConnectionLost
        }
    };
    // Keep waiting while the leader is silent or has changed, because a new leader may still commit the
    // batch. If the old leader runs an older version of kvd, the log cannot reveal the batch's outcome, so
    // give up after the first sleep.
    let wait = context.options.election / 2;
    loop {
        sleep(wait).await;
        let is_heard = context.contact.age().is_some_and(|age| age < wait / 2);
        let stays = is_heard && Leader::of(&context.status.borrow()) == Some(leader);
        if stays || !peer.checks_terms() {
            return Outcome::Unknown(failure);
        }
    }
}

/// Waits until the log shows whether the batch was applied or lost. Never returns if that cannot be
/// determined.
async fn verdict(ticket: Option<Ticket>) -> Verdict {
    if let Some(ticket) = ticket
        && let Some(verdict) = ticket.verdict().await
    {
        return verdict;
    }
    pending().await
}

/// Returns when `leader` has lost leadership, and `patience` has passed since.
async fn deposed(context: &NodeContext, leader: Leader, patience: Duration) {
    let mut status = context.status.subscribe();
    // An error means that the node has stopped. The call to the leader then fails, too.
    let _ = status.wait_for(|now| Leader::of(now) != Some(leader)).await;
    sleep(patience).await;
}
