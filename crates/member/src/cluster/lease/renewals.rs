//! Records renewals on a quorum, so that a lease's remaining time survives a failover.
//!
//! A renewal is not written to the log, and only the leader acts on it. But a quorum records it in memory
//! before it is acknowledged ([`note`]), and a new leader asks a quorum for those records ([`recall`]). Any
//! two quorums overlap, so the new leader learns of every acknowledged renewal.
//!
//! ```text
//!   renewal ─► leader ── Note ──► quorum ─► answered        new leader ── Recall ──► quorum
//!                                   └── when each lease was renewed last ──────────────┘
//! ```
//!
//! Three rules keep a lease from expiring early:
//! - A member that has responded to the leader of a term records nothing for leaders of earlier terms.
//! - A lease without a record counts as renewed when the member began recording. Recording begins anew at
//!   startup, after a membership change, and after a snapshot is installed.
//! - The log says which leaders had their renewals recorded (`LeaseCheckpoint.renewals`). After any other
//!   leader, such as one whose recall timed out, every lease gets its full TTL.

use std::sync::Arc;
use std::time::Instant;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvd_api::pb::kvdcommandpb::{LeaseCheckpoint, Renewals, command};
use kvd_api::pb::kvdpeerpb::{LeaseNoteRequest, LeaseRecallRequest};
use kvd_base::ids::{MemberId, Term};
use kvd_base::tasks;
use kvd_raft::Node;
use kvd_state::error::Result;
use kvd_state::leases::renewal_times::{Recalled, RenewalTimes};
use tokio::sync::oneshot;
use tonic::{Response, Status};

use crate::limits;
use crate::replica::context::MemberContext;
use crate::replica::lease_link::LeaseLink;
use crate::replica::lease_link::{self, Client, PendingRenewals};
use crate::replica::off_thread::visit_all;

/// Asks a quorum to record that this member, the leader in `term`, has renewed lease `id`.
///
/// Returns false if a leader of a later term exists, or too few members responded. Like a read index, true
/// confirms that no other member led at the time of the call.
pub(super) async fn note(member: &Arc<MemberContext>, term: Term, id: i64) -> bool {
    let (sender, receiver) = oneshot::channel();
    let is_running = {
        let mut waiting = member.lease_link.waiting();
        waiting.term = waiting.term.max(term);
        waiting.ids.push(id);
        waiting.callers.push(sender);
        std::mem::replace(&mut waiting.is_running, true)
    };
    if !is_running {
        let member = Arc::clone(member);
        let runtime = member.lease_link.runtime().clone();
        tasks::spawn_on(&runtime, async move {
            while let Some(batch) = take(&member.lease_link) {
                let outcome = ask_to_note(&member, batch.term, batch.ids).await;
                for caller in batch.callers {
                    // The caller may have stopped waiting.
                    let _gone = caller.send(outcome);
                }
            }
        });
    }
    receiver.await.unwrap_or(false)
}

/// Takes all pending lease renewals as one batch. Returns `None` if there are none. The calling task must
/// then exit, because the next renewal spawns a new task.
fn take(lease_link: &LeaseLink) -> Option<PendingRenewals> {
    let mut waiting = lease_link.waiting();
    let is_running = !waiting.callers.is_empty();
    let batch = std::mem::take(&mut *waiting);
    waiting.is_running = is_running;
    is_running.then_some(batch)
}

/// Returns true unless this member has voted for, or followed, a leader of a later term than
/// `term`.
pub async fn is_current(node: &Node, term: Term) -> bool {
    let promised = node.promised_term().await;
    promised.is_ok_and(|promised| promised <= term)
}

async fn ask_to_note(member: &Arc<MemberContext>, term: Term, ids: Vec<i64>) -> bool {
    if !is_current(&member.node, term).await || !member.leases.note(term, &ids, Instant::now()) {
        return false;
    }
    let request = ask_others(member, |mut client, to| {
        let request =
            LeaseNoteRequest { address: Some(member.address(to)), term: term.0, ids: ids.clone() };
        async move { client.note(request).await }
    });
    request.quorum(|reply| reply.noted).await.is_some()
}

/// For a new leader, asks a quorum when each lease was last renewed. Returns `None` if too few members
/// respond.
///
/// This member must be the leader in `term`, and must have applied an entry from that term.
pub(super) async fn recall(member: &Arc<MemberContext>, term: Term) -> Option<Recalled> {
    let leader_terms = member.leases.begin_recall(term)?;
    let index = member.raft.applied_index();
    let request = ask_others(member, |mut client, to| {
        let request =
            LeaseRecallRequest { address: Some(member.address(to)), term: term.0, index: index.0 };
        async move { client.recall(request).await }
    });
    let replies = request.quorum(|reply| reply.known).await?;
    let now = Instant::now();
    let mut last_noted = replies.iter().map(|reply| Term(reply.noted));
    Some(Recalled {
        is_whole: leader_terms.follows(leader_terms.noted)
            || last_noted.any(|term| leader_terms.follows(term)),
        by_member: visit_all(member.leases.len(), || {
            replies.iter().map(|reply| RenewalTimes::decode(reply, now)).collect()
        }),
    })
}

/// Proposes a Raft log entry that tells future leaders whether a quorum records the lease renewals of `term`.
pub(super) async fn declare(member: &MemberContext, term: Term, renewals: Renewals) -> Result<()> {
    let checkpoint =
        LeaseCheckpoint { term: term.0, renewals: renewals.into(), ..LeaseCheckpoint::default() };
    member.propose(command::Request::LeaseCheckpoint(checkpoint)).await?;
    Ok(())
}

type ReplyResult<T> = std::result::Result<Response<T>, Status>;

/// A request in flight to the other voters.
struct QuorumRequest<T> {
    /// How many other voters must agree to form a quorum with this member.
    needed: usize,
    answers: FuturesUnordered<oneshot::Receiver<ReplyResult<T>>>,
}

/// Sends a request to the other voters. Skips disconnected voters if the rest suffice for a quorum.
///
/// The requests continue after a quorum has responded, because every additional member that records a renewal
/// helps a later leader.
fn ask_others<T, A>(member: &MemberContext, ask: impl Fn(Client, MemberId) -> A) -> QuorumRequest<T>
where
    T: Send + 'static,
    A: Future<Output = ReplyResult<T>> + Send + 'static,
{
    let mut voters = member.raft.subscribe().borrow().voters.clone();
    let needed = voters.len() / 2;
    voters.retain(|voter| *voter != member.member_id);
    let is_reached = |voter: &MemberId| member.node.connected_since(*voter).is_some();
    if voters.iter().copied().filter(is_reached).count() >= needed {
        voters.retain(is_reached);
    }
    let answers = FuturesUnordered::new();
    for to in voters {
        let Some(client) = lease_link::client(&member.node, to) else {
            continue;
        };
        let asking = ask(client, to);
        let (sender, receiver) = oneshot::channel();
        tasks::spawn_on(member.lease_link.runtime(), async move {
            if let Ok(answer) = tokio::time::timeout(limits::LEASE_NOTE_WAIT, asking).await {
                // The caller may already have its quorum.
                let _late = sender.send(answer);
            }
        });
        answers.push(receiver);
    }
    QuorumRequest { needed, answers }
}

impl<T> QuorumRequest<T> {
    /// Waits until a quorum has agreed, this member included, and returns the replies. Returns `None` once no
    /// quorum can agree any more.
    async fn quorum(mut self, agrees: impl Fn(&T) -> bool) -> Option<Vec<T>> {
        let mut replies = Vec::new();
        while replies.len() < self.needed {
            if let Ok(Ok(reply)) = self.answers.next().await?
                && agrees(reply.get_ref())
            {
                replies.push(reply.into_inner());
            }
        }
        Some(replies)
    }
}
