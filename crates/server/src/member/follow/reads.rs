//! Reads and watches while this cluster follows another one. They wait until the copy is new enough.

use std::sync::atomic::Ordering;

use kvd_api::error::WireError;
use kvd_client::Client;
use tokio::time::timeout;

use super::old_cluster::{OldCluster, refusal, revision_of};
use crate::error::Result;
use crate::member::context::MemberContext;

/// Waits until a read is linearizable, whichever cluster takes the writes.
///
/// Errors: [`WireError::StillCopying`]; [`WireError::Timeout`]; those of the old cluster.
pub(crate) async fn catch_up(core: &MemberContext) -> Result<()> {
    let reaching = async {
        loop {
            if !core.following.is_active() {
                core.following.check_whole()?;
                core.read_barrier().await?;
                if !core.following.is_active() {
                    return Ok(());
                }
            }
            let client = &OldCluster::of(core)?.client;
            let revision = current_revision(core, client).await;
            core.read_barrier().await?;
            match revision {
                // This cluster has taken over since, so the answer is from the past.
                _ if !core.following.is_active() => {}
                Ok(revision) => return reach(core, revision).await,
                Err(error) if error.is_temporary() => {}
                Err(error) => return Err(refusal(error)),
            }
        }
    };
    timeout(core.request_timeout(), reaching)
        .await
        .map_err(|_| WireError::Timeout)?
}

/// Waits until the copy has everything that this member has answered. Returns at once unless this cluster
/// follows another.
///
/// Errors: [`WireError::StillCopying`]; [`WireError::Timeout`].
pub(crate) async fn settle(core: &MemberContext) -> Result<()> {
    if !core.following.is_active() {
        return Ok(core.following.check_whole()?);
    }
    let revision = core.passed_on.revision.load(Ordering::Acquire);
    timeout(core.request_timeout(), reach(core, revision))
        .await
        .map_err(|_| WireError::Timeout)?
}

/// Waits until the copy has `revision`, or this cluster has taken over.
pub(super) async fn reach(core: &MemberContext, revision: i64) -> Result<()> {
    let following = &core.following;
    core.wait_until(|| {
        core.store.current_revision() >= revision
            || following.check_whole().is_err()
            || !following.is_active()
    })
    .await?;
    Ok(following.check_whole()?)
}

/// Returns the old cluster's revision at some time after the call. One question serves all callers that wait.
async fn current_revision(core: &MemberContext, client: &Client) -> kvd_client::Result<i64> {
    let notes = &core.passed_on;
    let number = notes.reads.fetch_add(1, Ordering::AcqRel) + 1;
    let mut last_answer = notes.last_answer.lock().await;
    let (until, revision) = *last_answer;
    if until >= number {
        return Ok(revision);
    }
    let until = notes.reads.load(Ordering::Acquire);
    let revision = revision_of(client).await?;
    *last_answer = (until, revision);
    Ok(revision)
}
