//! Hands leadership from this member to another one.
//!
//! A leader that has begun to hand over takes no more writes, and openraft cannot undo that. So the
//! successor must answer a probe first.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::context::NodeContext;
use crate::error::{Error, Result};
use crate::transport::prober::{self, Reach};
use crate::watcher;

/// Time for a member to be elected before another one is asked to take over. The round trips for
/// the request, the election and the news are added. The time doubles with each try: on a slow
/// machine an election takes longer, and the next member would only compete with the first.
const TAKE_OVER: Duration = Duration::from_millis(150);

/// Hands leadership to `to`, or to the voter that has most of the log. Waits until another member
/// leads and returns its ID.
pub(crate) async fn transfer_leadership(context: &NodeContext, to: Option<u64>) -> Result<u64> {
    let me = context.options.member_id;
    // Makes sure that a member that was promoted a moment ago can take over.
    watcher::refresh(context);
    let mut status = context.status.subscribe();
    let deadline = Instant::now() + 2 * context.options.election;
    let leader = status.borrow().leader;
    if leader != Some(me) {
        return Err(Error::NotLeader { leader });
    }
    let mut tried = BTreeSet::new();
    let mut down = BTreeSet::new();
    let mut take_over = TAKE_OVER + 3 * context.peers.round_trip();
    loop {
        let target = match to {
            Some(to) => to,
            None => most_caught_up(context, &mut tried, &down)?,
        };
        check_target(context, target)?;
        let peer = context.peer(target).ok_or(Error::Timeout)?;
        let try_end = deadline.min(Instant::now() + take_over);
        match prober::reach(context, &peer, take_over).await {
            Reach::Answers => {}
            Reach::Refuses if to.is_some() => return Err(Error::Timeout),
            Reach::Refuses => {
                down.insert(target);
                continue;
            }
            Reach::Unknown if try_end == deadline => return Err(Error::Timeout),
            Reach::Unknown => {
                sleep_until(try_end).await;
                take_over *= 2;
                continue;
            }
        }
        if context
            .raft()
            .trigger()
            .transfer_leader(target)
            .await
            .is_err()
        {
            return Err(context.stopped());
        }
        let moved = status
            .wait_for(|status| !status.running || status.leader.is_some_and(|leader| leader != me));
        match timeout_at(deadline.min(Instant::now() + take_over), moved).await {
            Ok(Ok(status)) => match status.leader {
                Some(leader) if status.running => return Ok(leader),
                _ => {
                    return Err(Error::Stopped {
                        fault: status.fault.clone(),
                    });
                }
            },
            Ok(Err(_)) => return Err(context.stopped()),
            Err(_) if Instant::now() >= deadline => return Err(Error::Timeout),
            Err(_) => take_over *= 2,
        }
    }
}

fn check_target(context: &NodeContext, target: u64) -> Result<()> {
    let is_voter = context.status.borrow().voters.contains(&target);
    if is_voter && target != context.options.member_id {
        Ok(())
    } else {
        Err(Error::Membership(format!(
            "member {target:x} cannot take over"
        )))
    }
}

/// Returns the other voter that has most of the log and is not `down`. Each is tried once before any is tried
/// again.
fn most_caught_up(
    context: &NodeContext,
    tried: &mut BTreeSet<u64>,
    down: &BTreeSet<u64>,
) -> Result<u64> {
    let receiver = context.raft().metrics();
    let metrics = receiver.borrow_watched();
    let progress = metrics.replication.clone().unwrap_or_default();
    let me = context.options.member_id;
    let is_successor = |id: &u64| *id != me && !down.contains(id);
    let voters = || metrics.membership_config.voter_ids().filter(is_successor);
    if voters().all(|id| tried.contains(&id)) {
        tried.clear();
    }
    let best = voters()
        .filter(|id| !tried.contains(id))
        .max_by_key(|id| progress.get(id).and_then(|matched| *matched))
        .ok_or_else(|| Error::Membership("no other voter is running".into()))?;
    tried.insert(best);
    Ok(best)
}
