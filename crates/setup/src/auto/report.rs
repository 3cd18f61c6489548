//! Gets the status of the cluster from the leader, or from this member if the leader does not
//! answer.

use std::time::Duration;

use kvd_autopilot::status::Status;
use kvd_base::ids::MemberId;
use kvd_server::features::autopilot::{self, Autopilot};

use super::exchange;
use crate::request::Request;

/// Most time for the leader's response.
const PATIENCE: Duration = Duration::from_millis(1_500);

/// Returns the response of `GET /v1/autopilot`.
pub async fn status(autopilot: &Autopilot) -> Status {
    let member = autopilot.member();
    let here = autopilot::report(autopilot);
    if here.from_leader || here.leader.is_empty() {
        return here;
    }
    let leader = here.members.iter().find(|member| member.id == here.leader);
    let urls = leader.map(|leader| leader.peer_urls.clone()).unwrap_or_default();
    let url = urls.first().cloned().unwrap_or_default();
    let leader_id = member.raft.leader().unwrap_or(MemberId::NONE);
    let dialing = member.config.dialer.dial(leader_id, urls);
    let request = Request::get(&url, "/autopilot/status");
    match exchange::json::<Status>(dialing, request, PATIENCE).await {
        // If the leadership has just moved, the other member's view is no better than this one's.
        Ok(theirs) if theirs.from_leader => Status {
            name: here.name,
            member_id: here.member_id,
            enabled: here.enabled,
            phase: here.phase,
            ..theirs
        },
        Ok(_) => here,
        Err(why) => Status {
            reason: format!("the leader did not report the state of the members: {why}"),
            ..here
        },
    }
}
