//! Decides how much of the log is kept. No entry is purged before the store has it on disk.
//!
//! | The first case that applies | The log keeps |
//! |---|---|
//! | the disk is getting full | no applied entry |
//! | a member [receives a snapshot](crate::transport::transfers), or catches up after one | all |
//! | it has more than `segments_max` files | the newer half of them |
//! | otherwise | the entries after the last snapshot, and `catchup_entries` at least |

use std::sync::atomic::Ordering;

use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftDataMetrics;

use crate::adapter::type_config::TypeConfig;
use crate::context::NodeContext;

/// The log is purged when more entries can go than the snapshot count divided by this. Fewer are
/// not worth the work.
const PURGE_FRACTION: u64 = 10;

/// Takes a snapshot when enough entries were applied, and purges entries that no member needs.
pub(crate) async fn check(context: &NodeContext) {
    let options = &context.options;
    let receiver = context.raft().data_metrics();
    let metrics: RaftDataMetrics<TypeConfig> = receiver.borrow_watched().clone();
    let Some(applied) = metrics.last_applied.map(|id| id.index) else {
        return;
    };
    let segments = context.log.segment_count();
    let transfers = context.peers.transfers();
    let caught_up = applied.saturating_sub(options.catchup_entries);
    transfers.note_laggards(progress_below(&metrics, caught_up));
    // The entries between two snapshots, and the last entry that may go.
    let (count, last) = if options.space_is_tight.load(Ordering::Relaxed) && segments > 1 {
        (1, applied)
    } else if transfers.need_log() {
        (options.snapshot_count, 0)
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
    let up_to = snapshot.min(durable).min(last);
    if up_to.saturating_sub(purged) > count / PURGE_FRACTION {
        let _ = trigger.purge_log(up_to).await;
    }
}

/// Returns the sum of the last indexes of the followers that are behind `index`.
fn progress_below(metrics: &RaftDataMetrics<TypeConfig>, index: u64) -> u64 {
    let followers = metrics.replication.iter().flat_map(|it| it.values());
    let matched = followers.flatten().map(|id| id.index);
    matched.filter(|matched| *matched < index).sum()
}
