//! Watches for a shortage of memory or space, and then takes [loans](crate::admission::loans) back.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;

use super::context::MemberContext;
use super::off_thread::off_thread;
use crate::admission::loans::Resource;

/// Time between two checks.
const INTERVAL: Duration = Duration::from_millis(500);
/// Part of the store that a compaction must remove to be worth the end of a stream.
const WORTHWHILE_PART: u64 = 100;

/// Runs until the task is cancelled.
pub fn run(member: Arc<MemberContext>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut ticks = kvd_raft::ticks::ticks(INTERVAL);
        let store = &member.store;
        let loans = &member.budget.loans;
        // The last compacted revision that would remove too little.
        let mut futile = None;
        loop {
            ticks.tick().await;
            member.budget.take_back();
            let revision = store.compacted_revision();
            if futile == Some(revision) || !lacks_space(&member) {
                continue;
            }
            // The compaction needs all of them back. That frees nothing while a backup or
            // a peer holds it too.
            let claims = loans.blocking(revision);
            let snapshots = claims.iter().filter(|it| it.resource == Resource::Snapshot);
            if claims.is_empty() || store.open_contents() > snapshots.count() {
                continue;
            }
            drop(claims);
            match off_thread(store, |store| Ok(store.compactable_bytes()?)).await {
                Ok(bytes) if bytes < store.size() / WORTHWHILE_PART => futile = Some(revision),
                Ok(_) => loans.blocking(revision).iter().for_each(|it| it.take_back()),
                Err(error) => {
                    tracing::debug!(%error, "a compaction was not measured; trying again")
                }
            }
        }
    })
}

/// Returns true if a compaction is under way, and the store, a disk or the index is nearly full.
fn lacks_space(member: &MemberContext) -> bool {
    let is_tight = member.space.is_tight().load(Ordering::Relaxed)
        || member.requests.index_is_tight.load(Ordering::Relaxed);
    member.needs_compaction_now() || is_tight && member.store.is_compacting()
}
