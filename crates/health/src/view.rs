//! The facts about a cluster that are judged.

use std::ops::Range;
use std::time::Duration;

use kvd_api::error::NotServingReason;
use kvd_api::health::{Condition, member_name};
use kvd_api::member_status::PolledMember;
use kvd_api::pb::etcdserverpb::{Member, StatusResponse};
use kvd_api::pb::kvdpb::{Inspection, Observations, QuotaUsage, RateLimit};
use kvd_api::refusal::PeerRefusal;

use crate::Load;

/// A cluster as one caller sees it. The parts that the caller may not read are empty.
#[derive(Debug, Default)]
pub struct ClusterView {
    /// All members.
    pub members: Vec<MemberView>,
    /// True if a majority follows a leader.
    pub has_quorum: bool,
    /// The remedy for a quorum loss, if the caller has compared the surviving copies.
    pub recovery: Option<String>,
    /// The quotas by prefix.
    pub quotas: Vec<QuotaUsage>,
    /// The rate limits.
    pub rate_limits: Vec<RateLimit>,
    /// The work for each client.
    pub load: Load,
}

impl ClusterView {
    /// Returns true if any member has a leader.
    pub(crate) fn reports_leader(&self) -> bool {
        self.members.iter().filter_map(|it| it.presence.status()).any(|status| status.leader != 0)
    }

    /// Returns the names of the members that refuse the one that answers, with their reasons.
    pub(crate) fn refusals(&self) -> Vec<(String, PeerRefusal)> {
        let refusals = self.members.iter().filter_map(|it| match it.presence {
            Presence::Rejects(refusal) => Some((it.name(), refusal)),
            _ => None,
        });
        refusals.collect()
    }
}

/// A member as the caller sees it.
#[derive(Clone, Debug)]
pub struct MemberView {
    /// Its record.
    pub member: Member,
    /// Its status, or the reason why there is none.
    pub presence: Presence,
    /// Its response. For etcd, the caller fills in what its metrics tell.
    pub inspection: Inspection,
    /// The times of the request and of the response, since 1970.
    pub asked: Range<Duration>,
}

/// The state of a member, as far as it is known.
#[derive(Clone, Debug)]
pub enum Presence {
    /// It has answered, directly or through another member.
    Answers(Box<StatusResponse>),
    /// Another member is connected to it, but cannot pass on questions.
    Connected,
    /// The member that answers does not reach it, for this reason.
    Down(String),
    /// kvctl does not reach it for this reason, and no member tells more.
    Unknown(String),
    /// Its process runs, but refuses all calls with this message.
    Refuses(NotServingReason, String),
    /// It runs, but does not accept the member that answers as a peer.
    Rejects(PeerRefusal),
    /// It was added, and has not joined.
    Unstarted,
}

impl Presence {
    /// Returns the state of a member that has not answered another member's `inspection`.
    pub fn from_failure(inspection: &Inspection) -> Presence {
        if inspection.small_answers_to.is_some() {
            return Presence::Connected;
        }
        Presence::decode(inspection.failure.clone(), Presence::Down)
    }

    /// Decodes the `reason` why a member has not answered. `otherwise` takes one that is no refusal.
    pub fn decode(reason: String, otherwise: fn(String) -> Presence) -> Presence {
        if let Some(refusal) = PeerRefusal::from_message(&reason) {
            return Presence::Rejects(refusal);
        }
        match NotServingReason::from_message(&reason) {
            Some(refusal) => Presence::Refuses(refusal, reason),
            None => otherwise(reason),
        }
    }

    /// Returns the state of a `member` that has not answered. `failure` is the state that its error implies.
    ///
    /// A member publishes its client URLs when it joins. But a restore erases those of all members, so their
    /// absence does not outweigh a refusal.
    pub fn of_silent(member: &Member, failure: Presence) -> Presence {
        let is_refusal = matches!(failure, Presence::Rejects(_)) && !member.name.is_empty();
        if member.client_ur_ls.is_empty() && !is_refusal { Presence::Unstarted } else { failure }
    }

    /// Returns the member's status, or `None` if it has not answered.
    pub fn status(&self) -> Option<&StatusResponse> {
        match self {
            Presence::Answers(status) => Some(status),
            _ => None,
        }
    }

    /// Returns true if the member is known to run.
    pub fn is_running(&self) -> bool {
        matches!(self, Presence::Answers(_) | Presence::Connected)
    }
}

impl MemberView {
    /// Returns its name, or its ID until it has started.
    pub fn name(&self) -> String {
        member_name(&self.member)
    }

    /// Returns true if it counts for the quorum. A new member may be listed as a voter before it does.
    pub fn votes(&self) -> bool {
        !self.member.is_learner && !self.inspection.lacks_vote
    }

    /// Returns its status, or `None` if it has not answered or receives the store. A member that receives
    /// the store does nothing else, and that is no problem.
    pub fn serving_status(&self) -> Option<&StatusResponse> {
        if self.inspection.received_percent.is_some() { None } else { self.presence.status() }
    }

    /// Returns its conditions, if it has a [`MemberView::serving_status`].
    pub fn conditions(&self) -> &[Condition] {
        self.serving_status().map_or(&[], |_| &self.inspection.conditions)
    }

    /// Returns its recent observations, or `None` if it or the member that passed them on is too old.
    pub(crate) fn observations(&self) -> Option<&Observations> {
        self.inspection.observations.as_ref()
    }

    /// Makes a member that answers.
    #[cfg(test)]
    pub(crate) fn answering(name: &str, inspection: Inspection) -> MemberView {
        MemberView {
            member: Member { name: name.to_owned(), ..Member::default() },
            presence: Presence::Answers(Box::new(inspection.status.clone().unwrap_or_default())),
            inspection,
            asked: Duration::from_secs(1000)..Duration::from_millis(1_000_200),
        }
    }
}

impl From<&PolledMember> for MemberView {
    fn from(polled: &PolledMember) -> MemberView {
        let inspection = polled.clone().into_inspection();
        let presence = match &inspection.status {
            Some(status) => Presence::Answers(Box::new(status.clone())),
            None => Presence::of_silent(&polled.member, Presence::from_failure(&inspection)),
        };
        MemberView {
            member: polled.member.clone(),
            presence,
            inspection,
            asked: polled.asked.clone(),
        }
    }
}
