//! Members as other crates see them, and their translation to openraft's membership.
//!
//! A member that is added as a voter gets its vote immediately, unless that raises the quorum. In that case
//! it is *pending*: openraft lists it as a learner until it has caught up, so a cluster of one keeps working
//! while its second member starts. The member list shows it as a voter from the entry that added it.

pub(crate) mod change;
pub(crate) mod force;
pub(crate) mod founding;
pub(crate) mod promoter;

use kvd_base::ids::MemberId;

use crate::adapter::type_config::{Membership, PeerNode};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// IDs are never reused, even after a member is removed.
    pub id: MemberId,
    /// May be empty until the member has started.
    pub name: String,
    /// Peers try these URLs in order.
    pub peer_urls: Vec<String>,
    /// True if the member votes, or will as soon as it has caught up. False for a learner.
    pub voter: bool,
}

impl Member {
    pub(crate) fn node(&self) -> PeerNode {
        PeerNode {
            name: self.name.clone(),
            peer_urls: self.peer_urls.clone(),
            learner: !self.voter,
        }
    }
}

/// Lists the members, ascending by ID.
pub(crate) fn to_members(membership: &Membership) -> Vec<Member> {
    let (voters, _) = split(membership);
    let configs = membership.get_joint_config();
    membership
        .nodes()
        .filter_map(|(id, node)| {
            let votes = voters.binary_search(id).is_ok();
            // During a joint change, omit a member that is only in the old voter set. It is being removed,
            // because a voter never becomes a learner.
            let leaves = !votes && configs.iter().any(|config| config.contains(id));
            (!leaves).then(|| Member {
                id: *id,
                name: node.name.clone(),
                peer_urls: node.peer_urls.clone(),
                voter: votes || !node.learner,
            })
        })
        .collect()
}

/// Returns true if one more voter raises the quorum, as from 3 to 4.
pub(crate) fn next_vote_raises_quorum(membership: &Membership) -> bool {
    membership.voter_ids().count() % 2 == 1
}

/// Lists, in ascending order, the members that were added as voters but cannot vote until they have caught
/// up.
pub(crate) fn pending(membership: &Membership) -> Vec<MemberId> {
    let (_, others) = split(membership);
    others
        .into_iter()
        .filter(|id| membership.get_node(id).is_some_and(|node| !node.learner))
        .collect()
}

/// Lists the IDs of voters and of learners, each ascending.
pub(crate) fn split(membership: &Membership) -> (Vec<MemberId>, Vec<MemberId>) {
    let voters: Vec<MemberId> = match membership.get_joint_config().last() {
        Some(config) => config.iter().copied().collect(),
        None => Vec::new(),
    };
    let learners = membership
        .nodes()
        .map(|(id, _)| *id)
        .filter(|id| voters.binary_search(id).is_err())
        .collect();
    (voters, learners)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn node(learner: bool) -> PeerNode {
        PeerNode { learner, ..PeerNode::default() }
    }

    #[test]
    fn a_member_with_a_vote_is_listed_as_voter_before_it_has_caught_up() {
        let nodes = BTreeMap::from([
            (MemberId(1), node(false)),
            (MemberId(2), node(false)),
            (MemberId(3), node(true)),
        ]);
        let membership =
            Membership::new(vec![BTreeSet::from([MemberId(1)])], nodes).expect("valid");
        let voters: Vec<(u64, bool)> =
            to_members(&membership).iter().map(|member| (member.id.0, member.voter)).collect();
        assert_eq!(voters, [(1, true), (2, true), (3, false)]);
        assert_eq!(pending(&membership), [MemberId(2)]);
        assert_eq!(split(&membership), (vec![MemberId(1)], vec![MemberId(2), MemberId(3)]));
    }

    #[test]
    fn a_leaving_voter_is_not_listed_while_voters_change() {
        let nodes = BTreeMap::from([(MemberId(1), node(false)), (MemberId(2), node(false))]);
        let configs =
            vec![BTreeSet::from([MemberId(1), MemberId(2)]), BTreeSet::from([MemberId(1)])];
        let membership = Membership::new(configs, nodes).expect("valid");
        let ids: Vec<u64> = to_members(&membership).iter().map(|m| m.id.0).collect();
        assert_eq!(ids, [1]);
    }
}
