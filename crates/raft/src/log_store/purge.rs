//! Decides how much of the log is kept. No entry is purged before the store has it on disk.
//!
//! | The first case that applies | The log keeps |
//! |---|---|
//! | a member [receives a snapshot](crate::transport::transfers), and space is not short | all |
//! | the disk is getting full | no applied entry |
//! | it has more than `segments_max` files | the newer half of them |
//! | otherwise | the entries after the last snapshot, and `catchup_entries` at least |
//!
//! A leader also keeps the entries that [followers need to catch up](super::laggards). While space is short,
//! it does so only within the newest [`SEGMENTS_WHEN_SHORT`] files. The streams to all other followers that
//! lack purged entries are [closed](crate::transport::append::backlog).

use std::ops::Range;
use std::sync::atomic::Ordering;
use std::time::Instant;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftDataMetrics;

use super::laggards::{Laggards, Progress};
use crate::adapter::type_config::TypeConfig;
use crate::context::NodeContext;

/// A purge must remove more than `snapshot_count / PURGE_FRACTION` entries. Smaller purges are not worth the
/// work.
const PURGE_FRACTION: u64 = 10;
/// While disk space is short, the leader keeps at most this many log files for lagging followers. With only
/// one file, even a healthy follower would need a snapshot whenever a new file begins.
const SEGMENTS_WHEN_SHORT: usize = 2;

/// Triggers a snapshot once enough entries have been applied, and purges the entries that are no longer
/// needed.
pub(crate) async fn check(context: &NodeContext, laggards: &mut Laggards) {
    let options = &context.options;
    let receiver = context.raft().data_metrics();
    let metrics: RaftDataMetrics<TypeConfig> = receiver.borrow_watched().clone();
    let Some(applied) = metrics.last_applied.map(|id| id.index) else {
        return;
    };
    let segments = context.log.segment_count();
    let is_short = options.space_is_short.load(Ordering::Relaxed);
    let caught_up = applied.saturating_sub(options.catchup_entries);
    let peers = &context.peers;
    let is_transferring = peers.transfers().need_log(Instant::now(), |id| peers.disk_hangs(id));
    // `count` is the number of entries between two snapshots, and `last` is the last index that may be
    // purged.
    let (count, last) = if !is_short && is_transferring {
        (options.snapshot_count, 0)
    } else if options.space_is_tight.load(Ordering::Relaxed) && segments > 1 {
        (1, applied)
    } else if segments > options.segments_max {
        let older = context.log.wal().last_before(options.segments_max / 2);
        (1, caught_up.max(older.unwrap_or(0)))
    } else {
        (options.snapshot_count, caught_up)
    };
    let snapshot = metrics.snapshot.map_or(0, |id| id.index);
    let trigger = context.raft().trigger();
    if applied.saturating_sub(snapshot) >= count {
        // An error means that openraft has stopped, which the caller notices.
        let _ = trigger.snapshot().await;
    }
    let purged = metrics.purged.map_or(0, |id| id.index);
    let durable = options.purgeable_index.load(Ordering::Acquire);
    let due = snapshot.min(durable).min(last);
    let mut oldest_kept = purged;
    if is_short {
        let older = context.log.wal().last_before(SEGMENTS_WHEN_SHORT);
        oldest_kept = purged.max(older.unwrap_or(0));
    }
    let followers = followers_within(context, &metrics, oldest_kept..due);
    let limit = laggards.purge_limit(&followers, Instant::now());
    let up_to = limit.unwrap_or(due);
    debug_assert!(up_to <= durable, "an entry would be purged before the store has it on disk");
    if up_to.saturating_sub(purged) > count / PURGE_FRACTION {
        let _ = trigger.purge_log(up_to).await;
        let ids = metrics.replication.iter().flat_map(|it| it.keys());
        for peer in ids.filter_map(|id| context.peers.current(*id)) {
            peer.backlog.release_log(up_to);
        }
    }
}

/// Returns the followers of this leader whose last acknowledged entry is in `range`.
fn followers_within(
    context: &NodeContext,
    metrics: &RaftDataMetrics<TypeConfig>,
    range: Range<u64>,
) -> Vec<Progress> {
    let last = context.log.last().map_or(0, |id| id.index);
    let members = metrics.replication.iter().flatten();
    members
        .filter(|(id, _)| **id != context.options.member_id)
        .filter_map(|(id, matched)| Some((*id, matched.as_ref()?.index)))
        .filter(|(_, matched)| range.contains(matched))
        .map(|(id, matched)| Progress {
            id,
            matched,
            lag: last.saturating_sub(matched),
            is_connected: context.peers.is_connected(id),
        })
        .collect()
}
