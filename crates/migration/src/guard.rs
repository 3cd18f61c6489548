//! Guards the source cluster from the cutover until the migration is finished.
//!
//! The fence that blocks writes at the source is an alarm, and operators and cron jobs routinely run
//! `alarm disarm`. The leader therefore raises the fence again, and reports any writes that the source
//! accepted meanwhile. The fence does not block lease renewals: see [`held_leases`].

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_api::pb::kvdcommandpb::{AmendFollowState, FollowState};
use kvd_client::Client;
use kvd_state::apply::Applied;
use kvd_state::error::Result;
use tokio::time::timeout;

use crate::source::{SourceCluster, refuses_account};
use crate::steps::{failed, last_copied_revision};
use crate::{Migration, fence, held_leases, replacement};

/// The interval between checks of the source cluster.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Keeps the source cluster fenced. Runs on the leader, and returns if the cutover is undone.
pub(crate) async fn run(migration: &Migration, source: &SourceCluster) {
    let local_state = &migration.local_state;
    local_state.blocker.lock().clear();
    migration.member.metrics.follow_behind.set(0);
    let mut state_updates = migration.following.subscribe();
    loop {
        let cutover_undone = state_updates.wait_for(|state| state.phase() != Phase::Open);
        if timeout(CHECK_INTERVAL, cutover_undone).await.is_ok() {
            local_state.blocker.lock().clear();
            local_state.lost_write_revision.store(0, Ordering::Relaxed);
            return;
        }
        let state = migration.following.state();
        if state.is_finished {
            local_state.blocker.lock().clear();
            continue;
        }
        let reason = check(migration, source, &state)
            .await
            .err()
            .map(|it| it.to_string())
            .unwrap_or_default();
        let previous_reason = std::mem::replace(&mut *local_state.blocker.lock(), reason.clone());
        if reason != previous_reason && !reason.is_empty() {
            tracing::warn!(
                reason,
                "cannot make sure that the source cluster stays fenced, so it may \
                accept writes again"
            );
        }
    }
}

/// Checks once that the source cluster is fenced, and records any writes that it has accepted.
///
/// Fails if the source, or a third cluster that took over from it, may be accepting writes.
async fn check(migration: &Migration, source: &SourceCluster, state: &FollowState) -> Result<()> {
    // A standby remembers a restored source that is down. After the cutover, stopping it is the remedy.
    source.identity.forget_other_clusters();
    let answer = source.first_responding_member().await;
    let is_account_refused = answer.as_ref().is_err_and(refuses_account);
    let replacement = replacement::find(migration, source, &answer);
    let answer = answer.ok().filter(|(_, header)| header.cluster_id == state.cluster_id);
    let is_unreachable = &migration.local_state.is_source_unreachable;
    is_unreachable.store(answer.is_none(), Ordering::Relaxed);
    if is_account_refused {
        return Err(failed(
            "the source cluster refuses the account of this cluster, so its fence is not checked and it \
             may accept writes again: stop its members, or put the source cluster's password into \
             --follow-password-file",
        ));
    }
    // Only warn, because the cluster at these addresses may be an unrelated one.
    if let Some(replacement) = replacement {
        return Err(failed(format!(
            "{replacement}. That cluster is not fenced: stop it if it is a restored source, and run `kvctl \
             follow finish`"
        )));
    }
    // An unreachable source has presumably been stopped, which is expected after a cutover.
    let Some((client, header)) = answer else {
        return Ok(());
    };
    let fence_result =
        if state.keeps_fence { maintain_fence(migration, client, state).await } else { Ok(()) };
    record_lost_writes(migration, state, header.revision).await;
    fence_result
}

/// Raises the fence on the source cluster again if someone has disarmed it.
///
/// Fails like [`check`].
async fn maintain_fence(migration: &Migration, client: &Client, state: &FollowState) -> Result<()> {
    let alarms = client.alarm_list().await.map_err(|error| {
        failed(format!("the fence of the source cluster cannot be checked: {error}"))
    })?;
    if !alarms.alarms.iter().any(|it| fence::is_own(migration, it)) {
        raise_fence_again(migration, client, state).await?;
    }
    if alarms.alarms.iter().any(|it| fence::is_foreign(migration, it)) {
        Err(failed(
            "the source cluster has a second alarm CORRUPT, which is not this cluster's fence: make sure \
             that no other cluster has taken over from it",
        ))
    } else {
        Ok(())
    }
}

/// Returns a warning if the source cluster accepted writes after the cutover, which this cluster therefore
/// lacks. Returns `None` once the migration is finished.
pub(crate) fn lost_writes_warning(migration: &Migration) -> Option<String> {
    let state = migration.following.state();
    let lost_write_revision = migration.local_state.lost_write_revision.load(Ordering::Relaxed);
    let first_lost = last_copied_revision(&state) + 1;
    let last_lost = state.slipped_revision.max(lost_write_revision);
    (state.phase() == Phase::Open && !state.is_finished && last_lost >= first_lost).then(|| {
        format!(
            "the source cluster took writes after the cutover, which this cluster lacks (its revisions \
             {first_lost} to {last_lost}): stop its members"
        )
    })
}

/// Checks whether the source's `revision` shows new writes since the cutover. If so, logs an error and
/// records the revision in the Raft log.
async fn record_lost_writes(migration: &Migration, state: &FollowState, revision: i64) {
    let cutover_revision = last_copied_revision(state);
    if revision <= cutover_revision.max(state.slipped_revision) {
        return;
    }
    let lost_write_revision = &migration.local_state.lost_write_revision;
    if lost_write_revision.fetch_max(revision, Ordering::Relaxed) < revision
        && let Some(loss) = lost_writes_warning(migration)
    {
        tracing::error!(revision, taken_over = cutover_revision, "{loss}");
    }
    let amendment = Request::AmendFollowState(AmendFollowState {
        slipped_revision: revision,
        ..AmendFollowState::default()
    });
    if let Err(error) = migration.member.propose(amendment).await {
        tracing::debug!(%error, "cannot tell the other members that the source cluster accepted writes \
            after the cutover; trying again");
    }
}

async fn raise_fence_again(
    migration: &Migration,
    client: &Client,
    state: &FollowState,
) -> Result<()> {
    // Re-read the state first: the alarm may have been disarmed on purpose, because the cutover was just
    // undone or the migration finished.
    migration.member.read_barrier().await?;
    let current_state = migration.following.state();
    if current_state.number == state.number && current_state.keeps_fence {
        tracing::warn!(
            "the fence of the source cluster was lifted: raising it again (alarm CORRUPT) to block writes \
             there. To end the migration, stop the old members and run `kvctl follow finish`"
        );
        fence::raise(migration, client, state.number).await?;
    }
    Ok(())
}

/// Fails if a client may be renewing a lease at the source cluster. A source that refuses connections counts
/// as stopped.
async fn check_no_lease_holder(migration: &Migration, source: &SourceCluster) -> Result<()> {
    let blocker = match source.first_responding_member().await {
        Ok((client, _)) => held_leases::renewal_warning(migration, client).await?,
        Err(kvd_client::Error::DeadlineExceeded) => Some(
            "the source cluster is connected but does not answer, so clients may still be renewing leases \
             on it: stop its members, and try again"
                .to_owned(),
        ),
        Err(_) => None,
    };
    blocker.map_or(Ok(()), |blocker| Err(failed(blocker)))
}

/// Ends the migration. Afterwards this cluster no longer maintains the source's fence, and the cutover cannot
/// be undone.
///
/// Fails if the cluster has not taken over, a lease is renewed at the source cluster, or a member runs a
/// release that is too old.
pub fn finish(migration: &Migration) -> BoxFuture<'_, Result<()>> {
    Box::pin(async move {
        if let Some(source) = &migration.source {
            migration.member.read_barrier().await?;
            if held_leases::guarded_since(migration).is_some() {
                check_no_lease_holder(migration, source).await?;
            }
        }
        let amendment = AmendFollowState { finish: true, ..AmendFollowState::default() };
        match migration.member.propose(Request::AmendFollowState(amendment)).await?.applied {
            Applied::Followed { accepted: true } => Ok(()),
            _ => {
                Err(failed("this cluster has not taken over, so the migration cannot be finished"))
            }
        }
    })
}
