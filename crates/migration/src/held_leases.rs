//! Keeps the leases alive whose holders were left behind at the fenced source cluster.
//!
//! The fence does not stop renewals. A lease that is renewed there after the cutover is *held*: it must not
//! expire here, or its lock would get a second owner. If the source cluster falls silent, the holder trusts
//! its last renewal for one more TTL, and so does the leader.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_client::Client;
use kvd_state::error::Result;
use tokio::time::{Instant, sleep};

use crate::source::{ANSWER_WAIT, SourceCluster};
use crate::{Migration, direct_leases};

/// Time between two searches for held leases, and what each lease adds to it.
const INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_PER_LEASE: Duration = Duration::from_millis(2);
/// Time that a held lease gets in addition, because the source cluster rounds down.
const MARGIN: Duration = Duration::from_secs(1);

/// Returns the time at which this member first saw the cutover, or `None` unless it guards the source
/// cluster.
pub(crate) fn guarded_since(migration: &Migration) -> Option<Instant> {
    let state = migration.following.state();
    if state.phase() != Phase::Open || !state.keeps_fence {
        return None;
    }
    let mut cutover = migration.notes.cutover.lock();
    if cutover.take_if(|(number, _)| *number != state.number).is_some() {
        migration.notes.held_leases.lock().clear();
    }
    Some(cutover.get_or_insert((state.number, Instant::now())).1)
}

/// Notes the held leases on every member, because each may lead next or be asked to finish. Never returns.
pub(crate) async fn run(migration: &Migration, source: &SourceCluster) {
    loop {
        let count = u32::try_from(migration.member.leases.len()).unwrap_or(u32::MAX);
        let pause = INTERVAL + INTERVAL_PER_LEASE * count;
        if let Some(since) = guarded_since(migration)
            && count > 0
            && let Ok((client, _)) = source.nearest_member().await
        {
            match direct_leases::renewed_since(migration, client, since).await {
                Ok(samples) => {
                    // The holder may renew until the next search.
                    let deadlines = samples.iter().map(|it| {
                        let ttl = Duration::from_secs(it.answer.granted_ttl.unsigned_abs());
                        (it.answer.id, it.answered_at + pause + ttl)
                    });
                    *migration.notes.held_leases.lock() = deadlines.collect();
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot check the leases at the source cluster; trying again")
                }
            }
        }
        sleep(pause).await;
    }
}

/// Returns the time for which a holder at the source cluster may rely on a lease that has run out here, or
/// `None` if there is no such holder.
pub(crate) async fn time_left(migration: &Migration, id: i64) -> Option<Duration> {
    let source = migration.source.as_ref()?;
    let notes = &migration.notes;
    if guarded_since(migration).is_some() && !notes.is_source_silent.load(Ordering::Relaxed) {
        let client = source.client.with_timeout(ANSWER_WAIT);
        // The cutover gave the lease its whole TTL here, so any time that is left there is from a renewal.
        if let Ok(answer) = client.lease_time_to_live(id, false).await {
            return (answer.ttl > 0)
                .then(|| Duration::from_secs(answer.ttl.unsigned_abs()) + MARGIN);
        }
    }
    let deadline = notes.held_leases.lock().get(&id).copied()?;
    deadline.checked_duration_since(Instant::now())
}

/// Describes a held lease with its remedy, if there is one.
///
/// Fails if the source cluster does not answer.
pub(crate) async fn describe(migration: &Migration, client: &Client) -> Result<Option<String>> {
    let Some(since) = guarded_since(migration) else {
        return Ok(None);
    };
    let held = direct_leases::renewed_since(migration, client, since).await?;
    let Some(id) = held.iter().map(|it| it.answer.id).min() else {
        return Ok(None);
    };
    Ok(Some(format!(
        "{} is renewed at the source cluster, or that cluster has restarted: stop the old members, so that \
         no lease holder stays connected to them",
        direct_leases::name(client, id).await?
    )))
}
