//! Batches proposals into log entries.
//!
//! ```text
//!  propose() ─▶ queue ─▶ batcher ── leads ──────▶ openraft: one entry
//!  propose() ─▶   │         ▲  └── follows ────▶ Peer.Propose ─▶ the leader's openraft
//!  propose() ─▶   │         └────── refused, or lost with its leader: again ┘
//! ```
//!
//! The batcher takes all waiting commands, up to a limit on their number and size, frames them once and
//! proposes them as one entry. It never waits for more. Only a limited number of entries may be in flight, so
//! under load the queue fills and the batches grow by themselves.
//!
//! [`in_flight`](crate::proposal::in_flight) tracks each batch until its outcome is known.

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
    /// Queues a command without waiting. Fails if the queue is full or the batcher has stopped.
    pub(crate) fn propose(&self, request_id: u64, command: Bytes, deadline: Instant) -> Result<()> {
        if self.waiting.fetch_add(1, Ordering::Relaxed) >= self.waiting_max {
            self.waiting.fetch_sub(1, Ordering::Relaxed);
            return Err(Error::Overloaded);
        }
        let proposal = Proposal { request_id, command, deadline };
        self.queue.send(proposal).map_err(|_| Error::Stopped { fault: None })
    }
}

/// The task that groups queued proposals into batches, and proposes each batch as one Raft log entry.
pub(crate) struct Batcher {
    context: Arc<NodeContext>,
    queue: mpsc::UnboundedReceiver<Proposal>,
    waiting: Arc<AtomicUsize>,
    /// Proposals that have been taken from the queue but not yet put into a batch.
    drained: VecDeque<Proposal>,
    permits: Arc<Semaphore>,
    refused: mpsc::UnboundedReceiver<Batch>,
    refuse: mpsc::UnboundedSender<Batch>,
    status: watch::Receiver<Status>,
}

/// Both ends of the proposal queue, before the receiver is handed to the batcher.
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
    /// Proposes batches until `stop` is cancelled, and then fails all waiting proposals.
    pub(crate) async fn run(context: Arc<NodeContext>, queue: Queue, stop: CancellationToken) {
        let (refuse, refused) = mpsc::unbounded_channel();
        let mut batcher = Batcher {
            queue: queue.receiver,
            waiting: queue.proposer.waiting,
            drained: VecDeque::new(),
            permits: Arc::new(Semaphore::new(context.options.inflight_max)),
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
                permit = self.permits.clone().acquire_owned() => {
                    let Ok(permit) = permit else { return };
                    match self.fill(permit).await {
                        Some(batch) => batch,
                        None => continue,
                    }
                }
            };
            self.dispatch(batch).await;
        }
    }

    /// Waits for proposals and builds a batch from them. If the leader refuses an earlier batch in the
    /// meantime, returns that batch instead, so that it is retried.
    async fn fill(&mut self, permit: OwnedSemaphorePermit) -> Option<Batch> {
        let commands_max = self.context.options.batch_commands_max;
        let mut proposals = Vec::new();
        if self.drained.is_empty() {
            tokio::select! {
                biased;
                Some(batch) = self.refused.recv() => return Some(batch),
                count = self.queue.recv_many(&mut proposals, commands_max) => if count == 0 {
                    // All proposers are gone, so wait until the batcher is stopped.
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
        debug_assert!(
            self.drained.len() <= commands_max,
            "took more than one batch from the queue"
        );
        self.frame(permit)
    }

    /// Encodes the proposals already taken from the queue as one batch. Drops those whose deadline has
    /// passed.
    fn frame(&mut self, permit: OwnedSemaphorePermit) -> Option<Batch> {
        let now = Instant::now();
        let commands_max = self.context.options.batch_commands_max;
        let bytes_max = self.context.options.batch_bytes_max;
        let expected_bytes: usize = self.drained.iter().map(framed_len).sum();
        let mut builder = CommandsBuilder::with_capacity(expected_bytes.min(bytes_max));
        let mut deadline = now;
        let mut bytes = 0;
        let mut removed = 0;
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
            removed += 1;
        }
        let waiting = self.waiting.fetch_sub(removed, Ordering::Relaxed);
        debug_assert!(waiting >= removed, "the waiting proposals are miscounted");
        debug_assert!(
            bytes <= bytes_max || builder.count() == 1,
            "the batch exceeds its size limit"
        );
        let commands = (builder.count() > 0).then(|| builder.finish())?;
        Some(Batch { commands, deadline, pause: None, _permit: permit })
    }

    /// Appends the batch locally or forwards it to the leader. Waits while there is no leader. If the task is
    /// cancelled meanwhile, the batch is reported as failed.
    async fn dispatch(&mut self, mut batch: Batch) {
        let pause = batch.pause.take();
        let deadline = batch.deadline;
        let in_flight = InFlight::new(self.context.clone(), batch, self.refuse.clone());
        if let Some(Pause { leader, end }) = pause {
            let changed = self.status.wait_for(|now| Leader::of(now) != Some(leader));
            // Retry as soon as the leader changes, or at `end`, when the delay for a refused batch is over.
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

    /// Reports all waiting proposals as failed, when the batcher stops.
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
