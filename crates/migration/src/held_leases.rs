//! Keeps a lease alive in this cluster while its holder is still connected to the fenced source cluster.
//!
//! The fence does not block renewals. A lease that is renewed at the source after the cutover is *held*: it
//! must not expire in this cluster, or a lock that depends on it would get a second owner. If the source
//! stops responding, the holder relies on its last renewal for one more TTL, so the leader keeps the lease
//! for that long too.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_client::Client;
use kvd_state::error::Result;
use tokio::time::{Instant, sleep};

use crate::source::{RESPONSE_TIMEOUT, SourceCluster};
use crate::{Migration, direct_leases};

/// The base interval between scans for leases that clients renew at the fenced source. It grows by
/// `INTERVAL_PER_LEASE` for each lease.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_PER_LEASE: Duration = Duration::from_millis(2);
/// Added to a held lease's remaining TTL, because the source cluster rounds it down.
const ROUNDING_MARGIN: Duration = Duration::from_secs(1);

/// Returns when this member first saw the cutover, or `None` if the cluster is not maintaining a fence.
pub(crate) fn guarded_since(migration: &Migration) -> Option<Instant> {
    let state = migration.following.state();
    if state.phase() != Phase::Open || !state.keeps_fence {
        return None;
    }
    let mut cutover = migration.local_state.cutover_seen_at.lock();
    if cutover.take_if(|(number, _)| *number != state.number).is_some() {
        migration.local_state.held_leases.lock().clear();
    }
    Some(cutover.get_or_insert((state.number, Instant::now())).1)
}

/// Tracks the leases that clients renew at the fenced source cluster. This runs on every member, because any
/// of them may become the leader or be asked to finish the migration. Never returns.
pub(crate) async fn run(migration: &Migration, source: &SourceCluster) {
    loop {
        let lease_count = u32::try_from(migration.member.leases.len()).unwrap_or(u32::MAX);
        let pause = SCAN_INTERVAL + INTERVAL_PER_LEASE * lease_count;
        if let Some(cutover_time) = guarded_since(migration)
            && lease_count > 0
            && let Ok((client, _)) = source.first_responding_member().await
        {
            match direct_leases::renewed_since(migration, client, cutover_time).await {
                Ok(samples) => {
                    // Extend each deadline by the time between scans, because the holder may renew again
                    // before the next scan.
                    let deadlines = samples.iter().map(|it| {
                        let ttl = Duration::from_secs(it.answer.granted_ttl.unsigned_abs());
                        (it.answer.id, it.answered_at + pause + ttl)
                    });
                    *migration.local_state.held_leases.lock() = deadlines.collect();
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot check the leases at the source cluster; trying again")
                }
            }
        }
        sleep(pause).await;
    }
}

/// For a lease that has expired in this cluster, returns how much longer a client of the source cluster may
/// consider it valid. Returns `None` if no client has renewed it at the source.
pub(crate) async fn time_left(migration: &Migration, id: i64) -> Option<Duration> {
    let source = migration.source.as_ref()?;
    let local_state = &migration.local_state;
    if guarded_since(migration).is_some()
        && !local_state.is_source_unreachable.load(Ordering::Relaxed)
    {
        let client = source.client.with_timeout(RESPONSE_TIMEOUT);
        // The cutover restarted the lease's full TTL in this cluster, and that has now elapsed. So if the
        // lease has time left at the source, a client must have renewed it there.
        if let Ok(answer) = client.lease_time_to_live(id, false).await {
            return (answer.ttl > 0)
                .then(|| Duration::from_secs(answer.ttl.unsigned_abs()) + ROUNDING_MARGIN);
        }
    }
    let deadline = local_state.held_leases.lock().get(&id).copied()?;
    deadline.checked_duration_since(Instant::now())
}

/// Returns a message with advice if a client is renewing a lease at the fenced source cluster.
///
/// Fails if the source cluster does not answer.
pub(crate) async fn renewal_warning(
    migration: &Migration,
    client: &Client,
) -> Result<Option<String>> {
    let Some(cutover_time) = guarded_since(migration) else {
        return Ok(None);
    };
    let renewed_leases = direct_leases::renewed_since(migration, client, cutover_time).await?;
    let Some(id) = renewed_leases.iter().map(|it| it.answer.id).min() else {
        return Ok(None);
    };
    Ok(Some(format!(
        "{} is renewed at the source cluster, or that cluster has restarted: stop the old members, so that \
         no lease holder stays connected to them",
        direct_leases::describe_lease(client, id).await?
    )))
}
