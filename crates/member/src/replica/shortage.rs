//! [Reclaims](crate::admission::reclaim) resources from slow clients when memory or disk space runs short.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::context::MemberContext;
use super::footprint::Pressure;
use super::off_thread::off_thread;
use crate::admission::reclaim::Resource;

const INTERVAL: Duration = Duration::from_millis(500);
/// Slow clients' streams that block a compaction are closed only if the compaction would free at least
/// `1 / WORTHWHILE_PART` of the store.
const WORTHWHILE_PART: u64 = 100;

/// Every `INTERVAL`, closes slow clients' streams if memory or disk space is short. Never returns.
pub fn run(member: Arc<MemberContext>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut ticks = kvd_raft::ticks::ticks(INTERVAL);
        let store = &member.store;
        let reclaimer = &member.budget.reclaimer;
        // The revision of the last compaction that would free too little, so that it is not measured again.
        let mut futile = None;
        loop {
            ticks.tick().await;
            member.budget.reclaim();
            let revision = store.compacted_revision();
            if futile == Some(revision) || !lacks_space(&member) {
                continue;
            }
            // The compaction needs every reader of the old revisions to finish. Closing clients' streams
            // gains nothing while a backup or a transfer to a peer also reads them.
            let registrations = reclaimer.blocking(revision);
            let snapshots = registrations.iter().filter(|it| it.resource == Resource::Snapshot);
            if registrations.is_empty() || store.open_contents() > snapshots.count() {
                continue;
            }
            drop(registrations);
            match off_thread(store, |store| Ok(store.compactable_bytes()?)).await {
                Ok(bytes) if bytes < store.size() / WORTHWHILE_PART => futile = Some(revision),
                Ok(_) => reclaimer.blocking(revision).iter().for_each(|it| it.reclaim()),
                Err(error) => {
                    tracing::debug!(%error, "cannot estimate how much a compaction would free; trying again")
                }
            }
        }
    })
}

/// Returns true if a compaction is under way, and the store, a disk or the key index is nearly full.
fn lacks_space(member: &MemberContext) -> bool {
    let is_tight = member.space.is_tight().load(Ordering::Relaxed)
        || member.requests.memory.lock().1.contains(&Pressure::StoredData);
    member.needs_compaction_now() || is_tight && member.store.is_compacting()
}
