//! Reads and watches while this cluster follows another one. They wait until the copy is new enough.

use std::sync::atomic::Ordering;

use kvd_api::error::WireError;
use kvd_client::Client;
use tokio::time::timeout;

use super::old_cluster::{OldCluster, refusal, revision_of};
use crate::error::Result;
use crate::replica::context::MemberContext;

/// Waits until a read is linearizable, whichever cluster takes the writes.
///
/// Errors: [`WireError::StillCopying`]; [`WireError::Timeout`]; those of the old cluster.
pub(crate) async fn catch_up(member: &MemberContext) -> Result<()> {
    let reaching = async {
        loop {
            if !member.following.is_active() {
                member.following.check_whole()?;
                member.read_barrier().await?;
                if !member.following.is_active() {
                    return Ok(());
                }
            }
            let client = &OldCluster::of(member)?.client;
            let revision = current_revision(member, client).await;
            member.read_barrier().await?;
            match revision {
                // This cluster has taken over since, so the answer is from the past.
                _ if !member.following.is_active() => {}
                Ok(revision) => return reach(member, revision).await,
                Err(error) if error.is_temporary() => {}
                Err(error) => return Err(refusal(error)),
            }
        }
    };
    timeout(member.request_timeout(), reaching)
        .await
        .map_err(|_| WireError::Timeout)?
}

/// Waits until the copy has everything that this member has answered. Returns at once unless this cluster
/// follows another.
///
/// Errors: [`WireError::StillCopying`]; [`WireError::Timeout`].
pub(crate) async fn settle(member: &MemberContext) -> Result<()> {
    if !member.following.is_active() {
        return Ok(member.following.check_whole()?);
    }
    let revision = member.passed_on.revision.load(Ordering::Acquire);
    timeout(member.request_timeout(), reach(member, revision))
        .await
        .map_err(|_| WireError::Timeout)?
}

/// Waits until the copy has `revision`, or this cluster has taken over.
pub(super) async fn reach(member: &MemberContext, revision: i64) -> Result<()> {
    let following = &member.following;
    member
        .wait_until(|| {
            member.store.current_revision() >= revision
                || following.check_whole().is_err()
                || !following.is_active()
        })
        .await?;
    Ok(following.check_whole()?)
}

/// Returns the old cluster's revision at some time after the call. One question serves all callers that wait.
async fn current_revision(member: &MemberContext, client: &Client) -> kvd_client::Result<i64> {
    let notes = &member.passed_on;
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
