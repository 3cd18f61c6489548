//! Reports the copy's progress, and how many writes reach the source cluster directly.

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
use crate::steps::{last_copied_revision, source_error};
use crate::{Migration, direct_writes, divergence, held_leases};

/// The copy counts as up to date if it reaches the source's current revision within this time.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a status request observes the source cluster in order to count its writes.
const WRITE_SAMPLING_TIME: Duration = Duration::from_secs(2);

/// Returns the migration's status. It takes a few seconds, because it samples the source's writes.
///
/// Fails if this cluster has no majority.
pub fn status(migration: &Migration) -> BoxFuture<'_, Result<Status>> {
    Box::pin(async move {
        migration.member.read_barrier().await?;
        let state = migration.following.state();
        let is_open = state.phase() == Phase::Open;
        let mut status = Status {
            phase: state.phase().as_str_name().to_lowercase(),
            taken_over_at: is_open.then_some(last_copied_revision(&state)),
            can_give_back: is_open && !state.changed && state.skipped_revisions == 0,
            failure: state.failure.clone(),
            // Read this before the source's revision, so that the copy never appears to be ahead.
            revision: migration.member.store.current_revision(),
            ..Status::default()
        };
        let mut problems = BTreeSet::new();
        if let Some(source) = &migration.source {
            let started = Instant::now();
            let revision_floor = divergence::revision_floor(migration);
            if state.phase() != Phase::None
                && let Ok((client, header)) = source.first_responding_member().await
            {
                status.old_revision = Some(header.revision);
                // Check for a divergence that the copy task has not noticed yet. The member statuses below
                // then report it.
                if state.phase() == Phase::Following
                    && let Err(error) =
                        divergence::check_response_header(migration, &header, revision_floor).await
                {
                    tracing::debug!(%error, "the source cluster's history does not match the copy");
                }
                let held_lease_warning = held_leases::renewal_warning(migration, client).await;
                problems.extend(held_lease_warning.unwrap_or_else(|error| Some(error.to_string())));
                if migration.following.owner().is_source()
                    && divergence::detected(migration).is_none()
                    && reaches_revision_soon(migration, header.revision).await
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
                let direct_write_log = migration.local_state.direct_write_log.borrow();
                status.quiet_ms = direct_write_log.quiet_time().map(millis);
                // Until the source's users have been copied, callers are not authenticated and must not see
                // key prefixes.
                if users::check_known(migration).is_ok() {
                    status.last_direct_write = direct_write_log.last();
                }
            }
        }
        let is_migrating = if is_open { !state.is_finished } else { migration.source.is_some() };
        if is_migrating {
            let statuses = members::statuses(&migration.member).await?;
            problems.extend(
                statuses
                    .iter()
                    .filter_map(|it| it.answer.as_ref().ok())
                    .map(|answer| answer.follow_trouble.clone()),
            );
        }
        problems.remove("");
        status.trouble = Vec::from_iter(problems).join("; ");
        Ok(status)
    })
}

/// Returns true if the copy reaches `revision` soon enough for a cutover.
pub(crate) async fn reaches_revision_soon(migration: &Migration, revision: i64) -> bool {
    matches!(timeout(CATCH_UP_TIMEOUT, wait_for_revision(migration, revision)).await, Ok(Ok(())))
}

/// Observes the source cluster for `WRITE_SAMPLING_TIME`. Returns the total number of writes in that time,
/// and the number that bypassed this cluster.
async fn count_writes(migration: &Migration, client: &Client) -> Result<(i64, i64)> {
    let start_revision = revision_of(client).await.map_err(source_error)?;
    sleep(WRITE_SAMPLING_TIME).await;
    let end_revision = revision_of(client).await.map_err(source_error)?;
    // An error here means that the copy has stalled. Logging is enough, because the status reports the cause
    // of the stall separately.
    if let Err(error) = direct_writes::wait_classified(migration, end_revision).await {
        tracing::debug!(%error, "the count of writes that bypassed this cluster and went to the source \
            cluster is incomplete");
    }
    Ok(migration.local_state.direct_write_log.borrow().count(start_revision, end_revision))
}
