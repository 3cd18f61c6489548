//! Tells how far the copy is, and how many writes reach the source cluster directly.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_api::standing::Standing;
use kvd_client::Client;
use serde::Serialize;
use tokio::time::{sleep, timeout};

use super::Migration;
use super::reads::wait_for_revision;
use super::source::revision_of;
use super::steps::last_copied;
use crate::cluster::members;
use crate::error::Result;
use crate::limits;

/// Time in which a copy that is close reaches a revision of the source cluster.
const CLOSE_WAIT: Duration = Duration::from_secs(2);
/// Time for which writes are counted.
const COUNTED_TIME: Duration = Duration::from_secs(2);
/// Number of times that the members are asked for a revision before it counts as a direct write.
const COUNT_ROUNDS: usize = 2;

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
        taken_over_at: is_open.then_some(last_copied(&state)),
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
                .collect::<BTreeSet<_>>()
                .into_iter()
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
    let counted_before = counted_by_old_members(&members::standings(&migration.member).await?);
    let first = revision_of(client).await?;
    sleep(COUNTED_TIME).await;
    let last = revision_of(client).await?;
    let mut others: BTreeSet<i64> = (first + 1..=last).collect();
    let (mut writes, mut direct) = (last - first, 0);
    // The answer to a forwarded write, or the copy of an expiry, may still be on its way.
    for _ in 0..COUNT_ROUNDS {
        sleep(limits::STANDING_FRESH).await;
        let standings = members::standings(&migration.member).await?;
        let answers = standings.iter().filter_map(|it| it.answer.as_ref().ok());
        for revision in answers.flat_map(|answer| &answer.forwarded_revisions) {
            others.remove(revision);
        }
        for revision in migration.following.expired() {
            writes -= i64::from(others.remove(&revision));
        }
        let counted = counted_by_old_members(&standings).saturating_sub(counted_before);
        direct = i64::try_from((others.len() as u64).saturating_sub(counted)).unwrap_or(i64::MAX);
        if direct == 0 {
            break;
        }
    }
    Ok((writes.max(0), direct))
}

/// Returns the number of writes that were forwarded by members that do not tell their revisions.
fn counted_by_old_members(standings: &[Standing]) -> u64 {
    let answers = standings.iter().filter_map(|it| it.answer.as_ref().ok());
    let old = answers.filter(|answer| answer.protocol_level == 0);
    old.map(|answer| answer.passed_on).sum()
}
