//! Fences the source cluster, by raising an alarm that makes it reject all changes to keys and leases.
//!
//! The fence is a CORRUPT alarm. Alarms go through the source's Raft log, so the fence is ordered after every
//! accepted write, and survives a restart. Reads, watches and lease renewals continue to work. Disarming the
//! alarm returns the source to normal.
//!
//! The alarm is raised for a member that does not exist. The upper half of that member ID comes from the
//! migration's ID, and the lower half is the cutover's number. This distinguishes the current fence from a
//! delayed earlier one, and from the fence of another cluster that follows the same source.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kvd_api::alarm::ReportedAlarm;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{AlarmMember, AlarmType};
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_client::Client;
use kvd_state::error::Result;

use crate::Migration;
use crate::source::RESPONSE_TIMEOUT;
use crate::steps::{failed, source_error};

/// A cutover is aborted after this time. Writes are paused meanwhile, and most clients time out after 5 s.
pub(crate) const CUTOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The bits of the alarm's member ID that hold the cutover's number.
const CUTOVER_NUMBER_MASK: u64 = 0xffff_ffff;

/// Returns the upper 32 bits of the member ID in this migration's alarms.
fn alarm_id_prefix(migration: &Migration) -> u64 {
    match migration.following.state().id {
        0 => migration.member.cluster_id & !CUTOVER_NUMBER_MASK,
        id => id & !CUTOVER_NUMBER_MASK,
    }
}

fn alarm(migration: &Migration, cutover_number: u64) -> AlarmMember {
    AlarmMember {
        member_id: alarm_id_prefix(migration) | (cutover_number & CUTOVER_NUMBER_MASK),
        alarm: AlarmType::Corrupt.into(),
    }
}

/// Returns true if `alarm` is a fence that this migration raised.
pub(crate) fn is_own(migration: &Migration, alarm: &AlarmMember) -> bool {
    alarm.alarm() == AlarmType::Corrupt
        && alarm.member_id & !CUTOVER_NUMBER_MASK == alarm_id_prefix(migration)
}

/// Returns true if `alarm` is a CORRUPT alarm that this migration did not raise.
pub(crate) fn is_foreign(migration: &Migration, alarm: &AlarmMember) -> bool {
    alarm.alarm() == AlarmType::Corrupt && !is_own(migration, alarm)
}

/// Returns true if the source cluster has a CORRUPT alarm that this migration did not raise.
pub(crate) async fn has_foreign(
    migration: &Migration,
    client: &Client,
) -> kvd_client::Result<bool> {
    let alarms = client.alarm_list().await?.alarms;
    Ok(alarms.iter().any(|alarm| is_foreign(migration, alarm)))
}

/// Records whether the source cluster is fenced by another migration, or out of space.
pub(crate) async fn check_source_alarms(
    migration: &Migration,
    client: &Client,
) -> kvd_client::Result<()> {
    // Look for alarms in the member's status first, because listing the alarms adds an entry to etcd's Raft
    // log.
    let client = client.with_timeout(RESPONSE_TIMEOUT);
    let errors = client.any_status().await?.errors;
    let alarms = Vec::from_iter(errors.iter().filter_map(|error| ReportedAlarm::parse(error)));
    let is_full = alarms.iter().any(|alarm| alarm.is(AlarmType::Nospace));
    migration.local_state.is_source_full.store(is_full, Ordering::Relaxed);
    let is_fenced = alarms.iter().any(|alarm| alarm.is(AlarmType::Corrupt))
        && has_foreign(migration, &client).await?;
    migration.local_state.has_foreign_fence.store(is_fenced, Ordering::Relaxed);
    Ok(())
}

/// Rejects a request while another migration has fenced the source cluster, because the source's data may be
/// stale.
///
/// Fails with [`kvd_state::error::Error::Refused`], which clients report instead of retrying.
pub(crate) fn check_no_foreign(migration: &Migration) -> Result<()> {
    let is_fenced = migration.local_state.has_foreign_fence.load(Ordering::Relaxed);
    if is_fenced && migration.following.owner().is_source() {
        Err(failed(
            "kvd: the source cluster is fenced (alarm CORRUPT), so its data may be outdated: if another cluster \
             has taken over from it, restart these members with new data directories and --follow set \
             to that cluster. Keep the current directories until the new copy is complete",
        ))
    } else {
        Ok(())
    }
}

/// Fences the source cluster for cutover `cutover_number`. Afterwards the member behind `client` has applied
/// every earlier write.
///
/// Fails if the member does not confirm the fence, which may nevertheless have been raised.
pub(crate) async fn raise(
    migration: &Migration,
    client: &Client,
    cutover_number: u64,
) -> Result<()> {
    client.alarm_raise(&alarm(migration, cutover_number)).await.map_err(source_error)?;
    // Test the fence with a harmless write: revoking a nonexistent lease must fail with the corruption error.
    let revoke_error = client.lease_revoke(migration.member.new_lease_id()).await.err();
    match revoke_error.as_ref().map(kvd_client::Error::wire) {
        Some(Some(WireError::CorruptCluster)) => Ok(()),
        _ => Err(failed(
            "the source cluster still accepts writes after the alarm CORRUPT was raised",
        )),
    }
}

/// Lifts the fences of all cutovers before `cutover_number`.
pub(crate) async fn lift(
    migration: &Migration,
    client: &Client,
    cutover_number: u64,
) -> Result<()> {
    let alarm_list = client.alarm_list().await.map_err(source_error)?;
    for alarm in &alarm_list.alarms {
        if is_own(migration, alarm)
            && alarm.member_id & CUTOVER_NUMBER_MASK < cutover_number & CUTOVER_NUMBER_MASK
        {
            client.alarm_disarm(alarm).await.map_err(source_error)?;
        }
    }
    Ok(())
}

/// Lifts any fence left by an aborted cutover, whose alarm request may have reached the source after the
/// abort.
///
/// Fails with [`WireError::CorruptCluster`] if the source cluster has a CORRUPT alarm that this migration did
/// not raise.
pub(crate) async fn lift_stale(migration: &Migration, client: &Client) -> Result<()> {
    let state = migration.following.state();
    if state.phase() != Phase::Following {
        return Ok(());
    }
    if has_foreign(migration, client).await.map_err(source_error)? {
        return Err(WireError::CorruptCluster.into());
    }
    lift(migration, client, state.number).await
}
