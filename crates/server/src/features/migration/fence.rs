//! The fence around the source cluster: an alarm that makes it refuse every change of keys and leases.
//!
//! It is the alarm CORRUPT, which goes through the source cluster's log. So every write before it is final,
//! and it survives a restart. Reads, watches and renewals go on. Lifting the alarm undoes all of it.
//!
//! The alarm is that of a member that does not exist: the first half of its ID is that of this cluster's ID,
//! and the second half the number of the cutover. An alarm that arrives late can therefore be told from
//! the one that is needed.

use std::time::Duration;

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{AlarmMember, AlarmType};
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_client::Client;

use super::Migration;
use super::steps::failed;
use crate::error::Result;

/// Time after which a cutover is given up. Writes wait that long, and most clients give them 5 s.
pub(super) const FENCED_MAX: Duration = Duration::from_secs(3);
/// Bits of the number in the ID of the alarm.
const NUMBER: u64 = 0xffff_ffff;

fn alarm(migration: &Migration, number: u64) -> AlarmMember {
    AlarmMember {
        member_id: (migration.member.cluster_id & !NUMBER) | (number & NUMBER),
        alarm: AlarmType::Corrupt.into(),
    }
}

/// Returns true if this cluster has raised the alarm.
fn is_own(migration: &Migration, alarm: &AlarmMember) -> bool {
    alarm.alarm == AlarmType::Corrupt as i32
        && (alarm.member_id ^ migration.member.cluster_id) & !NUMBER == 0
}

/// Fences the source cluster for cutover `number`. Afterwards the member behind `client` has applied every
/// earlier write.
///
/// Errors: the member has not confirmed it. The fence may be there.
pub(super) async fn raise(migration: &Migration, client: &Client, number: u64) -> Result<()> {
    client.alarm_raise(&alarm(migration, number)).await?;
    // Without a fence, revoking a lease that does not exist fails with another error.
    let refused = client
        .lease_revoke(migration.member.new_lease_id())
        .await
        .err();
    match refused.as_ref().map(kvd_client::Error::wire) {
        Some(Some(WireError::CorruptCluster)) => Ok(()),
        _ => Err(failed(
            "the old cluster still takes changes after the alarm CORRUPT was raised",
        )),
    }
}

/// Returns true if the source cluster has a fence of this cluster.
pub(super) async fn is_up(migration: &Migration, client: &Client) -> Result<bool> {
    let active = client.alarm_list().await?;
    Ok(active.alarms.iter().any(|alarm| is_own(migration, alarm)))
}

/// Lifts the fences of all cutovers before `number`.
pub(super) async fn lift(migration: &Migration, client: &Client, number: u64) -> Result<()> {
    let active = client.alarm_list().await?;
    let is_over = |alarm: &&AlarmMember| {
        is_own(migration, alarm) && alarm.member_id & NUMBER < number & NUMBER
    };
    for alarm in active.alarms.iter().filter(is_over) {
        client.alarm_disarm(alarm).await?;
    }
    Ok(())
}

/// Lifts a fence that was raised after its cutover was given up.
///
/// Errors: [`WireError::CorruptCluster`] if the source cluster has such an alarm of its own.
pub(super) async fn lift_stale(migration: &Migration, client: &Client) -> Result<()> {
    let state = migration.following.state();
    if state.phase() != Phase::Following {
        return Ok(());
    }
    let active = client.alarm_list().await?;
    let is_corrupt =
        |alarm: &AlarmMember| alarm.alarm == AlarmType::Corrupt as i32 && !is_own(migration, alarm);
    if active.alarms.iter().any(is_corrupt) {
        return Err(WireError::CorruptCluster.into());
    }
    lift(migration, client, state.number).await
}
