//! Completes the last compaction before a defragmentation.
//!
//! Operators compact and defragment to erase deleted data, but a compaction removes nothing while a reader
//! needs the old records. What happens then depends on the reader:
//!
//! | Reader | Outcome |
//! |---|---|
//! | a watcher with `prev_kv` | its stream ends with an error after [`WATCHER_WAIT`] |
//! | a list, a snapshot or a full backup | it continues; the defragmentation fails after [`READER_WAIT`] |
//! | the continuous backup | the defragmentation waits; the compaction itself limits that time |

use std::time::{Duration, Instant};

use kvd_api::error::with_code;
use kvd_member::admission::reclaim::{Reclaimer, Registration, Resource};
use kvd_member::replica::context::MemberContext;
use kvd_mvcc::Store;
use tonic::Code;

use crate::error::{Error, Result};

/// How long a defragmentation waits for this member to catch up with the leader.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1);
/// How long watchers may block the compaction. It is well below etcdctl's default timeout of 5 s.
const WATCHER_WAIT: Duration = Duration::from_secs(2);
/// How long other readers may block the compaction before the defragmentation fails.
const READER_WAIT: Duration = Duration::from_secs(10);

/// Waits to apply any compaction that another member has just acknowledged. Gives up quickly, because a
/// defragmentation must also work without a quorum.
pub(super) async fn catch_up(member: &MemberContext) {
    let barrier = tokio::time::timeout(CATCH_UP_WAIT, member.read_barrier()).await;
    if !matches!(barrier, Ok(Ok(_))) {
        tracing::info!(
            "cannot catch up with the leader; defragmenting anyway, which may free less space"
        );
    }
}

/// Blocks until the last compaction has removed its records.
///
/// Fails with code Aborted, which clients do not retry, if a reader prevents that. Fails with the store's
/// error if the store has abandoned the compaction.
pub(super) fn finish(store: &Store, reclaimer: &Reclaimer) -> Result<()> {
    let revision = store.compacted_revision();
    let mut blocked_since = None;
    let mut is_overdue = false;
    store.wait_compacted_unless(revision, || {
        if !store.is_compaction_blocked(revision) {
            blocked_since = None;
            return false;
        }
        let delay = blocked_since.get_or_insert_with(Instant::now).elapsed();
        if delay >= WATCHER_WAIT {
            end_watchers(store, reclaimer, revision);
        }
        is_overdue = delay >= READER_WAIT;
        is_overdue
    });
    if is_overdue {
        return Err(blocked_error(reclaimer, revision));
    }
    match store.abandoned_work() {
        Some(error) if store.is_compacting() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Closes the watch streams that block the compaction at `revision`. Does nothing if another kind of reader
/// blocks it too, because closing them would not help.
fn end_watchers(store: &Store, reclaimer: &Reclaimer, revision: i64) {
    let registrations = reclaimer.all_blocking(revision);
    if store.open_contents() == 0
        && registrations.iter().all(|registration| is_watcher(registration))
    {
        for registration in registrations {
            registration.revoke();
        }
    }
}

fn is_watcher(registration: &Registration) -> bool {
    matches!(registration.resource, Resource::WatchHistory(_))
}

fn blocked_error(reclaimer: &Reclaimer, revision: i64) -> Error {
    let registrations = reclaimer.all_blocking(revision);
    let registration = registrations.iter().find(|registration| !is_watcher(registration));
    let reader =
        match registration.map(|registration| (registration.resource, registration.address)) {
            Some((Resource::Snapshot, Some(address))) => format!("a snapshot for {address}"),
            Some((_, Some(address))) => format!("a list for {address}"),
            _ => "a backup, snapshot or list".to_owned(),
        };
    let text = format!(
        "kvd: the defragmentation could not finish, because {reader} is reading compacted data: try again \
         when it has ended"
    );
    Error::Peer(Box::new(with_code(Code::Aborted, text)))
}
