//! Hands leadership from this member to another one.
//!
//! A leader that has begun to hand over accepts no more writes in its term. So the successor must first
//! answer a probe, and report that it reaches a majority. If no member has taken over after an election
//! timeout, the old leader campaigns for a new term.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use kvd_base::ids::MemberId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::context::NodeContext;
use crate::error::{Error, Result};
use crate::status::Status;
use crate::transport::client::Peer;
use crate::transport::prober::{self, Reach};
use crate::watcher;

/// Time for a member to be elected before another one is asked to take over. The round trips for
/// the request, the election and the news are added. The time doubles with each try: on a slow
/// machine an election takes longer, and the next member would only compete with the first.
const TAKE_OVER: Duration = Duration::from_millis(150);

/// Hands leadership to `to`, or to the best successor. Waits until another member
/// leads and returns its ID.
pub(crate) async fn transfer_leadership(
    context: &NodeContext,
    to: Option<MemberId>,
) -> Result<MemberId> {
    let me = context.options.member_id;
    // Makes sure that a member that was promoted a moment ago can take over.
    watcher::refresh(context);
    let mut status = context.status.subscribe();
    let deadline = Instant::now() + 2 * context.options.election;
    let Status { leader, term, .. } = *status.borrow();
    if leader != Some(me) {
        return Err(Error::NotLeader { leader });
    }
    let mut tried = BTreeSet::new();
    let mut down = BTreeSet::new();
    let mut take_over = TAKE_OVER + 3 * context.peers.round_trip();
    let mut has_begun = false;
    loop {
        let target = match to {
            Some(to) => to,
            None => best_successor(context, &mut tried, &down)?,
        };
        check_target(context, target)?;
        let peer = context.peer(target).ok_or(Error::Timeout)?;
        let try_end = deadline.min(Instant::now() + take_over);
        match prober::reach(context, &peer, take_over).await {
            Reach::Answers if reaches_majority(context, &peer) => {}
            Reach::Refuses if to.is_some() => return Err(Error::Timeout),
            Reach::Refuses => {
                down.insert(target);
                continue;
            }
            Reach::Answers | Reach::Unknown if try_end == deadline => return Err(Error::Timeout),
            Reach::Answers | Reach::Unknown => {
                sleep_until(try_end).await;
                take_over *= 2;
                continue;
            }
        }
        if !std::mem::replace(&mut has_begun, true) {
            // openraft may campaign after a fifth of this time, and would compete with a slow successor.
            context.log.vote_pause.pause_for(context.options.election);
            context.allow_elections();
        }
        let is_same_term = status.borrow().term == term;
        let trigger = context.raft().trigger();
        if is_same_term && trigger.transfer_leader(target).await.is_err() {
            return Err(context.stopped());
        }
        let moved = status
            .wait_for(|status| !status.running || status.term > term && status.leader.is_some());
        match timeout_at(deadline.min(Instant::now() + take_over), moved).await {
            Ok(Ok(status)) => match status.leader {
                Some(leader) if status.running && leader == me => return Err(Error::Timeout),
                Some(leader) if status.running => return Ok(leader),
                _ => {
                    return Err(Error::Stopped { fault: status.fault.clone() });
                }
            },
            Ok(Err(_)) => return Err(context.stopped()),
            Err(_) if Instant::now() >= deadline => return Err(Error::Timeout),
            Err(_) => take_over *= 2,
        }
    }
}

/// Returns false if `peer` has reported that it cannot reach enough voters to be elected.
pub(crate) fn reaches_majority(context: &NodeContext, peer: &Peer) -> bool {
    let unreachable = peer.unreachable_members().unwrap_or_default();
    let voters = &context.status.borrow().voters;
    2 * voters.iter().filter(|id| !unreachable.contains(id)).count() > voters.len()
}

/// Returns a key that is greater for a voter with a shorter election timeout. Operators set a long timeout on
/// a member that should not lead. A timeout that is unknown counts as this member's.
pub(crate) fn preference(context: &NodeContext, id: MemberId) -> Reverse<Duration> {
    Reverse(context.election_timeout_of(id).unwrap_or(context.options.election))
}

fn check_target(context: &NodeContext, target: MemberId) -> Result<()> {
    let is_voter = context.status.borrow().voters.contains(&target);
    if is_voter && target != context.options.member_id {
        Ok(())
    } else {
        Err(Error::Membership(format!("member {target:x} cannot take over")))
    }
}

/// Returns the preferred voter that is not `down`, and among equals the one with most of the log. Each is
/// tried once before any is tried again.
fn best_successor(
    context: &NodeContext,
    tried: &mut BTreeSet<MemberId>,
    down: &BTreeSet<MemberId>,
) -> Result<MemberId> {
    let metrics = context.raft().metrics().borrow_watched().clone();
    let progress = metrics.replication.clone().unwrap_or_default();
    let me = context.options.member_id;
    let is_successor = |id: &MemberId| *id != me && !down.contains(id);
    let voters = || metrics.membership_config.voter_ids().filter(is_successor);
    if voters().all(|id| tried.contains(&id)) {
        tried.clear();
    }
    let best = voters()
        .filter(|id| !tried.contains(id))
        .max_by_key(|id| (preference(context, *id), progress.get(id).copied().flatten()))
        .ok_or_else(|| Error::Membership("no other voter is running".into()))?;
    tried.insert(best);
    Ok(best)
}
