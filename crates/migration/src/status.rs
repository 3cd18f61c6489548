//! Tells how far the copy is, and how many writes reach the source cluster directly.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use kvd_api::follow::{Status, millis};
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_client::Client;
use kvd_member::cluster::members;
use kvd_state::error::Result;
use tokio::time::{sleep, timeout};

use crate::copy::users;
use crate::forwarding::reads::wait_for_revision;
use crate::source::revision_of;
use crate::steps::{last_copied, source_error};
use crate::{Migration, direct_writes, divergence, held_leases};

/// Time in which a copy that is close reaches a revision of the source cluster.
const CLOSE_WAIT: Duration = Duration::from_secs(2);
/// Time for which writes are counted.
const COUNTED_TIME: Duration = Duration::from_secs(2);

/// Returns the state of following. It takes some seconds, because writes are counted.
///
/// Fails if this cluster has no majority.
pub fn status(migration: &Migration) -> BoxFuture<'_, Result<Status>> {
    Box::pin(async move {
        migration.member.read_barrier().await?;
        let state = migration.following.state();
        let is_open = state.phase() == Phase::Open;
        let mut status = Status {
            phase: state.phase().as_str_name().to_lowercase(),
            taken_over_at: is_open.then_some(last_copied(&state)),
            can_give_back: is_open && !state.changed && state.skipped_revisions == 0,
            failure: state.failure.clone(),
            // Read before that of the source cluster, so that it is never higher.
            revision: migration.member.store.current_revision(),
            ..Status::default()
        };
        let mut troubles = BTreeSet::new();
        if let Some(source) = &migration.source {
            let started = Instant::now();
            let floor = divergence::floor(migration);
            if state.phase() != Phase::None
                && let Ok((client, header)) = source.nearest_member().await
            {
                status.old_revision = Some(header.revision);
                // The copy may not have seen this yet. The member statuses below report a divergence.
                if state.phase() == Phase::Following
                    && let Err(error) = divergence::check_answer(migration, &header, floor).await
                {
                    tracing::debug!(%error, "the source cluster's history does not match the copy");
                }
                let held = held_leases::describe(migration, client).await;
                troubles.extend(held.unwrap_or_else(|error| Some(error.to_string())));
                if migration.following.owner().is_source()
                    && divergence::known(migration).is_none()
                    && reaches_soon(migration, header.revision).await
                {
                    status.behind_ms = Some(millis(started.elapsed()));
                    (status.writes, status.direct_writes) = count_writes(migration, client).await?;
                }
            }
            if !is_open {
                status.skipped_endpoints = migration.skipped_endpoints();
                if let Some(alarm) = migration.source_alarm() {
                    status.source_alarm = format!("{}. {}", alarm.cause, alarm.remedy);
                }
                let ledger = migration.notes.ledger.borrow();
                status.quiet_ms = ledger.quiet_time().map(millis);
                // While the users are unknown, the caller may be anybody.
                if users::check_known(migration).is_ok() {
                    status.last_direct_write = ledger.last();
                }
            }
        }
        if is_open && !state.is_finished || !is_open && migration.source.is_some() {
            let statuses = members::statuses(&migration.member).await?;
            troubles.extend(
                statuses
                    .iter()
                    .filter_map(|it| it.answer.as_ref().ok())
                    .map(|answer| answer.follow_trouble.clone()),
            );
        }
        troubles.remove("");
        status.trouble = Vec::from_iter(troubles).join("; ");
        Ok(status)
    })
}

/// Returns true if the copy reaches `revision` soon enough for a cutover.
pub(crate) async fn reaches_soon(migration: &Migration, revision: i64) -> bool {
    matches!(timeout(CLOSE_WAIT, wait_for_revision(migration, revision)).await, Ok(Ok(())))
}

/// Counts the new revisions of the source cluster, and those that did not come through this one.
async fn count_writes(migration: &Migration, client: &Client) -> Result<(i64, i64)> {
    let first = revision_of(client).await.map_err(source_error)?;
    sleep(COUNTED_TIME).await;
    let last = revision_of(client).await.map_err(source_error)?;
    // A copy that has stopped has its reason in the status.
    if let Err(error) = direct_writes::wait_classified(migration, last).await {
        tracing::debug!(%error, "the count of writes that bypassed this cluster and went to the source \
            cluster is incomplete");
    }
    Ok(migration.notes.ledger.borrow().count(first, last))
}
