//! Questions about leases while the old cluster manages them.

use kvd_api::pb::kvdcommandpb::follow_state::Phase;

use super::old_cluster::{OldCluster, Passed, after};
use super::users;
use crate::error::Result;
use crate::replica::context::MemberContext;
use crate::state::auth::Caller;
use crate::state::leases::TimeToLive;

/// Renews a lease at the old cluster, if that manages the leases. Returns its TTL, or `None` if there is no
/// such lease.
///
/// Errors: those of the old cluster.
pub(crate) async fn renew(member: &MemberContext, id: i64) -> Result<Passed<Option<i64>>> {
    if !member.following.is_active() {
        check_begun(member)?;
        if let Some(old) = &member.config.follow
            && member.following.can_give_back()
        {
            // The old cluster must not have lost the lease if it continues. It may be stopped already.
            let client = old.client.clone();
            tokio::spawn(async move { drop(client.lease_renew(id).await) });
        }
        return Ok(Passed::Here);
    }
    let client = &OldCluster::of(member)?.client;
    let answer = client.lease_renew(id).await;
    after(
        member,
        answer.map(|answer| Some(answer.ttl).filter(|ttl| *ttl > 0)),
    )
    .await
}

/// Refuses a renewal that the caller may not make, if the old cluster manages the leases.
///
/// Errors: those of the old cluster; the caller lacks the permission.
pub(crate) async fn check_renewal(
    member: &MemberContext,
    caller: Option<&Caller>,
    id: i64,
) -> Result<()> {
    match member.following.is_active() {
        true => users::check_renewal(member, &OldCluster::of(member)?.client, caller, id).await,
        false => Ok(()),
    }
}

/// Refuses a request about leases before this cluster follows, because it does not know them.
fn check_begun(member: &MemberContext) -> Result<()> {
    match member.following.state().phase() {
        Phase::None => Ok(member.following.check_whole()?),
        _ => Ok(()),
    }
}

/// Returns the remaining time of a lease at the old cluster, if that manages the leases.
///
/// Errors: those of the old cluster.
pub(crate) async fn time_to_live(
    member: &MemberContext,
    id: i64,
    keys: bool,
) -> Result<Passed<TimeToLive>> {
    if !member.following.is_active() {
        check_begun(member)?;
        return Ok(Passed::Here);
    }
    let client = &OldCluster::of(member)?.client;
    let answer = client.lease_time_to_live(id, keys).await;
    let remaining = answer.map(|answer| match answer.ttl {
        -1 => TimeToLive::Unknown,
        ttl => TimeToLive::Known {
            ttl,
            granted_ttl: answer.granted_ttl,
            keys: answer.keys,
        },
    });
    after(member, remaining).await
}

/// Returns the IDs of the leases at the old cluster, if that manages the leases.
///
/// Errors: those of the old cluster.
pub(crate) async fn leases(member: &MemberContext) -> Result<Passed<Vec<i64>>> {
    if !member.following.is_active() {
        check_begun(member)?;
        return Ok(Passed::Here);
    }
    let answer = OldCluster::of(member)?.client.leases().await;
    let ids = answer.map(|answer| answer.leases.iter().map(|lease| lease.id).collect());
    after(member, ids).await
}
