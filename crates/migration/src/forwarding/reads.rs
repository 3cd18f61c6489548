//! Delays reads and watches during a migration until the local copy is recent enough to serve them.

use std::sync::atomic::Ordering;

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::ResponseHeader;
use kvd_state::apply::Owner;
use kvd_state::error::Result;
use tokio::time::timeout;

use crate::source::{SourceCluster, fetch_header, to_client_error};
use crate::{Migration, divergence, fence};

/// Waits until the local store is up to date with whichever cluster owns the data, so that a read from it is
/// linearizable.
///
/// Fails with [`WireError::StillCopying`], [`WireError::Timeout`], or an error from the source cluster.
pub(crate) async fn catch_up(migration: &Migration) -> Result<()> {
    let catch_up_loop = async {
        loop {
            migration.check_has_copy()?;
            divergence::check(migration)?;
            if !migration.following.owner().is_source() {
                migration.member.read_barrier().await?;
                if !migration.following.owner().is_source() {
                    return Ok(());
                }
            }
            let source = migration.source()?;
            let revision_floor = divergence::revision_floor(migration);
            let header = current_header(migration, source).await;
            migration.member.read_barrier().await?;
            match header {
                // This cluster has taken over meanwhile, so the source's response is stale. Start again.
                _ if !migration.following.owner().is_source() => {}
                Ok(header) => {
                    divergence::check_response_header(migration, &header, revision_floor).await?;
                    fence::check_no_foreign(migration)?;
                    return wait_for_revision(migration, header.revision).await;
                }
                Err(error) if error.is_temporary() => source.check_endpoints()?,
                Err(error) => return Err(to_client_error(error)),
            }
        }
    };
    timeout(migration.member.config.request_timeout(), catch_up_loop)
        .await
        .map_err(|_| WireError::Timeout)?
}

/// Waits until the copy contains every write that this member has acknowledged. Returns immediately unless
/// this cluster follows another.
///
/// Fails with [`WireError::StillCopying`] or [`WireError::Timeout`].
pub(crate) async fn wait_for_own_writes(migration: &Migration) -> Result<()> {
    if !migration.following.owner().is_source() {
        return Ok(());
    }
    divergence::check(migration)?;
    let revision = migration.local_state.acknowledged_revision.load(Ordering::Acquire);
    timeout(migration.member.config.request_timeout(), wait_for_revision(migration, revision))
        .await
        .map_err(|_| WireError::Timeout)?
}

/// Waits until the copy has `revision`, or this cluster has taken over.
pub(crate) async fn wait_for_revision(migration: &Migration, revision: i64) -> Result<()> {
    migration
        .member
        .raft
        .wait_until(|| {
            migration.member.store.current_revision() >= revision
                || migration.following.owner() != Owner::Source { has_copy: true }
        })
        .await?;
    Ok(migration.check_has_copy()?)
}

/// Returns a header that the source cluster produced after this call began. Concurrent callers share one
/// request.
async fn current_header(
    migration: &Migration,
    source: &SourceCluster,
) -> kvd_client::Result<ResponseHeader> {
    let local_state = &migration.local_state;
    let read_number = local_state.read_sequence.fetch_add(1, Ordering::AcqRel) + 1;
    let mut last_header = local_state.last_header.lock().await;
    let (last_covered_read, header) = *last_header;
    if last_covered_read >= read_number {
        return Ok(header);
    }
    let last_covered_read = local_state.read_sequence.load(Ordering::Acquire);
    // A read-only standby forwards no writes, so no rejected write tells it that the source is fenced. It
    // must check the source's alarms to learn that another cluster has taken over.
    let header = if source.is_read_only || fence::check_no_foreign(migration).is_err() {
        let (client, header) = source.first_responding_member().await?;
        fence::check_source_alarms(migration, client).await?;
        header
    } else {
        fetch_header(&source.client).await?
    };
    *last_header = (last_covered_read, header);
    Ok(header)
}
