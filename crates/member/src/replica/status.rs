//! The status of this member.

use kvd_api::ETCD_VERSION;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{AlarmMember, AlarmType, DowngradeInfo, StatusResponse};
use kvd_base::ids::MemberId;
use kvd_state::apply::{self, storage_version};
use kvd_state::error::Result;

use super::context::MemberContext;

/// Returns the status of this member as `Maintenance.Status` answers it.
///
/// Errors: those of reading the store.
pub fn status(member: &MemberContext) -> Result<StatusResponse> {
    let status = member.status();
    let store = &member.store;
    let downgrade = apply::downgrade(store)?;
    let mut errors = Vec::new();
    if status.leader.is_none() {
        errors.push(WireError::NoLeader.message().to_owned());
    }
    for alarm in member.alarms.active() {
        errors.push(alarm_text(&alarm));
    }
    // An empty store of etcd has some pages, and etcdctl divides by this.
    let size = store.size().max(1);
    Ok(StatusResponse {
        header: Some(member.header(store.current_revision())),
        version: ETCD_VERSION.to_owned(),
        db_size: i64::try_from(size).unwrap_or(i64::MAX),
        leader: status.leader.unwrap_or(MemberId::NONE).0,
        raft_index: status.commit_index.0,
        raft_term: status.term.0,
        raft_applied_index: member.raft.applied_index().0,
        errors,
        db_size_in_use: i64::try_from(store.size_in_use()).unwrap_or(i64::MAX),
        is_learner: member.raft.is_learner(),
        storage_version: storage_version(store),
        db_size_quota: member.config.quota(),
        downgrade_info: Some(DowngradeInfo {
            enabled: downgrade.enabled,
            target_version: downgrade.target_version,
        }),
    })
}

/// Formats an alarm like protobuf for Go: without fields that are zero, and with the number of an
/// unknown kind.
fn alarm_text(alarm: &AlarmMember) -> String {
    let kind = match AlarmType::try_from(alarm.alarm) {
        Ok(kind) => kind.as_str_name().to_owned(),
        Err(_) => alarm.alarm.to_string(),
    };
    match alarm.member_id {
        0 => format!("alarm:{kind}"),
        id => format!("memberID:{id} alarm:{kind}"),
    }
}
