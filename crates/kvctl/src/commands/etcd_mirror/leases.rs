//! Copies leases to etcd, and keeps them alive there.
//!
//! A lease must never expire in etcd, because deleting its keys would create a revision that kvd does not
//! have. The mirror therefore renews each lease until kvd's deletion of the lease's keys has been copied to
//! etcd.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use kvd_client::{Client, WireError};
use tokio::time::{Instant, sleep};

use super::cluster::{Cluster, ClusterResultExt as _, MirrorError, MirrorResult};
use crate::failure::Failure;

/// The maximum number of lease requests in flight.
const CONCURRENT_REQUESTS_MAX: usize = 64;
/// The TTL in seconds for a lease that is granted in etcd but does not exist in kvd. That applies to
/// [`MIRROR_MARKER_LEASE_ID`], and to a lease that expired or was revoked before its keys were replayed.
const ETCD_ONLY_LEASE_TTL_SECONDS: i64 = 60;
/// The ID of a keyless lease whose presence shows that etcd is still a mirror of kvd and has not taken over.
/// A lease is used instead of a key because granting it creates no revision.
pub(super) const MIRROR_MARKER_LEASE_ID: i64 = i64::from_be_bytes(*b"kvmirror");
/// The pause between rounds of lease renewals. It is well below the minimum lease TTL, which is normally 2 s.
const RENEWAL_ROUND_PAUSE: Duration = Duration::from_millis(250);
/// The maximum number of renewals in a round, so that many leases with long TTLs do not delay a lease with a
/// short TTL.
const RENEWALS_PER_ROUND: usize = 1000;
/// The timeout of a renewal request. It is short, so that one stuck member cannot make a lease expire.
const RENEW_TIMEOUT: Duration = Duration::from_secs(1);
/// Renewals are ordered by expiry time. A lease that the mirror has never renewed has no known expiry time,
/// so it is assumed to expire after this long.
const UNRENEWED_LEASE_ASSUMED_TTL: Duration = Duration::from_secs(10);

/// Runs `request` for each lease, with limited concurrency. Returns the results in no particular order.
pub(super) async fn for_each_lease<T, F: Future<Output = MirrorResult<T>>>(
    ids: impl IntoIterator<Item = i64>,
    request: impl Fn(i64) -> F,
) -> MirrorResult<Vec<T>> {
    let requests = stream::iter(ids).map(request);
    requests.buffer_unordered(CONCURRENT_REQUESTS_MAX).try_collect().await
}

/// Lists the leases that `member` of `cluster` knows.
pub(super) async fn list_leases(cluster: &Cluster, member: &Client) -> MirrorResult<HashSet<i64>> {
    let answer = member.leases().await.map_cluster_err(cluster)?;
    Ok(answer.leases.iter().map(|lease| lease.id).collect())
}

/// Returns the TTL in seconds with which a lease was granted, or `None` if the lease does not exist.
pub(super) async fn granted_ttl(cluster: &Cluster, id: i64) -> MirrorResult<Option<i64>> {
    let answer = cluster.client.lease_time_to_live(id, false).await.map_cluster_err(cluster)?;
    Ok(Some(answer.granted_ttl).filter(|ttl| *ttl > 0))
}

/// Makes sure that etcd has the lease `id`.
pub(super) async fn copy_lease(kvd: &Cluster, etcd: &Cluster, id: i64) -> MirrorResult {
    let (kvd_ttl, etcd_ttl) = tokio::try_join!(granted_ttl(kvd, id), granted_ttl(etcd, id))?;
    if etcd_ttl.is_some() {
        // A client may have granted the same ID again with another TTL.
        let is_outdated = kvd_ttl.is_some() && kvd_ttl != etcd_ttl;
        if !is_outdated || !try_revoke_keyless_lease(etcd, id).await? {
            return Ok(());
        }
    }
    let ttl = kvd_ttl.unwrap_or(ETCD_ONLY_LEASE_TTL_SECONDS);
    let answer = etcd.client.lease_grant(ttl, id).await;
    etcd.new_leases.borrow_mut().insert(id);
    match answer {
        Err(error) if error.wire() == Some(WireError::LeaseAlreadyExists) => Ok(()),
        answer => answer.map(drop).map_cluster_err(etcd),
    }
}

/// Revokes a lease in etcd unless keys are attached to it, because deleting them would create a revision.
/// Returns true if the lease no longer exists.
pub(super) async fn try_revoke_keyless_lease(etcd: &Cluster, id: i64) -> MirrorResult<bool> {
    let lease = etcd.client.lease_time_to_live(id, true).await.map_cluster_err(etcd)?;
    if !lease.keys.is_empty() {
        return Ok(false);
    }
    match etcd.client.lease_revoke(id).await {
        Err(error) if error.is_lease_not_found() => Ok(true),
        answer => answer.map(|_| true).map_cluster_err(etcd),
    }
}

/// Waits until etcd has the lease [`MIRROR_MARKER_LEASE_ID`], which shows that etcd is still a mirror of kvd.
/// Errors are ignored, because the mirror's later requests report them.
pub(super) async fn wait_for_marker_lease(etcd: &Cluster) {
    while !matches!(granted_ttl(etcd, MIRROR_MARKER_LEASE_ID).await, Ok(Some(_))) {
        sleep(RENEWAL_ROUND_PAUSE).await;
    }
}

/// The last renewal of a lease.
struct LastRenewal {
    sent_at: Instant,
    ttl: Duration,
}

/// Keeps renewing the etcd leases that `should_renew` selects. Returns only on a fatal error.
pub(super) async fn keep_alive(etcd: &Cluster, should_renew: impl Fn(i64) -> bool) -> Failure {
    let mut renewals = HashMap::new();
    loop {
        match renew_due_leases(etcd, &should_renew, &mut renewals).await {
            Ok(count) if count == RENEWALS_PER_ROUND => {}
            // Do not log temporary errors here. The task that copies revisions also talks to etcd, and
            // reports any outage.
            Ok(_) | Err(MirrorError::Retry(_)) => sleep(RENEWAL_ROUND_PAUSE).await,
            Err(MirrorError::Blocked(_)) => sleep(RENEW_TIMEOUT).await,
            Err(MirrorError::Fatal(failure)) => return failure,
        }
    }
}

/// Renews the leases that have used a third of their TTL or that the mirror has never renewed, earliest
/// expiry first. Returns the number of renewals attempted, at most [`RENEWALS_PER_ROUND`].
async fn renew_due_leases(
    etcd: &Cluster,
    should_renew: impl Fn(i64) -> bool,
    renewals: &mut HashMap<i64, LastRenewal>,
) -> MirrorResult<usize> {
    let client = &etcd.client.with_timeout(RENEW_TIMEOUT);
    let mut etcd_leases = client.leases().await.map_cluster_err(etcd)?.leases;
    // If more leases await their first renewal than fit into one round, renew those that expire first. Only
    // etcd's leader lists leases in order of expiry, so fetch the list from the leader.
    let never_renewed =
        etcd_leases.iter().filter(|it| should_renew(it.id) && !renewals.contains_key(&it.id));
    if never_renewed.count() > RENEWALS_PER_ROUND
        && let Some(leader) = etcd.leader().await
        && let Ok(answer) = leader.with_timeout(RENEW_TIMEOUT).leases().await
    {
        etcd_leases = answer.leases;
    }
    let ids: HashSet<i64> = etcd_leases.iter().map(|lease| lease.id).collect();
    let new_leases = etcd.new_leases.take();
    renewals.retain(|id, _| ids.contains(id) && !new_leases.contains(id));
    let now = Instant::now();
    let mut due_leases = Vec::new();
    for id in etcd_leases.iter().map(|lease| lease.id).filter(|id| should_renew(*id)) {
        match renewals.get(&id) {
            None if new_leases.contains(&id) => due_leases.push((now + RENEW_TIMEOUT, id)),
            None => due_leases.push((now + UNRENEWED_LEASE_ASSUMED_TTL, id)),
            Some(last) if now >= last.sent_at + last.ttl / 3 => {
                due_leases.push((last.sent_at + last.ttl, id));
            }
            Some(_) => {}
        }
    }
    due_leases.sort_by_key(|(expiry, _)| *expiry);
    due_leases.truncate(RENEWALS_PER_ROUND);
    let answers = for_each_lease(due_leases.iter().map(|(_, id)| *id), |id| async move {
        match client.lease_renew(id).await.map_cluster_err(etcd) {
            // The next round retries this lease.
            Err(MirrorError::Retry(_)) => Ok(None),
            answer => Ok(Some((id, answer?.ttl))),
        }
    });
    for (id, ttl) in answers.await?.into_iter().flatten() {
        let ttl = Duration::from_secs(ttl.unsigned_abs());
        renewals.insert(id, LastRenewal { sent_at: now, ttl });
    }
    Ok(due_leases.len())
}
