//! Forwards lease requests while the source cluster manages the leases.

use std::sync::Arc;

use kvd_base::tasks;
use kvd_member::replica::upstream::Routed;
use kvd_state::apply::Owner;
use kvd_state::auth::Caller;
use kvd_state::error::Result;
use kvd_state::leases::TimeToLive;

use crate::Migration;
use crate::copy::users;
use crate::divergence;
use crate::source::unless_cut_over;

/// Forwards a lease renewal to the source cluster, and returns the lease's TTL, or `None` if the lease does
/// not exist. Returns `Routed::Here` after the cutover.
///
/// Errors from the source are passed on.
pub(crate) async fn renew(migration: &Migration, id: i64) -> Result<Routed<Option<i64>>> {
    if !migration.following.owner().is_source() {
        if let Some(source) = &migration.source
            && migration.following.owner() == Owner::HereUnchanged
        {
            // The cutover can still be undone, so keep the lease alive at the source too. Do not wait,
            // because the source may be stopped.
            let client = source.client.clone();
            let local_state = Arc::clone(&migration.local_state);
            local_state.record_renewal(id);
            tasks::spawn(async move {
                if client.lease_renew(id).await.is_ok() {
                    local_state.record_renewal(id);
                }
            });
        }
        return Ok(Routed::Here);
    }
    divergence::check(migration)?;
    let client = &migration.source()?.client;
    // Record the time both before and after the request, because the renewal takes effect somewhere in
    // between.
    migration.local_state.record_renewal(id);
    let answer = client.lease_renew(id).await;
    migration.local_state.record_renewal(id);
    unless_cut_over(migration, answer.map(|answer| Some(answer.ttl).filter(|ttl| *ttl > 0))).await
}

/// Checks that the caller has permission to renew a lease. Does nothing unless the source cluster owns the
/// data.
///
/// Fails if permission is denied, or a request to the source fails.
pub(crate) async fn check_renewal(
    migration: &Migration,
    caller: Option<&Caller>,
    id: i64,
) -> Result<()> {
    if migration.following.owner().is_source() {
        users::check_renewal(migration, &migration.source()?.client, caller, id).await
    } else {
        Ok(())
    }
}

/// Asks the source cluster for a lease's remaining TTL. Returns `Routed::Here` after the cutover.
///
/// Errors from the source are passed on.
pub(crate) async fn time_to_live(
    migration: &Migration,
    id: i64,
    keys: bool,
) -> Result<Routed<TimeToLive>> {
    if !migration.following.owner().is_source() {
        return Ok(Routed::Here);
    }
    divergence::check(migration)?;
    let client = &migration.source()?.client;
    let answer = client.lease_time_to_live(id, keys).await;
    let lease_ttl = answer.map(|answer| match answer.ttl {
        -1 => TimeToLive::Unknown,
        ttl => TimeToLive::Known { ttl, granted_ttl: answer.granted_ttl, keys: answer.keys },
    });
    unless_cut_over(migration, lease_ttl).await
}

/// Lists the source cluster's lease IDs. Returns `Routed::Here` after the cutover.
///
/// Errors from the source are passed on.
pub(crate) async fn leases(migration: &Migration) -> Result<Routed<Vec<i64>>> {
    if !migration.following.owner().is_source() {
        return Ok(Routed::Here);
    }
    divergence::check(migration)?;
    let answer = migration.source()?.client.leases().await;
    let ids = answer.map(|answer| answer.leases.iter().map(|lease| lease.id).collect());
    unless_cut_over(migration, ids).await
}
