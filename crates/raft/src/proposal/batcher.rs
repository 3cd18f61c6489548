//! Batches proposals into log entries.
//!
//! ```text
//!  propose() ─▶ queue ─▶ batcher ── leads ──────▶ openraft: one entry
//!  propose() ─▶   │         ▲  └── follows ────▶ Peer.Propose ─▶ the leader's openraft
//!  propose() ─▶   │         └────── refused, or lost with its leader: again ┘
//! ```
//!
//! The batcher takes all waiting commands, up to a number of commands and bytes, frames them once
//! and proposes them as one entry. It never waits for more. Only a limited number of entries may be
//! in flight, so under load the queue fills and the batches grow by themselves.
//!
//! [`in_flight`](crate::proposal::in_flight) follows each batch to its end.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::context::NodeContext;
use crate::error::{Error, Result};
use crate::options::{Options, ProposeFailure};
use crate::proposal::commands::{CommandsBuilder, FRAME_HEADER_BYTES};
use crate::proposal::in_flight::{Batch, InFlight, Leader, Pause};
use crate::status::Status;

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
        let proposal = Proposal { request_id, command, deadline };
        self.queue.send(proposal).map_err(|_| Error::Stopped { fault: None })
    }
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
        let proposer = Proposer { queue, waiting, waiting_max: options.queue_max };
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
        let commands_max = self.context.options.batch_commands_max;
        let mut proposals = Vec::new();
        if self.drained.is_empty() {
            tokio::select! {
                biased;
                Some(batch) = self.refused.recv() => return Some(batch),
                count = self.queue.recv_many(&mut proposals, commands_max) => if count == 0 {
                    // Every handle is dropped, so no proposal will come.
                    std::future::pending::<()>().await;
                },
            }
        } else {
            while self.drained.len() + proposals.len() < commands_max {
                let Ok(proposal) = self.queue.try_recv() else {
                    break;
                };
                proposals.push(proposal);
            }
        }
        self.drained.extend(proposals);
        self.frame(slot)
    }

    /// Frames the drained proposals into one batch. Drops those whose deadline has passed.
    fn frame(&mut self, slot: OwnedSemaphorePermit) -> Option<Batch> {
        let now = Instant::now();
        let commands_max = self.context.options.batch_commands_max;
        let bytes_max = self.context.options.batch_bytes_max;
        let expected_bytes: usize = self.drained.iter().map(framed_len).sum();
        let mut builder = CommandsBuilder::with_capacity(expected_bytes.min(bytes_max));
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
        Some(Batch { commands, deadline, pause: None, _slot: slot })
    }

    /// Proposes the batch here or through the leader. Waits while there is no leader. If the task
    /// is cancelled during that time, the batch is reported as failed.
    async fn dispatch(&mut self, mut batch: Batch) {
        let pause = batch.pause.take();
        let deadline = batch.deadline;
        let in_flight = InFlight::new(self.context.clone(), batch, self.refuse.clone());
        if let Some(Pause { leader, end }) = pause {
            let changed = self.status.wait_for(|now| Leader::of(now) != Some(leader));
            // The pause ends either way.
            drop(timeout_at(end, changed).await);
        }
        loop {
            if deadline <= Instant::now() {
                return in_flight.done();
            }
            let leader = Leader::of(&self.status.borrow_and_update());
            match leader {
                Some(leader) if leader.id == self.context.options.member_id => {
                    return in_flight.append(leader).await;
                }
                Some(leader) => return drop(tokio::spawn(in_flight.forward(leader))),
                None => match timeout_at(deadline, self.status.changed()).await {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return, // Stopped: dropping `in_flight` reports the batch.
                    Err(_) => return in_flight.done(),
                },
            }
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

fn framed_len(proposal: &Proposal) -> usize {
    FRAME_HEADER_BYTES + proposal.command.len()
}
