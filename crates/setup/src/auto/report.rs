//! Gets the status of the cluster from the leader, or from this member if the leader does not
//! answer.

use std::time::Duration;

use kvd_autopilot::status::Status;
use kvd_base::ids::MemberId;
use kvd_server::features::autopilot::{self, Autopilot};

use super::exchange;
use crate::request::Request;

/// How long to wait for the leader's status.
const LEADER_TIMEOUT: Duration = Duration::from_millis(1_500);

/// Returns the response of `GET /v1/autopilot`.
pub async fn status(autopilot: &Autopilot) -> Status {
    let member = autopilot.member();
    let local_status = autopilot::report(autopilot);
    if local_status.from_leader || local_status.leader.is_empty() {
        return local_status;
    }
    let leader = local_status.members.iter().find(|member| member.id == local_status.leader);
    let urls = leader.map(|leader| leader.peer_urls.clone()).unwrap_or_default();
    let url = urls.first().cloned().unwrap_or_default();
    let leader_id = member.raft.leader().unwrap_or(MemberId::NONE);
    let connect = member.config.dialer.dial(leader_id, urls);
    let request = Request::get(&url, "/autopilot/status");
    match exchange::json::<Status>(connect, request, LEADER_TIMEOUT).await {
        // Use the response only if its sender is still the leader. Otherwise it is no better than the local
        // status.
        Ok(leader_status) if leader_status.from_leader => Status {
            name: local_status.name,
            member_id: local_status.member_id,
            enabled: local_status.enabled,
            phase: local_status.phase,
            ..leader_status
        },
        Ok(_) => local_status,
        Err(why) => Status {
            reason: format!("the leader did not report the state of the members: {why}"),
            ..local_status
        },
    }
}
