//! Batches proposals into log entries.
//!
//! ```text
//!  propose() ─▶ queue ─▶ batcher ── leads ──────▶ openraft: one entry
//!  propose() ─▶   │         ▲  └── follows ────▶ Peer.Propose ─▶ the leader's openraft
//!  propose() ─▶   │         └────── refused, so not appended: try again ────┘
//! ```
//!
//! The batcher takes all waiting commands, up to a number of commands and bytes, frames them once
//! and proposes them as one entry. It never waits for more. Only a limited number of entries may be
//! in flight, so under load the queue fills and the batches grow by themselves.
//!
//! An entry that may have been appended is never proposed again, because it could then be applied
//! twice. Either it is applied and the state machine answers, or its request IDs go to
//! [`Options::on_failed`](crate::Options).

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kvd_api::pb::kvdpeerpb as pb;
use openraft::errors::ClientWriteError;
use openraft::raft::ClientWriteResult;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::commands::{Commands, CommandsBuilder, FRAME_HEADER_BYTES};
use crate::context::NodeContext;
use crate::error::{Error, Result};
use crate::options::{Options, ProposeFailure};
use crate::status::Status;
use crate::transport::channel::{innermost, was_not_sent};
use crate::type_config::{Callback, TypeConfig};

/// Delay before a batch that a leader refused is tried again. A leader refuses if it has no lease
/// from a quorum at the moment, is handing over leadership, or has just lost it.
const REFUSED_PAUSE: Duration = Duration::from_millis(5);

/// Delay before a batch that could not be sent to the leader is tried again.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(50);

struct Proposal {
    request_id: u64,
    command: Bytes,
    deadline: Instant,
}

/// Puts proposals into the queue. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::UnboundedSender<Proposal>,
    waiting: Arc<AtomicUsize>,
    waiting_max: usize,
}

impl Proposer {
    /// Puts a command into the queue. Never waits.
    pub(crate) fn propose(&self, request_id: u64, command: Bytes, deadline: Instant) -> Result<()> {
        if self.waiting.fetch_add(1, Ordering::Relaxed) >= self.waiting_max {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            return Err(Error::Overloaded);
        }
        let proposal = Proposal {
            request_id,
            command,
            deadline,
        };
        self.queue
            .send(proposal)
            .map_err(|_| Error::Stopped { fault: None })
    }
}

/// Commands that are proposed as one entry, with the slot that allows the entry to be in flight.
struct Batch {
    commands: Commands,
    /// The latest deadline of its commands. No caller waits after it.
    deadline: Instant,
    /// Earliest time for the next try, after a refusal.
    not_before: Option<Instant>,
    _slot: OwnedSemaphorePermit,
}

/// The task that takes proposals out of the queue.
pub(crate) struct Batcher {
    context: Arc<NodeContext>,
    queue: mpsc::UnboundedReceiver<Proposal>,
    waiting: Arc<AtomicUsize>,
    /// Proposals taken from the queue but not in a batch.
    drained: VecDeque<Proposal>,
    slots: Arc<Semaphore>,
    refused: mpsc::UnboundedReceiver<Batch>,
    refuse: mpsc::UnboundedSender<Batch>,
    status: watch::Receiver<Status>,
}

/// The two ends of the queue. It exists before the node that proposals go to.
pub(crate) struct Queue {
    pub(crate) proposer: Proposer,
    receiver: mpsc::UnboundedReceiver<Proposal>,
}

impl Queue {
    pub(crate) fn new(options: &Options) -> Queue {
        let (queue, receiver) = mpsc::unbounded_channel();
        let waiting = Arc::new(AtomicUsize::new(0));
        let proposer = Proposer {
            queue,
            waiting,
            waiting_max: options.queue_max,
        };
        Queue { proposer, receiver }
    }
}

impl Batcher {
    /// Runs until `stop`.
    pub(crate) async fn run(context: Arc<NodeContext>, queue: Queue, stop: CancellationToken) {
        let (refuse, refused) = mpsc::unbounded_channel();
        let mut batcher = Batcher {
            queue: queue.receiver,
            waiting: queue.proposer.waiting,
            drained: VecDeque::new(),
            slots: Arc::new(Semaphore::new(context.options.inflight_max)),
            refused,
            refuse,
            status: context.status.subscribe(),
            context,
        };
        stop.run_until_cancelled(batcher.propose_batches()).await;
        batcher.fail_all();
    }

    async fn propose_batches(&mut self) {
        loop {
            let batch = tokio::select! {
                biased;
                Some(batch) = self.refused.recv() => batch,
                slot = self.slots.clone().acquire_owned() => {
                    let Ok(slot) = slot else { return };
                    match self.fill(slot).await {
                        Some(batch) => batch,
                        None => continue,
                    }
                }
            };
            self.dispatch(batch).await;
        }
    }

    /// Waits for proposals and frames them. Returns a refused batch instead if one comes back
    /// first.
    async fn fill(&mut self, slot: OwnedSemaphorePermit) -> Option<Batch> {
        let most = self.context.options.batch_commands_max;
        let mut taken = Vec::new();
        if self.drained.is_empty() {
            tokio::select! {
                biased;
                Some(batch) = self.refused.recv() => return Some(batch),
                count = self.queue.recv_many(&mut taken, most) => if count == 0 {
                    // Every handle is dropped, so no proposal will come.
                    std::future::pending::<()>().await;
                },
            }
        } else {
            while self.drained.len() + taken.len() < most {
                let Ok(proposal) = self.queue.try_recv() else {
                    break;
                };
                taken.push(proposal);
            }
        }
        self.drained.extend(taken);
        self.frame(slot)
    }

    /// Frames the drained proposals into one batch. Drops those whose deadline has passed.
    fn frame(&mut self, slot: OwnedSemaphorePermit) -> Option<Batch> {
        let now = Instant::now();
        let (commands_max, bytes_max) = (
            self.context.options.batch_commands_max,
            self.context.options.batch_bytes_max,
        );
        let framed_len = |proposal: &Proposal| FRAME_HEADER_BYTES + proposal.command.len();
        let expected: usize = self.drained.iter().map(framed_len).sum();
        let mut builder = CommandsBuilder::with_capacity(expected.min(bytes_max));
        let mut deadline = now;
        let mut bytes = 0;
        let mut left = 0;
        while let Some(proposal) = self.drained.front() {
            let len = framed_len(proposal);
            let full = builder.count() >= commands_max || bytes + len > bytes_max;
            if full && builder.count() > 0 {
                break;
            }
            if proposal.deadline > now {
                builder.push(proposal.request_id, &proposal.command);
                deadline = deadline.max(proposal.deadline);
                bytes += len;
            }
            self.drained.pop_front();
            left += 1;
        }
        self.waiting.fetch_sub(left, Ordering::Relaxed);
        let commands = (builder.count() > 0).then(|| builder.finish())?;
        Some(Batch {
            commands,
            deadline,
            not_before: None,
            _slot: slot,
        })
    }

    /// Proposes the batch here or through the leader. Waits while there is no leader. If the task
    /// is cancelled during that time, the batch is reported as failed.
    async fn dispatch(&mut self, mut batch: Batch) {
        let not_before = batch.not_before.take();
        let deadline = batch.deadline;
        let under_way = InFlight::new(self.context.clone(), batch, self.refuse.clone());
        if let Some(not_before) = not_before {
            tokio::time::sleep_until(not_before).await;
        }
        loop {
            if deadline <= Instant::now() {
                return under_way.done();
            }
            let leader = self.status.borrow_and_update().leader;
            match leader {
                Some(leader) if leader == self.context.options.member_id => {
                    return self.write(under_way).await;
                }
                Some(leader) => {
                    let context = self.context.clone();
                    tokio::spawn(async move { forward(&context, under_way, leader).await });
                    return;
                }
                None => match tokio::time::timeout_at(deadline, self.status.changed()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return, // Stopped: dropping `under_way` reports the batch.
                    Err(_) => return under_way.done(),
                },
            }
        }
    }

    async fn write(&self, under_way: InFlight) {
        if !self.context.log.has_room() {
            return under_way.refused(REFUSED_PAUSE);
        }
        let commands = under_way.commands();
        let callback = Callback::on_complete(|result| under_way.complete(result));
        if let Err(error) = self
            .context
            .raft()
            .client_write_ff(commands, Some(callback))
            .await
        {
            // openraft dropped the callback, which reported the batch as failed.
            tracing::debug!(%error, "cannot propose a batch");
        }
    }

    /// Reports everything that waits as failed, at the end.
    fn fail_all(&mut self) {
        self.queue.close();
        let mut ids: Vec<u64> = self.drained.drain(..).map(|p| p.request_id).collect();
        while let Ok(proposal) = self.queue.try_recv() {
            ids.push(proposal.request_id);
        }
        self.refused.close();
        while let Ok(batch) = self.refused.try_recv() {
            ids.extend(batch.commands.request_ids());
        }
        self.context.proposals_failed(&ids, ProposeFailure::Stopped);
    }
}

/// Sends a batch to the leader and handles the leader's answer.
async fn forward(context: &NodeContext, under_way: InFlight, leader: u64) {
    let Some(peer) = context.peer(leader) else {
        return under_way.refused(UNREACHABLE_PAUSE);
    };
    let commands = under_way.commands().as_bytes().clone();
    let reply = tokio::select! {
        reply = peer.forwards.propose(commands) => reply,
        () = deposed(context, leader) => return under_way.fail(ProposeFailure::LeaderChanged),
    };
    match reply {
        Ok(reply) => {
            peer.answered();
            match reply.outcome() {
                pb::ProposeOutcome::ProposeCommitted => under_way.done(),
                pb::ProposeOutcome::ProposeRefused => under_way.refused(REFUSED_PAUSE),
                pb::ProposeOutcome::ProposeLost => {
                    wait_for_successor(context).await;
                    under_way.fail(ProposeFailure::LeaderChanged);
                }
            }
        }
        Err(status) => {
            peer.failed(&status);
            if was_not_sent(&status) || status.code() == tonic::Code::FailedPrecondition {
                under_way.refused(UNREACHABLE_PAUSE);
            } else {
                let error = innermost(&status);
                tracing::debug!(error, "lost the leader's answer to a proposal");
                if context.status.borrow().leader != Some(leader) {
                    wait_for_successor(context).await;
                }
                under_way.fail(ProposeFailure::ConnectionLost);
            }
        }
    }
}

/// Gives a new leader time to commit a batch that the old one has handed over. The old one may stop before it
/// learns of that. The state machine then answers the callers, and a later failure finds none.
async fn wait_for_successor(context: &NodeContext) {
    tokio::time::sleep(context.options.election / 2).await;
}

/// Returns one election timeout after `leader` has lost leadership. No answer comes after that. A
/// leader that hands over answers sooner.
async fn deposed(context: &NodeContext, leader: u64) {
    let mut status = context.status.subscribe();
    // An error means that the node has stopped. The call to the leader then fails, too.
    let _ = status
        .wait_for(|status| status.leader != Some(leader))
        .await;
    tokio::time::sleep(context.options.election).await;
}

/// A batch that is being proposed. Its slot becomes free however that ends. If it is dropped
/// without an outcome, the node has stopped, and the batch is reported as failed.
struct InFlight {
    context: Arc<NodeContext>,
    batch: Option<Batch>,
    refuse: mpsc::UnboundedSender<Batch>,
}

impl InFlight {
    fn new(
        context: Arc<NodeContext>,
        batch: Batch,
        refuse: mpsc::UnboundedSender<Batch>,
    ) -> InFlight {
        InFlight {
            context,
            batch: Some(batch),
            refuse,
        }
    }

    fn commands(&self) -> Commands {
        self.batch
            .as_ref()
            .map(|batch| batch.commands.clone())
            .unwrap_or_default()
    }

    /// Handles openraft's answer to a proposal on this member.
    fn complete(self, result: ClientWriteResult<TypeConfig>) {
        match result {
            Ok(_) => self.done(),
            Err(ClientWriteError::ForwardToLeader(_)) => self.refused(REFUSED_PAUSE),
            Err(ClientWriteError::LogEntryDiscarded(_)) => {
                self.fail(ProposeFailure::LeaderChanged);
            }
            Err(error) => {
                tracing::error!(%error, "openraft refused a batch of commands");
                self.fail(ProposeFailure::Dropped);
            }
        }
    }

    /// Ends the proposal without a report: it was or will be applied and the state machine answers,
    /// or its deadline has passed.
    fn done(mut self) {
        self.batch = None;
    }

    /// Returns the batch to the batcher. The leader refused it, so it was not appended and can be
    /// proposed again.
    fn refused(mut self, pause: Duration) {
        let Some(mut batch) = self.batch.take() else {
            return;
        };
        batch.not_before = Some(Instant::now() + pause);
        if let Err(mpsc::error::SendError(batch)) = self.refuse.send(batch) {
            self.context
                .proposals_failed(&batch.commands.request_ids(), ProposeFailure::Stopped);
        }
    }

    fn fail(mut self, failure: ProposeFailure) {
        if let Some(batch) = self.batch.take() {
            self.context
                .proposals_failed(&batch.commands.request_ids(), failure);
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        if let Some(batch) = self.batch.take() {
            self.context
                .proposals_failed(&batch.commands.request_ids(), ProposeFailure::Stopped);
        }
    }
}
