//! Finds the leases that are renewed at the source cluster directly. The fence does not stop their holders,
//! so they would not learn of a cutover.
//!
//! The remaining time of a lease tells when it was last renewed or granted. A lease is *suspect* if that was
//! recently, and no member has forwarded a renewal since. It is then watched until it is old enough. If its
//! deadline moves, a client renews it directly. An election moves all deadlines, and so proves nothing.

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
use crate::copy::lease_copy::{LEVEL, Sample, list_ids, sample};
use crate::steps::{failed, source_error};

/// Time between checks of the suspect leases.
const INTERVAL: Duration = Duration::from_millis(500);
/// Shortest time for which a lease must not have been renewed directly.
const QUIET_MIN: Duration = Duration::from_secs(5);
/// Error of a remaining time in seconds, because it is rounded down and clocks differ.
const ERROR: f64 = 1.5;
/// Number of renewals of usual clients in one TTL.
const RENEWALS_PER_TTL: f64 = 3.0;
/// Factor by which the quiet time may grow, so that it includes the next renewal of a lease.
const STRETCH_MAX: f64 = 2.0;

/// Waits until no lease was renewed directly for `quiet_for`. Returns early with the description of one that
/// is.
///
/// Fails if the source cluster does not answer, or elects a leader.
pub(crate) async fn wait_quiet(
    migration: &Migration,
    client: &Client,
    quiet_for: Duration,
) -> Result<Option<String>> {
    let started = Instant::now();
    // All times are seconds since the start.
    let clock = |time: Instant| (time - started).as_secs_f64();
    let mut suspects = list_ids(client).await?;
    // The term of each lease's first sample, and the earliest deadline that its samples prove.
    let mut deadlines: HashMap<i64, (u64, f64)> = HashMap::new();
    while !suspects.is_empty() {
        let samples = sample(client, std::mem::take(&mut suspects)).await?;
        let statuses = ask_renewals(migration).await?;
        let now = clock(Instant::now());
        for Sample { answer, asked_at, answered_at } in samples {
            let ttl = answer.ttl as f64;
            let granted = answer.granted_ttl as f64;
            let renewed_at = clock(asked_at) - (granted - ttl);
            let forwarded_at = forwarded_age(&statuses, answer.id).map(|age| now - age);
            if answer.ttl < 0 || forwarded_at.is_some_and(|at| at >= renewed_at.min(0.0) - ERROR) {
                continue;
            }
            let term = answer.header.unwrap_or_default().raft_term;
            let (first_term, deadline) = deadlines.entry(answer.id).or_insert((term, f64::MAX));
            if term != *first_term {
                return Err(failed("the source cluster has elected a new leader: try again"));
            }
            if clock(asked_at) + ttl > *deadline + ERROR {
                return describe(client, &statuses, answer.id).await.map(Some);
            }
            *deadline = deadline.min(clock(answered_at) + ttl);
            if clock(asked_at) - renewed_at.min(0.0) < quiet_time(quiet_for, granted) + ERROR {
                suspects.push(answer.id);
            }
        }
        if !suspects.is_empty() {
            sleep(INTERVAL).await;
        }
    }
    Ok(None)
}

/// Returns the seconds for which a lease with the TTL `granted` must not have been renewed.
fn quiet_time(quiet_for: Duration, granted: f64) -> f64 {
    let usual = quiet_for.max(QUIET_MIN).as_secs_f64();
    let period = granted / RENEWALS_PER_TTL;
    if period <= STRETCH_MAX * quiet_for.as_secs_f64() {
        // Clients renew a little late.
        usual.max(period + ERROR)
    } else {
        usual
    }
}

/// Returns the leases of this cluster that were renewed directly at the source cluster after `since`. An
/// election there looks the same.
///
/// Fails if the source cluster does not answer.
pub(crate) async fn renewed_since(
    migration: &Migration,
    client: &Client,
    since: Instant,
) -> Result<Vec<Sample>> {
    let mut ids = list_ids(client).await?;
    ids.retain(|id| migration.member.leases.contains(*id));
    let mut samples = sample(client, ids).await?;
    samples.retain(|it| it.answer.ttl > 0 && estimate_age(it) < since.elapsed().as_secs_f64());
    if !samples.is_empty() {
        let statuses = ask_renewals(migration).await?;
        let held = migration.notes.held_leases.lock();
        samples.retain(|it| {
            let forwarded = forwarded_age(&statuses, it.answer.id);
            // A forwarded renewal must not hide a known holder.
            held.contains_key(&it.answer.id)
                || forwarded.is_none_or(|other| other > estimate_age(it) + ERROR)
        });
    }
    Ok(samples)
}

/// Returns the seconds since the lease was last renewed at the source cluster.
fn estimate_age(sample: &Sample) -> f64 {
    (sample.answer.granted_ttl - sample.answer.ttl) as f64 + sample.asked_at.elapsed().as_secs_f64()
}

/// Returns one of the leases `ids` that a member has renewed less than its TTL ago, if there is one.
///
/// Fails if the members cannot be asked.
pub(crate) async fn find_promised(migration: &Migration, ids: HashSet<i64>) -> Result<Option<i64>> {
    if ids.is_empty() {
        return Ok(None);
    }
    let statuses = ask_renewals(migration).await?;
    let promised = stored_leases(&migration.member.store).into_iter().find(|it| {
        ids.contains(&it.id)
            && forwarded_age(&statuses, it.id).is_some_and(|age| age < it.ttl as f64)
    });
    Ok(promised.map(|it| it.id))
}

async fn ask_renewals(migration: &Migration) -> Result<Arc<[PolledMember]>> {
    let request = StandingRequest { with_renewals: true, ..StandingRequest::default() };
    members::ask_all(&migration.member, request).await
}

/// Returns the seconds since a member has last forwarded a renewal of a lease, or `None` if none has.
fn forwarded_age(statuses: &[PolledMember], id: i64) -> Option<f64> {
    statuses
        .iter()
        .filter_map(|it| it.answer.as_ref().ok()?.forwarded_renewals.get(&id))
        .min()
        .map(|age| Duration::from_millis(*age).as_secs_f64())
}

/// Names a lease by its ID and the prefix of its first key.
pub(crate) async fn name(client: &Client, id: i64) -> Result<String> {
    let keys = client.lease_time_to_live(id, true).await.map_err(source_error)?.keys;
    let of_keys = keys
        .first()
        .map_or_else(String::new, |key| format!(" of {}", escape::line(&key_prefix(key))));
    Ok(format!("the lease {id:016x}{of_keys}"))
}

async fn describe(client: &Client, statuses: &[PolledMember], id: i64) -> Result<String> {
    let lease = format!("{} is renewed at the source cluster", name(client, id).await?);
    let unknown =
        statuses.iter().find(|it| !it.answer.as_ref().is_ok_and(|it| it.protocol_level >= LEVEL));
    Ok(match unknown {
        None => format!("{lease}, and not through this cluster"),
        Some(it) => format!(
            "{lease}, either directly or through member {}, which does not answer or needs an update",
            member_name(&it.member)
        ),
    })
}
