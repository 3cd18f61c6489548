//! Builds autopilot's status report from this member's view of the cluster.

use kvd_api::health::Condition;
use kvd_api::pb::kvdpeerpb::StandingReply;
use kvd_autopilot::plan::{self, View};
use kvd_autopilot::status::{Held, MemberStatus, Next, Phase, Status};
use kvd_base::ids::MemberId;
use kvd_member::replica::health::Reporter;
use kvd_raft::Role;
use kvd_state::apply;

use super::Autopilot;
use super::state::{called, millis};
use super::view::view;

impl Reporter for Autopilot {
    fn conditions(&self) -> Vec<Condition> {
        Vec::from_iter(self.desired().condition())
    }

    fn add_status(&self, reply: &mut StandingReply) {
        reply.observations.get_or_insert_default().has_autopilot = self.settings().enabled;
    }
}

/// Builds the response to `GET /v1/autopilot`. Replication lag and plans are known only on the leader.
pub fn report(autopilot: &Autopilot) -> Status {
    let member = &autopilot.member;
    let settings = autopilot.settings();
    let raft = member.status();
    let leads = raft.role == Role::Leader;
    let reading = autopilot.desired().last();
    let mut report = Status {
        enabled: settings.enabled,
        auth_enabled: member.auth.is_enabled(),
        name: member.config.name.clone(),
        phase: Phase::Member,
        cluster_id: format!("{:x}", member.cluster_id),
        member_id: format!("{:x}", member.member_id),
        leader: raft.leader.map_or_else(String::new, |id| format!("{id:x}")),
        from_leader: leads,
        desired_replicas: reading.count,
        desired_source: autopilot.desired().source(),
        desired_error: reading.error.unwrap_or_default(),
        actions: autopilot.actions(),
        ..Status::default()
    };
    let view = match view(autopilot, &raft) {
        Ok(view) => view,
        Err(error) => {
            report.reason = format!("the member list cannot be read from the store: {error}");
            return report;
        }
    };
    if leads {
        report.healthy = plan::is_healthy(&view);
        report.failure_tolerance = plan::failure_tolerance(&view) as u64;
    } else if raft.leader.is_none() {
        report.reason =
            "there is no leader: a quorum of the voters must run and reach each other".to_owned();
    }
    report.voters = view.members.iter().filter(|member| member.votes).count() as u64;
    let plan = autopilot.plan();
    report.next = plan.next.map(|action| Next {
        action: action.kind.name().to_owned(),
        member: called(&view, &action),
        reason: action.why,
    });
    report.held = plan
        .held
        .into_iter()
        .map(|(id, reason)| Held { member: name(&view, id), reason })
        .collect();
    report.members = members(autopilot, &view, raft.leader);
    report
}

fn name(view: &View, id: MemberId) -> String {
    let member = view.members.iter().find(|member| member.id == id);
    member.map_or_else(|| format!("{id:x}"), |member| member.called().to_owned())
}

fn members(autopilot: &Autopilot, view: &View, leader: Option<MemberId>) -> Vec<MemberStatus> {
    let member = &autopilot.member;
    let first = autopilot.settings().policy.first_ordinal;
    let leads = leader == Some(member.member_id);
    // The caller reports unreadable member records. Here the only effect is that client URLs are missing.
    let records = apply::members(&member.store).unwrap_or_default();
    view.members
        .iter()
        .map(|member| MemberStatus {
            id: format!("{:x}", member.id),
            name: member.name.clone(),
            peer_urls: member.peer_urls.clone(),
            client_urls: records
                .iter()
                .find(|record| MemberId(record.id) == member.id)
                .map_or_else(Vec::new, |record| record.client_ur_ls.clone()),
            role: match (leader == Some(member.id), member.learner, member.votes) {
                (true, ..) => "leader",
                (false, true, _) => "learner",
                (false, false, true) => "voter",
                (false, false, false) => "joining",
            }
            .to_owned(),
            healthy: if leads {
                member.is_healthy()
            } else {
                !member.name.is_empty() && member.answers()
            },
            last_contact_ms: if member.local {
                Some(0)
            } else {
                autopilot.contact(member.id).map(millis)
            },
            lag: member.lag,
            stable_ms: if member.local {
                // A member has no connection to itself, so it reports how long it has been caught up.
                member.caught_up_for.map_or(0, millis)
            } else {
                millis(member.stable_for())
            },
            desired: member.is_surplus(view.desired, first).map(|surplus| !surplus),
        })
        .collect()
}
