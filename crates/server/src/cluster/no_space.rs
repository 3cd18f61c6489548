//! Raises the NOSPACE alarm for a disk that gets full although no client writes to this member.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::replica::context::MemberContext;

/// Time between two looks at the disks.
const INTERVAL: Duration = Duration::from_millis(500);
/// Time for which a disk must be nearly full before this task raises the alarm. A received snapshot
/// takes the room of two stores for a while.
const PATIENCE: Duration = Duration::from_secs(5);
/// Time between two warnings.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Watches the disks until the task is cancelled. Raises the alarm when one gets full although no
/// client writes to this member, unless the cluster can go on without it.
pub(crate) async fn run(member: Arc<MemberContext>) {
    let mut ticks = kvd_raft::ticks::ticks(INTERVAL);
    let mut last_logged: Option<Instant> = None;
    let mut since: Option<Instant> = None;
    loop {
        ticks.tick().await;
        let Some(room) = member.space.measure(member.store.waiting_bytes()) else {
            member.space.hold();
            since = None;
            continue;
        };
        if since.get_or_insert_with(Instant::now).elapsed() < PATIENCE {
            continue;
        }
        if !member.can_be_spared() {
            if let Err(error) = member.raise_no_space(&room).await {
                tracing::debug!(%error, "the NOSPACE alarm could not be raised; trying again");
            }
        } else if last_logged.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            last_logged = Some(Instant::now());
            tracing::warn!(
                disk = %room.path.display(),
                free = room.free,
                reserve = room.reserve,
                "the disk is nearly full: this member will stop, and the others go on without it. \
                 Free some space or enlarge the disk"
            );
        }
    }
}
