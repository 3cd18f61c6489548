//! Finds the voters that respond to status requests but cannot serve clients.

use kvd_api::health::{ConditionName, Fault, State};
use kvd_base::{escape, tasks};
use kvd_client::{Client, Error};
use kvd_health::{ClusterView, Finding, MemberView};

use crate::commands::cluster::roster::MemberContact;

/// The names of the health checks that make a member unready when they fail. Doctor reports such a failure
/// directly, so it adds no separate "not ready" problem.
const READINESS_CONDITION_NAMES: [ConditionName; 7] = [
    ConditionName::Leader,
    ConditionName::Log,
    ConditionName::DiskHang,
    ConditionName::DiskSpace,
    ConditionName::Alarms,
    ConditionName::SameData,
    ConditionName::Migration,
];
const UNREADY_REMEDY: &str = "It may be catching up, so run `kvctl doctor` again. If it stays unready, read its \
    log and the leader's. Do not restart other members meanwhile.";

/// Reports each voter that is not ready, unless a failed health check already explains why. Call this some
/// time after `view` was collected, so that healthy members have had time to reach its commit index.
pub(super) async fn find_unready_members(
    client: &Client,
    contacts: &[MemberContact],
    view: &ClusterView,
) -> Vec<Finding> {
    if !view.has_quorum {
        return Vec::new();
    }
    let leader = contacts
        .iter()
        .filter(|it| it.is_leader())
        .filter_map(MemberContact::status)
        .max_by_key(|it| it.raft_term);
    let commit_index = leader.map_or(0, |status| status.raft_applied_index);
    let suspects = contacts.iter().zip(&view.members).filter(|(_, member)| should_be_ready(member));
    let checks = suspects.map(|(contact, _)| async move {
        let reason = find_unready_reason(client, contact, commit_index).await?;
        Some(Finding::new(
            format!("member {} is not ready: {reason}", contact.name()),
            UNREADY_REMEDY,
        ))
    });
    tasks::join_all(checks).await.into_iter().flatten().collect()
}

fn should_be_ready(member: &MemberView) -> bool {
    let mut bad_conditions = member.conditions().iter().filter(|it| it.state() == State::Bad);
    member.votes()
        && member.presence.status().is_some()
        && member.inspection.small_answers_to.is_none()
        && !bad_conditions.any(|it| {
            it.is_any(&READINESS_CONDITION_NAMES) || it.reported_fault() == Fault::StalledDisk
        })
}

/// Returns why the member is not ready, or `None` if it is ready or there is no way to tell.
async fn find_unready_reason(
    client: &Client,
    contact: &MemberContact,
    commit_index: u64,
) -> Option<String> {
    if let Some(percent) = contact.inspection.as_ref().and_then(|it| it.received_percent) {
        return Some(format!("it has received {percent} % of a snapshot"));
    }
    if let Some(url) = &contact.url {
        match client.page(url, "/readyz").await {
            Ok((status, _)) if status.is_success() => return None,
            Ok((status, body)) if status.as_u16() == 503 => {
                let body = String::from_utf8_lossy(&body);
                let check = body.lines().find_map(|line| line.strip_prefix("[-]"));
                return Some(escape::line(check.unwrap_or("/readyz fails")).to_string());
            }
            Err(Error::DeadlineExceeded) if contact.inspection.is_some() => {
                return Some("/readyz does not respond in time".to_owned());
            }
            Err(Error::DeadlineExceeded) if !contact.relay_failure.is_empty() => {
                return Some(
                    "it answers a status request, but not /readyz or its peers".to_owned(),
                );
            }
            // Any other result proves nothing: the member may serve HTTP on another port, or be an etcd
            // version without `/readyz`.
            _ => {}
        }
    }
    let applied = client.inspect(contact.member.id).await.ok()?.status?.raft_applied_index;
    (applied < commit_index)
        .then(|| format!("it has applied only {applied} of {commit_index} log entries"))
}
