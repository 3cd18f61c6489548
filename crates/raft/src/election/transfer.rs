//! Hands leadership from this member to another one.
//!
//! Once a leader has begun a handover, it accepts no more writes in its term. So the successor must first
//! respond to a probe and report that it can reach a majority. If no member has taken over after an election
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

/// Time that the chosen successor gets to win its election before another member is asked to take over. Three
/// round trips are added: for the request, the election and the announcement. The time doubles with each
/// attempt, because elections take longer on slow machines, and a second candidate would only compete with
/// the first.
const TAKE_OVER: Duration = Duration::from_millis(150);

/// Hands leadership to `to`, or to the best successor if `to` is `None`. Waits until another member is the
/// leader, and returns its ID.
pub(crate) async fn transfer_leadership(
    context: &NodeContext,
    to: Option<MemberId>,
) -> Result<MemberId> {
    let me = context.options.member_id;
    // Refresh the list of voters, so that a member that has just been promoted can take over.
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
            Reach::Responds if reaches_majority(context, &peer) => {}
            Reach::Refuses if to.is_some() => return Err(Error::Timeout),
            Reach::Refuses => {
                down.insert(target);
                continue;
            }
            Reach::Responds | Reach::Unknown if try_end == deadline => return Err(Error::Timeout),
            Reach::Responds | Reach::Unknown => {
                sleep_until(try_end).await;
                take_over *= 2;
                continue;
            }
        }
        if !std::mem::replace(&mut has_begun, true) {
            // Suppress this member's own campaigns for one election timeout. openraft may otherwise start one
            // after a fifth of that time, and compete with a slow successor.
            context.log.vote_pause.pause_for(context.options.election);
            context.allow_elections();
        }
        let is_same_term = status.borrow().term == term;
        let trigger = context.raft().trigger();
        if is_same_term && trigger.transfer_leader(target).await.is_err() {
            return Err(context.stopped());
        }
        let new_leader = status
            .wait_for(|status| !status.running || status.term > term && status.leader.is_some());
        match timeout_at(deadline.min(Instant::now() + take_over), new_leader).await {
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

/// Returns a sort key that ranks voters with shorter election timeouts higher. Operators set a long timeout
/// on a member that should not lead. If a timeout is unknown, this member's own is assumed.
pub(crate) fn preference(context: &NodeContext, id: MemberId) -> Reverse<Duration> {
    Reverse(context.election_timeout_of(id).unwrap_or(context.options.election))
}

fn check_target(context: &NodeContext, target: MemberId) -> Result<()> {
    let is_voter = context.status.borrow().voters.contains(&target);
    let obstacle = if !is_voter || target == context.options.member_id {
        "it is not a voter, or is already the leader"
    } else if context.peers.disk_hangs(target) {
        "its disk hangs"
    } else {
        return Ok(());
    };
    Err(Error::Membership(format!("member {target:x} cannot take over leadership: {obstacle}")))
}

/// Returns the voter with the shortest election timeout, and among equals the most up-to-date one. Skips
/// voters that are `down` or whose disk hangs, and tries every voter once before repeating any.
fn best_successor(
    context: &NodeContext,
    tried: &mut BTreeSet<MemberId>,
    down: &BTreeSet<MemberId>,
) -> Result<MemberId> {
    let metrics = context.raft().metrics().borrow_watched().clone();
    let progress = metrics.replication.clone().unwrap_or_default();
    let me = context.options.member_id;
    let is_successor =
        |id: &MemberId| *id != me && !down.contains(id) && !context.peers.disk_hangs(*id);
    let voters = || metrics.membership_config.voter_ids().filter(is_successor);
    if voters().all(|id| tried.contains(&id)) {
        tried.clear();
    }
    let best = voters()
        .filter(|id| !tried.contains(id))
        .max_by_key(|id| (preference(context, *id), progress.get(id).copied().flatten()))
        .ok_or_else(|| {
            Error::Membership("no other voter is running to take over leadership".into())
        })?;
    tried.insert(best);
    Ok(best)
}
