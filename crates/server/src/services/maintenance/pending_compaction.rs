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

use kvd_api::error::passed_on;
use kvd_member::admission::loans::{Claim, Loans, Resource};
use kvd_member::replica::context::MemberContext;
use kvd_mvcc::Store;
use tonic::Code;

use crate::error::{Error, Result};

/// Longest wait for the leader's commit index.
const CATCH_UP_WAIT: Duration = Duration::from_secs(1);
/// Time for watchers to read their events. It is well below the default timeout of etcdctl, 5 s.
const WATCHER_WAIT: Duration = Duration::from_secs(2);
/// Time for other readers to finish.
const READER_WAIT: Duration = Duration::from_secs(10);

/// Applies a compaction that another member has just acknowledged. Gives up soon, because a defragmentation
/// must also work without a quorum.
pub(super) async fn catch_up(member: &MemberContext) {
    let barrier = tokio::time::timeout(CATCH_UP_WAIT, member.read_barrier()).await;
    if !matches!(barrier, Ok(Ok(_))) {
        tracing::info!("defragmenting although this member may lack the latest compaction");
    }
}

/// Blocks until the last compaction has removed its records.
///
/// Errors: Aborted if a reader prevents that; clients do not retry this code. The store's error if it has
/// abandoned the compaction.
pub(super) fn finish(store: &Store, loans: &Loans) -> Result<()> {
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
            end_watchers(store, loans, revision);
        }
        is_overdue = delay >= READER_WAIT;
        is_overdue
    });
    if is_overdue {
        return Err(blocked_error(loans, revision));
    }
    match store.abandoned_work() {
        Some(error) if store.is_compacting() => Err(error.into()),
        _ => Ok(()),
    }
}

/// Ends the watchers that block the compaction, unless it would have to wait for another reader anyway.
fn end_watchers(store: &Store, loans: &Loans, revision: i64) {
    let claims = loans.all_blocking(revision);
    if store.open_contents() == 0 && claims.iter().all(|claim| is_watcher(claim)) {
        for claim in claims {
            claim.revoke();
        }
    }
}

fn is_watcher(claim: &Claim) -> bool {
    matches!(claim.resource, Resource::WatchHistory(_))
}

fn blocked_error(loans: &Loans, revision: i64) -> Error {
    let claims = loans.all_blocking(revision);
    let claim = claims.iter().find(|claim| !is_watcher(claim));
    let reader = match claim.map(|claim| (claim.resource, claim.address)) {
        Some((Resource::Snapshot, Some(address))) => format!("a snapshot for {address}"),
        Some((_, Some(address))) => format!("a list for {address}"),
        _ => "a backup, snapshot or list".to_owned(),
    };
    let text = format!(
        "kvd: the defragmentation could not finish, because {reader} is reading compacted data: try again \
         when it has ended"
    );
    Error::Peer(Box::new(passed_on(Code::Aborted, text)))
}
