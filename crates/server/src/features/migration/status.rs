//! Tells how far the copy is, and how many writes reach the source cluster directly.

use std::time::{Duration, Instant};

use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_client::Client;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use super::Migration;
use super::reads::wait_for_revision;
use super::source::revision_of;
use crate::cluster::members;
use crate::error::Result;
use crate::limits;

/// Time in which a copy that is close reaches a revision of the source cluster.
const CLOSE_WAIT: Duration = Duration::from_secs(2);
/// Time for which writes are counted.
const COUNTED_TIME: Duration = Duration::from_secs(2);

/// The state of following another cluster, for people and scripts.
#[derive(Clone, Debug, Default, Serialize)]
pub(crate) struct Status {
    /// `none`, `copying`, `following`, `fencing`, `lifting` or `open`.
    phase: String,
    /// The revision of this member.
    revision: i64,
    /// The revision of the source cluster. `None` if it does not answer. Above `taken_over_at`, it has
    /// changes that are lost for this cluster.
    old_revision: Option<i64>,
    /// The time that the copy needed to reach it. `None` if it took too long.
    behind_ms: Option<u64>,
    /// The reason why the copy does not go on. Empty if it does.
    trouble: String,
    /// New revisions of the source cluster in two seconds, without leases that ran out.
    writes: i64,
    /// Those that did not come through this cluster.
    direct_writes: i64,
    /// The last revision of the source cluster, once this one has taken over.
    taken_over_at: Option<i64>,
    /// True if the source cluster could continue.
    can_give_back: bool,
    /// The reason why the last cutover was given up.
    failure: String,
}

/// Returns the state of following. It takes some seconds, because writes are counted.
///
/// Errors: this cluster has no majority.
pub(crate) async fn status(migration: &Migration) -> Result<Status> {
    migration.member.read_barrier().await?;
    let state = migration.following.state();
    let is_open = state.phase() == Phase::Open;
    let mut status = Status {
        phase: state.phase().as_str_name().to_lowercase(),
        taken_over_at: is_open.then_some(state.revision),
        can_give_back: is_open && !state.changed,
        failure: state.failure,
        // Read before that of the source cluster, so that it is never higher.
        revision: migration.member.store.current_revision(),
        ..Status::default()
    };
    if let Some(source) = &migration.source {
        let started = Instant::now();
        if let Ok((client, header)) = source.nearest_member().await {
            status.old_revision = Some(header.revision);
            if migration.following.owner().is_source() {
                if reaches_soon(migration, header.revision).await {
                    status.behind_ms = u64::try_from(started.elapsed().as_millis()).ok();
                }
                (status.writes, status.direct_writes) = count_writes(migration, client).await?;
            }
        }
        if !is_open {
            let standings = members::standings(&migration.member).await?;
            let answers = standings.iter().filter_map(|it| it.answer.as_ref().ok());
            let trouble = answers.map(|answer| &answer.follow_trouble);
            status.trouble = trouble
                .filter(|reason| !reason.is_empty())
                .cloned()
                .collect::<Vec<_>>()
                .join("; ");
        }
    }
    Ok(status)
}

/// Returns true if the copy reaches `revision` soon enough for a cutover.
pub(super) async fn reaches_soon(migration: &Migration, revision: i64) -> bool {
    matches!(
        timeout(CLOSE_WAIT, wait_for_revision(migration, revision)).await,
        Ok(Ok(()))
    )
}

/// Counts the new revisions of the source cluster, and those that did not come through this one.
pub(super) async fn count_writes(migration: &Migration, client: &Client) -> Result<(i64, i64)> {
    // Asked before the first revision and long after the last, so that a write through this cluster never
    // counts as another one.
    let forwarded_before = forwarded_writes(migration).await?;
    let first = revision_of(client).await?;
    let expired_before = migration.following.expired();
    sleep(COUNTED_TIME).await;
    let last = revision_of(client).await?;
    sleep(limits::STANDING_FRESH).await;
    let expired = migration.following.expired() - expired_before;
    let forwarded = forwarded_writes(migration)
        .await?
        .saturating_sub(forwarded_before);
    let writes = (last - first).saturating_sub(i64::try_from(expired).unwrap_or(i64::MAX));
    let direct = writes.saturating_sub(i64::try_from(forwarded).unwrap_or(i64::MAX));
    Ok((writes.max(0), direct.max(0)))
}

/// Returns the number of writes that the members have forwarded.
async fn forwarded_writes(migration: &Migration) -> Result<u64> {
    let standings = members::standings(&migration.member).await?;
    let answers = standings
        .iter()
        .filter_map(|standing| standing.answer.as_ref().ok());
    Ok(answers.map(|answer| answer.passed_on).sum())
}
