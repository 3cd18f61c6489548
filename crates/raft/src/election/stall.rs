//! Hands over leadership while the log's disk is stalled or the store's disk is hung.
//!
//! Members may share a disk or a storage system, and then all stall at once. So the leader hands over only
//! while one of its own writes is overdue, and only if another voter's disk works at that moment. A leader
//! stops accepting writes once it begins a handover, so it must not begin one if no other member can lead.

use std::sync::Arc;
use std::time::Duration;

use kvd_base::ids::MemberId;
use openraft::async_runtime::watch::WatchReceiver;
use tokio::sync::watch;

use crate::context::NodeContext;
use crate::election::transfer;
use crate::error::Error;
use crate::ticks::ticks;
use crate::transport::prober::{self, Reach};

/// Delay between two attempts to hand over leadership while the disk is stalled. A voter also gets this long,
/// plus a round trip, to store the latest entries and so qualify as the successor.
const PAUSE: Duration = Duration::from_millis(100);
/// Time between two checks for a hung disk.
const HANG_INTERVAL: Duration = Duration::from_secs(2);

/// Watches the disks, and hands over leadership while one is stalled or hung. Runs until it is cancelled.
pub(crate) async fn run(context: Arc<NodeContext>, stalled: watch::Receiver<bool>) {
    tokio::join!(watch_log(&context, stalled), watch_hangs(&context));
}

/// Logs when a disk hangs or recovers, and hands over leadership while one hangs. Skips the handover while
/// the Raft log's disk is marked as stalled, because `watch_log` already handles that case.
async fn watch_hangs(context: &NodeContext) {
    let mut ticks = ticks(HANG_INTERVAL);
    let mut was_hung = false;
    loop {
        ticks.tick().await;
        let call = context.hung_call();
        match &call {
            Some(call) if !was_hung => tracing::error!(
                path = %call.path.display(),
                waited = ?call.age,
                "a disk write or sync has not returned: this member is not ready until it does; \
                 check the disk"
            ),
            None if was_hung => tracing::info!("the disk responds again"),
            _ => {}
        }
        was_hung = call.is_some();
        if was_hung && !*context.stalled.borrow() {
            hand_over(context).await;
        }
    }
}

async fn watch_log(context: &NodeContext, mut stalled: watch::Receiver<bool>) {
    let after = context.options.stall.after;
    while stalled.changed().await.is_ok() {
        let is_stalled = *stalled.borrow_and_update();
        if is_stalled {
            tracing::error!(
                limit = ?after,
                "the write-ahead log's disk is stalling: this member will be leader only if no other \
                 member can; check the disk, or raise --storage-stall-timeout if it is always this \
                 slow"
            );
            while *stalled.borrow() {
                hand_over(context).await;
                tokio::time::sleep(PAUSE).await;
            }
        } else {
            tracing::info!("the write-ahead log's disk has recovered");
        }
    }
}

/// Makes one attempt to hand over leadership, if this member is the leader and its disk is stuck.
async fn hand_over(context: &NodeContext) {
    if !context.is_stuck() {
        return;
    }
    let Some(successor) = successor(context).await else {
        return;
    };
    match transfer::transfer_leadership(context, Some(successor)).await {
        Ok(leader) => {
            let new_leader = format!("{leader:x}");
            tracing::info!(new_leader, "leadership handed over because the disk is stalling");
        }
        Err(Error::NotLeader { .. } | Error::Stopped { .. }) => {}
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot hand over leadership although the disk is stalling"
            );
        }
    }
}

/// Returns a reachable, up-to-date voter whose disk works, or `None` if no voter could take over.
async fn successor(context: &NodeContext) -> Option<MemberId> {
    let mut voters = up_to_date_voters(context).await;
    voters.sort_by_cached_key(|id| transfer::preference(context, *id));
    for id in voters.into_iter().rev() {
        let peer = context.peer(id)?;
        let reach = prober::reach(context, &peer, context.limits.response_timeout()).await;
        if reach == Reach::Responds && peer.may_lead() && transfer::reaches_majority(context, &peer)
        {
            return Some(id);
        }
    }
    None
}

/// Returns the other voters that store this leader's latest entry within [`PAUSE`] plus a round trip. Returns
/// an empty list on a follower.
async fn up_to_date_voters(context: &NodeContext) -> Vec<MemberId> {
    let last = context.raft().metrics().borrow_watched().last_log_index.unwrap_or(0);
    tokio::time::sleep(PAUSE + context.peers.round_trip()).await;
    let receiver = context.raft().metrics();
    let metrics = receiver.borrow_watched();
    let Some(progress) = metrics.replication.as_ref() else {
        return Vec::new();
    };
    metrics
        .membership_config
        .voter_ids()
        .filter(|id| *id != context.options.member_id)
        .filter(|id| {
            let matched = progress.get(id).copied().flatten();
            matched.is_some_and(|matched| matched.index >= last)
        })
        .collect()
}
