//! Copies leases to etcd, and keeps them alive there.
//!
//! A lease must never expire at etcd, because the deletion of its keys would be a revision that kvd does not
//! have. So the mirror renews it until kvd's deletion of the keys has been replayed.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvd_client::{Client, WireError};
use tokio::time::{Instant, sleep};

use super::side::{At as _, Side, Step, Stop};
use crate::failure::Failure;

/// Number of concurrent requests about leases.
const IN_FLIGHT: usize = 64;
/// TTL in seconds for [`MARKER`], and for a lease that kvd has ended before its keys were replayed.
const ENDED_TTL: i64 = 60;
/// An empty lease that etcd has while it is a mirror, and not after a handover. It creates no revision.
pub(super) const MARKER: i64 = i64::from_be_bytes(*b"kvmirror");
/// Time between two rounds of renewals. The shortest TTL is normally 2 s.
const ROUND_PAUSE: Duration = Duration::from_millis(250);
/// Most renewals in a round, so that many long leases do not delay a short one.
const ROUND_MAX: usize = 1000;
/// Time limit of a renewal, so that one stuck member does not cost a lease.
const RENEW_WAIT: Duration = Duration::from_secs(1);
/// Time that a lease is assumed to have left until its first renewal shows its TTL.
const UNKNOWN_LEFT: Duration = Duration::from_secs(10);

/// Runs `request` for each lease, some at a time. Returns the results in any order.
pub(super) async fn for_each<T, F: Future<Output = Step<T>>>(
    ids: impl IntoIterator<Item = i64>,
    request: impl Fn(i64) -> F,
) -> Step<Vec<T>> {
    let requests = stream::iter(ids).map(request);
    requests.buffer_unordered(IN_FLIGHT).try_collect().await
}

/// Lists the leases that `member` of `side` knows.
pub(super) async fn list(side: &Side, member: &Client) -> Step<HashSet<i64>> {
    let answer = member.leases().await.at(side)?;
    Ok(answer.leases.iter().map(|lease| lease.id).collect())
}

/// Returns the TTL in seconds with which a lease was granted, or `None` if the lease does not exist.
pub(super) async fn granted_ttl(side: &Side, id: i64) -> Step<Option<i64>> {
    let answer = side.client.lease_time_to_live(id, false).await.at(side)?;
    Ok(Some(answer.granted_ttl).filter(|ttl| *ttl > 0))
}

/// Makes sure that etcd has the lease `id`.
pub(super) async fn copy(kvd: &Side, etcd: &Side, id: i64) -> Step {
    let (original, copied) = tokio::try_join!(granted_ttl(kvd, id), granted_ttl(etcd, id))?;
    if copied.is_some() {
        // A client may have granted the same ID again with another TTL.
        let is_outdated = original.is_some() && original != copied;
        if !is_outdated || !revoke_if_empty(etcd, id).await? {
            return Ok(());
        }
    }
    let ttl = original.unwrap_or(ENDED_TTL);
    let answer = etcd.client.lease_grant(ttl, id).await;
    etcd.new_leases.borrow_mut().insert(id);
    match answer {
        Err(error) if error.wire() == Some(WireError::LeaseAlreadyExists) => Ok(()),
        answer => answer.map(drop).at(etcd),
    }
}

/// Revokes a lease at etcd if that creates no revision. Returns true if the lease is gone.
pub(super) async fn revoke_if_empty(etcd: &Side, id: i64) -> Step<bool> {
    let lease = etcd.client.lease_time_to_live(id, true).await.at(etcd)?;
    if !lease.keys.is_empty() {
        return Ok(false);
    }
    match etcd.client.lease_revoke(id).await {
        Err(error) if error.is_lease_not_found() => Ok(true),
        answer => answer.map(|_| true).at(etcd),
    }
}

/// Returns once etcd has shown the [`MARKER`]. The mirror's later requests report any errors.
pub(super) async fn wait_for_marker(etcd: &Side) {
    while !matches!(granted_ttl(etcd, MARKER).await, Ok(Some(_))) {
        sleep(ROUND_PAUSE).await;
    }
}

/// The last renewal of a lease.
struct Renewal {
    sent: Instant,
    ttl: Duration,
}

/// Renews those leases of etcd that are `wanted`, until etcd refuses it for good.
pub(super) async fn keep_alive(etcd: &Side, wanted: impl Fn(i64) -> bool) -> Failure {
    let mut renewals = HashMap::new();
    loop {
        match renew_due(etcd, &wanted, &mut renewals).await {
            Ok(count) if count == ROUND_MAX => {}
            // The caller's own requests report an outage.
            Ok(_) | Err(Stop::Retry(_)) => sleep(ROUND_PAUSE).await,
            Err(Stop::Blocked(_)) => sleep(RENEW_WAIT).await,
            Err(Stop::Fail(failure)) => return failure,
        }
    }
}

/// Renews the most urgent leases that have used a third of their TTL. Returns their number.
async fn renew_due(
    etcd: &Side,
    wanted: impl Fn(i64) -> bool,
    renewals: &mut HashMap<i64, Renewal>,
) -> Step<usize> {
    let client = &etcd.client.with_timeout(RENEW_WAIT);
    let mut listed = client.leases().await.at(etcd)?.leases;
    // etcd lists the leases in the order of their expiry, which only its leader knows.
    let unknown = listed.iter().filter(|it| wanted(it.id) && !renewals.contains_key(&it.id));
    if unknown.count() > ROUND_MAX
        && let Some(leader) = etcd.leader().await
        && let Ok(answer) = leader.with_timeout(RENEW_WAIT).leases().await
    {
        listed = answer.leases;
    }
    let ids: HashSet<i64> = listed.iter().map(|lease| lease.id).collect();
    let new_leases = etcd.new_leases.take();
    renewals.retain(|id, _| ids.contains(id) && !new_leases.contains(id));
    let now = Instant::now();
    let mut due = Vec::new();
    for id in listed.iter().map(|lease| lease.id).filter(|id| wanted(*id)) {
        match renewals.get(&id) {
            None if new_leases.contains(&id) => due.push((now + RENEW_WAIT, id)),
            None => due.push((now + UNKNOWN_LEFT, id)),
            Some(last) if now >= last.sent + last.ttl / 3 => {
                due.push((last.sent + last.ttl, id));
            }
            Some(_) => {}
        }
    }
    due.sort_by_key(|(expiry, _)| *expiry);
    due.truncate(ROUND_MAX);
    let answers = for_each(due.iter().map(|(_, id)| *id), |id| async move {
        match client.lease_renew(id).await.at(etcd) {
            // The lease stays due.
            Err(Stop::Retry(_)) => Ok(None),
            answer => Ok(Some((id, answer?.ttl))),
        }
    });
    for (id, ttl) in answers.await?.into_iter().flatten() {
        let ttl = Duration::from_secs(ttl.unsigned_abs());
        renewals.insert(id, Renewal { sent: now, ttl });
    }
    Ok(due.len())
}
