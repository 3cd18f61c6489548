//! Finds the leases that clients renew directly at the source cluster. The fence does not block renewals, so
//! these clients would not notice a cutover.
//!
//! A lease's remaining TTL shows when it was last renewed or granted. A lease is *suspect* if that was recent
//! and no member forwarded the renewal. It is then polled for a quiet period: if its deadline moves, a client
//! is renewing it directly. An election at the source moves all deadlines, which invalidates the observation.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use kvd_api::health::member_name;
use kvd_api::member_status::PolledMember;
use kvd_api::pb::kvdpeerpb::StandingRequest;
use kvd_base::escape;
use kvd_client::Client;
use kvd_member::cluster::members;
use kvd_state::apply::{key_prefix, stored_leases};
use kvd_state::error::Result;
use tokio::time::{Instant, sleep};

use crate::Migration;
use crate::copy::lease_copy::{LeaseSample, list_ids, sample_leases};
use crate::steps::{failed, source_error};

/// The interval between checks of the leases that clients may be renewing directly at the source.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The minimum time to observe a lease before concluding that no client renews it directly at the source.
const QUIET_PERIOD_MIN: Duration = Duration::from_secs(5);
/// The uncertainty of a remaining TTL in seconds, due to rounding and clock differences.
const TTL_TOLERANCE_SECONDS: f64 = 1.5;
/// Typical clients renew a lease this many times per TTL.
const RENEWALS_PER_TTL: f64 = 3.0;
/// To see a lease's next expected renewal, the observation may last up to this many times the requested quiet
/// period.
const QUIET_PERIOD_FACTOR_MAX: f64 = 2.0;

/// Waits until no lease has been renewed directly for `quiet_for`. Returns early with a description of the
/// lease if a direct renewal occurs.
///
/// Fails if the source cluster does not answer, or elects a leader.
pub(crate) async fn wait_until_quiet(
    migration: &Migration,
    client: &Client,
    quiet_for: Duration,
) -> Result<Option<String>> {
    let started = Instant::now();
    // All times are seconds since the start.
    let seconds_since_start = |time: Instant| (time - started).as_secs_f64();
    let mut suspect_ids = list_ids(client).await?;
    // For each lease: the source's Raft term at the first sample, and the earliest deadline seen so far.
    let mut deadlines: HashMap<i64, (u64, f64)> = HashMap::new();
    while !suspect_ids.is_empty() {
        let samples = sample_leases(client, std::mem::take(&mut suspect_ids)).await?;
        let statuses = poll_forwarded_renewals(migration).await?;
        let now = seconds_since_start(Instant::now());
        for LeaseSample { answer, asked_at, answered_at } in samples {
            let ttl = answer.ttl as f64;
            let granted_ttl = answer.granted_ttl as f64;
            let renewed_at = seconds_since_start(asked_at) - (granted_ttl - ttl);
            let forwarded_at =
                seconds_since_forwarded_renewal(&statuses, answer.id).map(|age| now - age);
            // The lease has expired, or a forwarded renewal explains its remaining TTL.
            if answer.ttl < 0
                || forwarded_at.is_some_and(|at| at >= renewed_at.min(0.0) - TTL_TOLERANCE_SECONDS)
            {
                continue;
            }
            let term = answer.header.unwrap_or_default().raft_term;
            let (first_term, deadline) = deadlines.entry(answer.id).or_insert((term, f64::MAX));
            if term != *first_term {
                return Err(failed("the source cluster has elected a new leader: try again"));
            }
            // The deadline has moved although no member forwarded a renewal.
            if seconds_since_start(asked_at) + ttl > *deadline + TTL_TOLERANCE_SECONDS {
                return describe_direct_renewal(client, &statuses, answer.id).await.map(Some);
            }
            *deadline = deadline.min(seconds_since_start(answered_at) + ttl);
            if seconds_since_start(asked_at) - renewed_at.min(0.0)
                < observation_seconds(quiet_for, granted_ttl) + TTL_TOLERANCE_SECONDS
            {
                suspect_ids.push(answer.id);
            }
        }
        if !suspect_ids.is_empty() {
            sleep(POLL_INTERVAL).await;
        }
    }
    Ok(None)
}

/// Returns how many seconds to observe a lease with the TTL `granted_ttl` before concluding that no client
/// renews it directly at the source.
fn observation_seconds(quiet_for: Duration, granted_ttl: f64) -> f64 {
    let base_seconds = quiet_for.max(QUIET_PERIOD_MIN).as_secs_f64();
    let renewal_period = granted_ttl / RENEWALS_PER_TTL;
    if renewal_period <= QUIET_PERIOD_FACTOR_MAX * quiet_for.as_secs_f64() {
        // Add a margin, because clients renew slightly later than scheduled.
        base_seconds.max(renewal_period + TTL_TOLERANCE_SECONDS)
    } else {
        base_seconds
    }
}

/// Returns this cluster's leases that a client has renewed directly at the source cluster after `since`. A
/// leader election at the source resets every lease to its full TTL, so it makes all leases appear renewed.
///
/// Fails if the source cluster does not answer.
pub(crate) async fn renewed_since(
    migration: &Migration,
    client: &Client,
    since: Instant,
) -> Result<Vec<LeaseSample>> {
    let mut ids = list_ids(client).await?;
    ids.retain(|id| migration.member.leases.contains(*id));
    let mut samples = sample_leases(client, ids).await?;
    samples.retain(|it| {
        it.answer.ttl > 0 && seconds_since_renewal(it) < since.elapsed().as_secs_f64()
    });
    if !samples.is_empty() {
        let statuses = poll_forwarded_renewals(migration).await?;
        let held_leases = migration.local_state.held_leases.lock();
        samples.retain(|it| {
            let forwarded_seconds_ago = seconds_since_forwarded_renewal(&statuses, it.answer.id);
            // A lease that is known to be renewed directly stays listed, even if a member also forwards
            // renewals.
            held_leases.contains_key(&it.answer.id)
                || forwarded_seconds_ago.is_none_or(|seconds| {
                    seconds > seconds_since_renewal(it) + TTL_TOLERANCE_SECONDS
                })
        });
    }
    Ok(samples)
}

/// Returns the seconds since the lease was last renewed at the source cluster.
fn seconds_since_renewal(sample: &LeaseSample) -> f64 {
    (sample.answer.granted_ttl - sample.answer.ttl) as f64 + sample.asked_at.elapsed().as_secs_f64()
}

/// Returns any lease in `ids` for which a member forwarded a renewal less than one TTL ago.
///
/// Fails if the members cannot be polled.
pub(crate) async fn find_recently_renewed(
    migration: &Migration,
    ids: HashSet<i64>,
) -> Result<Option<i64>> {
    if ids.is_empty() {
        return Ok(None);
    }
    let statuses = poll_forwarded_renewals(migration).await?;
    let renewed_lease = stored_leases(&migration.member.store).into_iter().find(|it| {
        ids.contains(&it.id)
            && seconds_since_forwarded_renewal(&statuses, it.id)
                .is_some_and(|age| age < it.ttl as f64)
    });
    Ok(renewed_lease.map(|it| it.id))
}

async fn poll_forwarded_renewals(migration: &Migration) -> Result<Arc<[PolledMember]>> {
    let request = StandingRequest { with_renewals: true, ..StandingRequest::default() };
    members::ask_all(&migration.member, request).await
}

/// Returns how many seconds ago any member last forwarded a renewal of the lease `id`, or `None` if no member
/// reports one.
fn seconds_since_forwarded_renewal(statuses: &[PolledMember], id: i64) -> Option<f64> {
    statuses
        .iter()
        .filter_map(|it| it.answer.as_ref().ok()?.forwarded_renewals.get(&id))
        .min()
        .map(|age| Duration::from_millis(*age).as_secs_f64())
}

/// Describes a lease for the operator, by its ID and the prefix of its first key.
pub(crate) async fn describe_lease(client: &Client, id: i64) -> Result<String> {
    let keys = client.lease_time_to_live(id, true).await.map_err(source_error)?.keys;
    let key_hint = keys
        .first()
        .map_or_else(String::new, |key| format!(" of {}", escape::line(&key_prefix(key))));
    Ok(format!("the lease {id:016x}{key_hint}"))
}

async fn describe_direct_renewal(
    client: &Client,
    statuses: &[PolledMember],
    id: i64,
) -> Result<String> {
    let description =
        format!("{} is renewed at the source cluster", describe_lease(client, id).await?);
    let member_without_report = statuses.iter().find(|status| status.answer.is_err());
    Ok(match member_without_report {
        None => format!("{description}, and not through this cluster"),
        Some(it) => format!(
            "{description}, either directly or through member {}, which does not answer",
            member_name(&it.member)
        ),
    })
}
