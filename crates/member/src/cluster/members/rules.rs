//! The preconditions for membership changes, with etcd's errors.
//!
//! Source: etcd `server/etcdserver/server.go` (`mayAddMember` and its siblings),
//! `server/etcdserver/api/membership/cluster.go` (`IsReadyTo…`, `ValidateConfigurationChange`).

use std::time::{Duration, Instant};

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::Member;
use kvd_base::ids::{LogIndex, MemberId};
use kvd_raft::Change;

use crate::limits;

/// The membership and its connectivity, as seen by the member that checks a change.
pub(crate) struct View<'a> {
    pub members: &'a [Member],
    /// The member that checks the change.
    pub(crate) local_id: MemberId,
    /// Returns when the connection to a member was opened, or `None` if there is none.
    pub connected_since: &'a dyn Fn(MemberId) -> Option<Instant>,
}

impl View<'_> {
    fn voters(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_learner)
    }

    /// Counts this member and the voters to which it has been connected for `HEALTH_INTERVAL`.
    fn healthy(&self, now: Instant) -> usize {
        self.voters()
            .map(|voter| MemberId(voter.id))
            .filter(|id| *id == self.local_id || self.connected_for(*id, now))
            .count()
    }

    fn connected_for(&self, id: MemberId, now: Instant) -> bool {
        let since = (self.connected_since)(id);
        // Accept slightly less than etcd's `HealthInterval`, because kvd measures a connection's age from its
        // first response, whereas etcd measures it from when it was opened.
        let enough = limits::HEALTH_INTERVAL.saturating_sub(limits::HEALTH_SLACK);
        since.is_some_and(|since| now.saturating_duration_since(since) >= enough)
    }

    /// Refuses a change that would endanger the quorum (`--strict-reconfig-check`), because too few voters
    /// have started or are connected.
    pub(crate) fn check_quorum(&self, change: &Change) -> Result<(), WireError> {
        let now = Instant::now();
        match change {
            Change::Add(member) => {
                let voters = self.voters().count();
                if member.voter && !self.enough_started(None, 1, 0) {
                    return Err(WireError::NotEnoughStartedMembers);
                }
                // The new member is not running yet, so it raises the quorum without counting as healthy.
                if voters > 1 && self.healthy(now) < quorum(voters + 1) {
                    return Err(WireError::UnhealthyCluster);
                }
            }
            Change::Remove(id) => return self.check_removal(*id, now),
            Change::Promote(_) if !self.enough_started(None, 1, 1) => {
                return Err(WireError::NotEnoughStartedMembers);
            }
            Change::Promote(_) | Change::Update { .. } => {}
        }
        Ok(())
    }

    fn check_removal(&self, id: MemberId, now: Instant) -> Result<(), WireError> {
        if self.members.iter().any(|member| MemberId(member.id) == id && member.is_learner) {
            return Ok(());
        }
        if !self.enough_started(Some(id), 0, 0) {
            return Err(WireError::NotEnoughStartedMembers);
        }
        // Removing an unreachable member makes the rest safer.
        if id != self.local_id && (self.connected_since)(id).is_none() {
            return Ok(());
        }
        let others = self.voters().count().saturating_sub(1);
        if self.healthy(now).saturating_sub(1) < 1 + others / 2 {
            Err(WireError::UnhealthyCluster)
        } else {
            Ok(())
        }
    }

    /// Returns true if the voters that have started would form a quorum after a membership change. `gone` is
    /// the voter that it removes, `more` is how many it adds, and `more_started` is how many of those have
    /// started.
    fn enough_started(&self, gone: Option<MemberId>, more: usize, more_started: usize) -> bool {
        let stay = || self.voters().filter(|voter| Some(MemberId(voter.id)) != gone);
        let all = stay().count() + more;
        let started = stay().filter(|voter| !voter.name.is_empty()).count() + more_started;
        // Without this exception a cluster of one could not get a second member.
        let is_second = more > more_started && started == 1 && all == 2;
        is_second || started >= quorum(all)
    }

    /// Refuses a change that contradicts the current members, with etcd's errors.
    pub(crate) fn validate(
        &self,
        change: &Change,
        is_removed: impl Fn(MemberId) -> bool,
        learners_max: usize,
    ) -> Result<(), WireError> {
        let id = match change {
            Change::Add(member) => member.id,
            Change::Promote(id) | Change::Remove(id) | Change::Update { id, .. } => *id,
        };
        if is_removed(id) {
            return Err(WireError::MemberNotFound);
        }
        match (change, self.find(id)) {
            (Change::Add(_), Some(_)) => Err(WireError::MemberIdAlreadyExist),
            (Change::Add(member), None) => {
                let learners = self.members.iter().filter(|member| member.is_learner);
                if self.is_any_url_used(&member.peer_urls, id) {
                    return Err(WireError::PeerUrlsAlreadyExists);
                }
                if !member.voter && learners.count() >= learners_max {
                    Err(WireError::TooManyLearnerMembersInCluster)
                } else {
                    Ok(())
                }
            }
            (_, None) => Err(WireError::MemberNotFound),
            (Change::Promote(_), Some(member)) if !member.is_learner => {
                Err(WireError::MemberNotLearner)
            }
            (Change::Update { peer_urls, .. }, Some(_)) if self.is_any_url_used(peer_urls, id) => {
                Err(WireError::PeerUrlsAlreadyExists)
            }
            _ => Ok(()),
        }
    }

    fn find(&self, id: MemberId) -> Option<&Member> {
        self.members.iter().find(|member| MemberId(member.id) == id)
    }

    fn is_any_url_used(&self, urls: &[String], but: MemberId) -> bool {
        let others = self.members.iter().filter(|member| MemberId(member.id) != but);
        let mut used = others.flat_map(|member| &member.peer_ur_ls);
        used.any(|url| urls.contains(url))
    }
}

/// Returns the member list to use in the quorum check of `change`. `without_vote` lists members that were
/// added as voters but do not vote in Raft yet. For a removal they count as learners, because they cannot
/// replace the removed voter.
pub(crate) fn counted(
    members: &[Member],
    without_vote: &[MemberId],
    change: &Change,
) -> Vec<Member> {
    let mut members = members.to_vec();
    if let Change::Remove(_) = change {
        for member in &mut members {
            member.is_learner |= without_vote.contains(&MemberId(member.id));
        }
    }
    members
}

/// Returns true if a learner has enough of the leader's log for a promotion.
pub(crate) fn is_ready(learner_matched: LogIndex, leader_last: LogIndex) -> bool {
    // Indexes are far below 2^53, so the floats are exact.
    learner_matched.0 as f64 >= leader_last.0 as f64 * limits::LEARNER_READY
}

/// Returns the `Reason` label for etcd's metric of failed promotions.
pub(crate) fn promote_failure(error: WireError) -> &'static str {
    match error {
        WireError::MemberNotFound => "membership: ID not found",
        WireError::MemberNotLearner => "membership: can only promote a learner member",
        other => other.message(),
    }
}

fn quorum(members: usize) -> usize {
    members / 2 + 1
}

/// How long the response to a membership change waits for the change to reach the member that was promoted,
/// or the member that forwarded the request to the leader.
pub(super) const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(2);

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, started: bool, is_learner: bool) -> Member {
        Member {
            id,
            name: if started { format!("m{id}") } else { String::new() },
            peer_ur_ls: vec![format!("http://m{id}:2380")],
            is_learner,
            ..Member::default()
        }
    }

    fn add(id: u64, voter: bool) -> Change {
        Change::Add(kvd_raft::Member {
            id: MemberId(id),
            name: String::new(),
            peer_urls: vec![format!("http://m{id}:2380")],
            voter,
        })
    }

    /// Checks `change` as member 1, which has long been connected to the members in `connected`.
    fn judge(members: &[Member], connected: &[u64], change: &Change) -> Result<(), WireError> {
        let long = Instant::now().checked_sub(2 * limits::HEALTH_INTERVAL);
        let since = |id: MemberId| if connected.contains(&id.0) { long } else { None };
        let view = View { members, local_id: MemberId(1), connected_since: &since };
        view.check_quorum(change)
    }

    #[test]
    fn a_cluster_of_one_takes_one_member_at_a_time() {
        let one = [member(1, true, false)];
        assert_eq!(judge(&one, &[], &add(2, true)), Ok(()));
        let two = [member(1, true, false), member(2, false, false)];
        let refused = judge(&two, &[], &add(3, true));
        assert_eq!(refused, Err(WireError::NotEnoughStartedMembers));
    }

    #[test]
    fn members_come_only_while_a_quorum_with_them_is_reached() {
        let three = [1, 2, 3].map(|id| member(id, true, false));
        assert_eq!(judge(&three, &[2, 3], &add(4, true)), Ok(()));
        let refused = judge(&three, &[2], &add(4, true));
        assert_eq!(refused, Err(WireError::UnhealthyCluster));
        let refused = judge(&three, &[2], &add(4, false));
        assert_eq!(refused, Err(WireError::UnhealthyCluster));
    }

    #[test]
    fn removals_must_leave_a_healthy_quorum() {
        let three = [1, 2, 3].map(|id| member(id, true, false));
        assert_eq!(judge(&three, &[2], &Change::Remove(MemberId(3))), Ok(()));
        let refused = judge(&three, &[2], &Change::Remove(MemberId(2)));
        assert_eq!(refused, Err(WireError::UnhealthyCluster));
        assert_eq!(judge(&three, &[2, 3], &Change::Remove(MemberId(2))), Ok(()));
        let two = [member(1, true, false), member(2, false, false)];
        let refused = judge(&two, &[], &Change::Remove(MemberId(1)));
        assert_eq!(refused, Err(WireError::NotEnoughStartedMembers));
        assert_eq!(judge(&two, &[], &Change::Remove(MemberId(2))), Ok(()));
        let last = judge(&two[..1], &[], &Change::Remove(MemberId(1)));
        assert_eq!(last, Err(WireError::NotEnoughStartedMembers));
        let learner = [member(1, true, false), member(2, false, true)];
        assert_eq!(judge(&learner, &[], &Change::Remove(MemberId(2))), Ok(()));
    }

    #[test]
    fn a_member_that_waits_for_its_vote_does_not_allow_a_removal() {
        let four = [1, 2, 3, 4].map(|id| member(id, true, false));
        let removal = Change::Remove(MemberId(2));
        assert_eq!(judge(&counted(&four, &[], &removal), &[2, 4], &removal), Ok(()));
        let refused = judge(&counted(&four, &[MemberId(4)], &removal), &[2, 4], &removal);
        assert_eq!(refused, Err(WireError::UnhealthyCluster));
    }

    #[test]
    fn contradictions_are_refused_with_etcds_errors() {
        let members = [member(1, true, false), member(2, true, true)];
        let view = View { members: &members, local_id: MemberId(1), connected_since: &|_| None };
        let validate = |change| view.validate(&change, |id| id == MemberId(9), 1);
        let url = |id: u64| vec![format!("http://m{id}:2380")];
        let update = |id, peer_urls| Change::Update { id: MemberId(id), peer_urls };
        for (change, expected) in [
            (add(3, true), Ok(())),
            (add(2, true), Err(WireError::MemberIdAlreadyExist)),
            (add(9, true), Err(WireError::MemberNotFound)),
            (add(3, false), Err(WireError::TooManyLearnerMembersInCluster)),
            (Change::Remove(MemberId(7)), Err(WireError::MemberNotFound)),
            (Change::Remove(MemberId(9)), Err(WireError::MemberNotFound)),
            (Change::Promote(MemberId(7)), Err(WireError::MemberNotFound)),
            (Change::Promote(MemberId(1)), Err(WireError::MemberNotLearner)),
            (Change::Promote(MemberId(2)), Ok(())),
            (update(7, url(7)), Err(WireError::MemberNotFound)),
            (update(1, url(2)), Err(WireError::PeerUrlsAlreadyExists)),
            (update(1, url(1)), Ok(())),
        ] {
            assert_eq!(validate(change.clone()), expected, "{change:?}");
        }
        let Change::Add(mut twin) = add(3, true) else { unreachable!("it adds") };
        twin.peer_urls = url(1);
        let refused = validate(Change::Add(twin));
        assert_eq!(refused, Err(WireError::PeerUrlsAlreadyExists));
    }

    #[test]
    fn a_learner_is_ready_at_nine_tenths_of_the_log() {
        assert!(!is_ready(LogIndex(0), LogIndex(1)));
        assert!(!is_ready(LogIndex(89), LogIndex(100)));
        assert!(is_ready(LogIndex(90), LogIndex(100)));
    }
}
