//! Forwards a follower's renewals to the leader in batches, because a request costs far more than a renewal.
//!
//! The follower sends all waiting renewals at once, however many requests are in flight, so distance adds no
//! delay. Only an *overdue* request, which has taken longer than the network explains, holds back the next
//! one. A member is then short of CPU time, and batches grow by themselves.
//!
//! A renewal is sent only after it has arrived, so its answer is never older than the client's request. The
//! leader treats each renewal of a batch like a single one, but *defers* those that would wait for the log.
//! The follower repeats them one by one, as it does all renewals if the leader's version has no batches.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_api::pb::kvdpeerpb::{LeaseOutcome, LeaseRenewBatchRequest, LeaseRenewReply};
use kvd_base::tasks::{self, Task};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::{Code, Response};

use super::leader;
use crate::limits;
use crate::replica::context::MemberContext;
use crate::replica::lease_link::ForwardedRenewal;

/// A request takes one round trip to the leader, and up to two rounds from there to a quorum. Each of those
/// may span two of this member's round trips.
const OVERDUE_ROUND_TRIPS: u32 = 5;
/// Added to those round trips, for the work of idle members.
const OVERDUE_MARGIN: Duration = Duration::from_millis(2);
/// The age at which a request may have been lost, and so no longer holds back the next one.
const HOLD_MAX: Duration = Duration::from_secs(1);

const DEFERRED: LeaseRenewReply =
    LeaseRenewReply { outcome: LeaseOutcome::LeaseDeferred as i32, ttl: 0 };

/// Renews a lease with the next batch, or defers it. Returns `None` if the leader cannot be reached.
pub(super) async fn renew(member: &MemberContext, id: i64) -> Option<LeaseRenewReply> {
    let link = &member.lease_link;
    let term = member.raft.status.borrow().term;
    // The leader would most likely defer a lease that this member does not know.
    if *link.term_without_batches.lock() == Some(term) || !member.leases.contains(id) {
        return Some(DEFERRED);
    }
    let (caller, reply) = oneshot::channel();
    link.to_forward.lock().push(ForwardedRenewal { id, caller });
    link.forwarding_wanted.notify_one();
    reply.await.ok()
}

/// Sends the batches. Never returns.
pub fn run(member: Arc<MemberContext>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let link = &member.lease_link;
        let mut in_flight: VecDeque<(Instant, Task<()>)> = VecDeque::new();
        loop {
            link.forwarding_wanted.notified().await;
            let overdue_after = member.node.round_trip() * OVERDUE_ROUND_TRIPS + OVERDUE_MARGIN;
            while let Some((sent_at, request)) = in_flight.front_mut()
                && sent_at.elapsed() > overdue_after
            {
                let _finished = timeout_at(*sent_at + HOLD_MAX, request).await;
                in_flight.pop_front();
            }
            let mut waiting = std::mem::take(&mut *link.to_forward.lock());
            waiting.retain(|renewal| !renewal.caller.is_closed());
            while !waiting.is_empty() {
                let batch = waiting.drain(..waiting.len().min(limits::LEASE_FORWARD_BATCH));
                let request = tasks::spawn(send(Arc::clone(&member), batch.collect()));
                in_flight.push_back((Instant::now(), request));
            }
        }
    })
}

async fn send(member: Arc<MemberContext>, batch: Vec<ForwardedRenewal>) {
    let ids = batch.iter().map(|renewal| renewal.id).collect();
    // After this time, every caller has given up.
    let replies = timeout(member.config.request_timeout(), ask_leader(&member, ids)).await;
    for (renewal, reply) in batch.into_iter().zip(replies.ok().flatten().unwrap_or_default()) {
        // The caller may have stopped waiting.
        let _gone = renewal.caller.send(reply);
    }
}

/// Returns a reply for each of `ids`, or `None` if the leader cannot be reached.
async fn ask_leader(member: &MemberContext, ids: Vec<i64>) -> Option<Vec<LeaseRenewReply>> {
    let term = member.raft.status.borrow().term;
    let (mut client, to) = leader::client(member)?;
    let count = ids.len();
    let request = LeaseRenewBatchRequest { address: Some(member.address(to)), ids };
    let replies = async {
        match client.renew_batch(request).await {
            Err(status) if status.code() == Code::Unimplemented => {
                *member.lease_link.term_without_batches.lock() = Some(term);
                Ok(Response::new(vec![DEFERRED; count]))
            }
            response => Ok(response?.map(|batch| batch.replies)),
        }
    };
    leader::answer(&member.raft, to, replies).await
}
