//! Copies the source cluster's leases, which watches do not report. Without the leases, leased keys would
//! never expire in a cluster that is restored from this copy.
//!
//! The leader copies a lease before the first key that is attached to it, and removes the lease only after
//! its keys are deleted. The leader also lists all leases periodically, to find those without keys. Leases
//! are not copied below protocol level 2.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvd_api::pb::etcdserverpb::LeaseTimeToLiveResponse;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_api::pb::kvdcommandpb::{CopyLeases, FollowCopy, LeaseRecord};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_client::Client;
use kvd_mvcc::Table;
use kvd_state::apply::{self, stored_leases};
use kvd_state::error::Result;
use prost::Message;
use tokio::time::{Instant, sleep};

use crate::forwarding::reads::wait_for_revision;
use crate::source::SourceCluster;
use crate::steps::source_error;
use crate::{Migration, divergence};

/// The protocol level that introduced copied leases, renewal reports and migration IDs.
pub(crate) const LEASE_COPY_PROTOCOL_LEVEL: u32 = 2;
pub(crate) const CONCURRENT_LEASE_REQUESTS: usize = 64;
/// The base interval between requests for the source's lease list. It grows by `INTERVAL_PER_LEASE` for each
/// lease.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_PER_LEASE: Duration = Duration::from_micros(200);
const LEASES_PER_COMMAND: usize = 10_000;
/// The TTL in seconds that is stored for a lease which has already expired at the source. The deletion of its
/// keys is about to be copied.
const EXPIRED_LEASE_TTL: i64 = 1;

/// A lease's remaining TTL at the source cluster, and when the request was sent and answered.
pub(crate) struct LeaseSample {
    pub(crate) answer: LeaseTimeToLiveResponse,
    pub(crate) asked_at: Instant,
    pub(crate) answered_at: Instant,
}

/// Fetches the IDs of all leases in the source cluster.
pub(crate) async fn list_ids(client: &Client) -> Result<Vec<i64>> {
    let response = client.leases().await.map_err(source_error)?;
    Ok(response.leases.iter().map(|lease| lease.id).collect())
}

/// Fetches each lease's remaining TTL from the source cluster. The results are in no particular order.
pub(crate) async fn sample_leases(client: &Client, ids: Vec<i64>) -> Result<Vec<LeaseSample>> {
    let samples = stream::iter(ids).map(|id| async move {
        let asked_at = Instant::now();
        let answer = client.lease_time_to_live(id, false).await.map_err(source_error)?;
        Ok(LeaseSample {
            answer: LeaseTimeToLiveResponse { id, ..answer },
            asked_at,
            answered_at: Instant::now(),
        })
    });
    samples.buffer_unordered(CONCURRENT_LEASE_REQUESTS).try_collect().await
}

/// Builds the record of a lease that has its full TTL left.
pub(crate) fn record(id: i64, ttl: i64) -> LeaseRecord {
    LeaseRecord { id, ttl: ttl.max(EXPIRED_LEASE_TTL), remaining_ttl: 0 }
}

/// Fetches the granted TTLs of these leases from the source cluster, as records to store.
pub(crate) async fn records(client: &Client, ids: Vec<i64>) -> Result<Vec<LeaseRecord>> {
    Ok(sample_leases(client, ids)
        .await?
        .into_iter()
        .map(|it| record(it.answer.id, it.answer.granted_ttl))
        .collect())
}

/// Keeps the copied leases up to date. Never returns.
pub(crate) async fn run(migration: &Migration, source: &SourceCluster) {
    loop {
        let is_following = migration.following.state().phase() == Phase::Following;
        let sync_attempt = async {
            sync(migration, source.first_responding_member().await.map_err(source_error)?.0).await
        };
        let mut lease_count = 0;
        if is_following {
            match sync_attempt.await {
                Ok(source_lease_count) => {
                    lease_count = u32::try_from(source_lease_count).unwrap_or(u32::MAX)
                }
                Err(error) => tracing::debug!(%error, "leases could not be copied; trying again"),
            }
        }
        sleep(SYNC_INTERVAL + INTERVAL_PER_LEASE * lease_count).await;
    }
}

/// Updates the copied leases to match the source cluster. Returns the number of leases at the source, or 0 if
/// this cluster's protocol level is too low to copy leases.
pub(crate) async fn sync(migration: &Migration, client: &Client) -> Result<usize> {
    if !migration.member.has_level(LEASE_COPY_PROTOCOL_LEVEL) {
        return Ok(0);
    }
    let local_leases = stored_leases(&migration.member.store);
    // A source member lists leases from its local state, which may lag. This linearizable read makes it catch
    // up, so that a lease missing from the list has really ended.
    divergence::check_source_member(migration, client).await?;
    let source_ids: HashSet<i64> = list_ids(client).await?.into_iter().collect();
    let copied_ids: HashSet<i64> =
        local_leases.iter().filter(|it| it.ttl > EXPIRED_LEASE_TTL).map(|it| it.id).collect();
    let mut new_leases =
        records(client, source_ids.difference(&copied_ids).copied().collect()).await?;
    new_leases.retain(|it| it.ttl > EXPIRED_LEASE_TTL || !local_leases.contains(it));
    grant(migration, &new_leases).await?;

    let state = migration.following.state();
    let mut ended_ids: Vec<i64> = local_leases.iter().map(|it| it.id).collect();
    ended_ids.retain(|id| !source_ids.contains(id) && state.phase() != Phase::Copying);
    if !ended_ids.is_empty() {
        // Before removing the ended leases, wait until the deletions of their keys are copied, so that no key
        // outlives its lease.
        wait_for_revision(migration, divergence::check_source_member(migration, client).await?)
            .await?;
    }
    for ids in ended_ids.chunks(LEASES_PER_COMMAND) {
        let ended_ids = ids.to_vec();
        propose(migration, CopyLeases { ended: ended_ids, ..CopyLeases::default() }).await?;
    }
    if !state.has_leases {
        propose(migration, CopyLeases { is_complete: true, ..CopyLeases::default() }).await?;
    }
    Ok(source_ids.len())
}

/// Copies the leases that the records in `copy` refer to and that the store lacks.
pub(crate) async fn copy_referenced_leases(
    migration: &Migration,
    client: &Client,
    copy: &FollowCopy,
) -> Result<()> {
    let store = &migration.member.store;
    if apply::protocol_level(store) < LEASE_COPY_PROTOCOL_LEVEL {
        return Ok(());
    }
    // Decoding cannot fail, because this member encoded the pairs itself.
    let pairs = copy.records.iter().filter_map(|it| KeyValue::decode(it.pair.clone()).ok());
    let missing_ids: BTreeSet<i64> = pairs
        .map(|pair| pair.lease)
        .filter(|id| *id != 0 && store.table_get(Table::Lease, &id.to_be_bytes()).is_none())
        .collect();
    grant(migration, &records(client, Vec::from_iter(missing_ids)).await?).await
}

async fn grant(migration: &Migration, records: &[LeaseRecord]) -> Result<()> {
    for batch in records.chunks(LEASES_PER_COMMAND) {
        let granted = batch.to_vec();
        propose(migration, CopyLeases { granted, ..CopyLeases::default() }).await?;
    }
    Ok(())
}

/// Proposes a change to the copied leases. The state machine ignores the change if the cutover has already
/// happened.
async fn propose(migration: &Migration, copy: CopyLeases) -> Result<()> {
    migration.member.propose(Request::CopyLeases(copy)).await.map(drop)
}
