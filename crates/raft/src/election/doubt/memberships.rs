//! The memberships that may be in force: the newest committed one, and all later ones.
//!
//! An uncommitted membership may have been overwritten by another leader's entry. It is kept anyway until an
//! entry with a higher log ID is committed. Knowledge therefore only grows, and the sets of several members
//! can be merged in any order.

use std::collections::{BTreeMap, BTreeSet};

use kvd_api::pb::kvdpeerpb as pb;
use kvd_base::ids::MemberId;

use crate::adapter::type_config::{LogId, PeerNode, StoredMembership};
use crate::transport::codec::{position_in, position_out};

/// The Raft membership configurations that may be in effect: the newest one known to be committed, and all
/// later ones. They may come from one member or be merged from several.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Memberships {
    committed: Option<LogId>,
    /// The newest committed membership: the one in force at the log entry in `self.committed`.
    base: StoredMembership,
    later: BTreeMap<Option<LogId>, StoredMembership>,
}

impl Memberships {
    /// Records that the log is committed up to `entry`, where the cluster's configuration is `membership`.
    pub(crate) fn commit(&mut self, entry: Option<LogId>, membership: &StoredMembership) {
        if entry > self.committed {
            self.committed = entry;
            self.base = membership.clone();
            self.later.retain(|id, _| *id > entry);
        }
    }

    /// Records a membership that appears in some member's log but may not be committed.
    pub(crate) fn append(&mut self, membership: &StoredMembership) {
        if *membership.log_id() > self.committed {
            self.later.insert(*membership.log_id(), membership.clone());
        }
    }

    pub(crate) fn merge(&mut self, other: &Memberships) {
        self.commit(other.committed, &other.base);
        other.later.values().for_each(|later| self.append(later));
    }

    /// Returns the committed membership configuration, followed by the later ones.
    fn all(&self) -> impl Iterator<Item = &StoredMembership> {
        debug_assert!(
            self.later.first_key_value().is_none_or(|(id, _)| *id > self.committed),
            "a superseded membership was kept"
        );
        self.committed.map(|_| &self.base).into_iter().chain(self.later.values())
    }

    pub(crate) fn ids(&self) -> Vec<Option<LogId>> {
        self.all().map(|it| *it.log_id()).collect()
    }

    /// Returns true if no membership is known besides the one with which the cluster was founded.
    pub(crate) fn is_initial(&self) -> bool {
        self.all().all(|it| it.log_id().is_none_or(|id| id.index == 0))
    }

    /// Returns true if an entry of `term` or a later term is known to be committed.
    pub(crate) fn has_commit_since(&self, term: u64) -> bool {
        self.committed.is_some_and(|entry| entry.leader_id.term >= term)
    }

    /// Returns the newest membership whose entry `is_in_log`, unless `id` is a founder or its addition to the
    /// voters is known to be committed. The others were overwritten, or introduced by another candidate.
    pub(crate) fn uncommitted_addition(
        &self,
        id: MemberId,
        is_in_log: impl Fn(LogId) -> bool,
    ) -> Option<&StoredMembership> {
        if self.all().next()?.voter_ids().any(|voter| voter == id) {
            return None;
        }
        self.later.values().rfind(|it| it.log_id().is_some_and(&is_in_log))
    }

    pub(crate) fn voter_sets(&self) -> impl Iterator<Item = &BTreeSet<MemberId>> {
        self.all().flat_map(|it| it.get_joint_config())
    }

    /// Returns every member that is a voter in any of the configurations, with its newest URLs.
    pub(crate) fn voters(&self) -> BTreeMap<MemberId, PeerNode> {
        let nodes = self.all().flat_map(|it| it.membership().nodes());
        let voters = nodes.filter(|(id, _)| self.voter_sets().any(|set| set.contains(id)));
        voters.map(|(id, node)| (*id, node.clone())).collect()
    }

    pub(crate) fn to_message(&self) -> pb::Memberships {
        pb::Memberships {
            committed: Some(position_out(self.committed.as_ref(), &self.base)),
            later: Vec::from_iter(self.later.values().map(|it| position_out(None, it))),
        }
    }

    /// Converts from the protobuf form. Returns `None` if the message is malformed.
    pub(crate) fn from_message(message: pb::Memberships) -> Option<Memberships> {
        let mut memberships = Memberships::default();
        let (entry, base) = position_in(message.committed?).ok()?;
        memberships.commit(entry, &base);
        for position in message.later {
            memberships.append(&position_in(position).ok()?.1);
        }
        Some(memberships)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adapter::type_config::{Membership, log_id};

    /// Returns the membership at `index` with the voters 1 to `voters`.
    fn membership(index: u64, voters: u64) -> StoredMembership {
        let voters = BTreeSet::from_iter((1..=voters).map(MemberId));
        let nodes = BTreeMap::from_iter(voters.iter().map(|id| (*id, PeerNode::default())));
        let membership = Membership::new(vec![voters], nodes).expect("valid");
        StoredMembership::new(Some(log_id(1, index)), membership)
    }

    #[test]
    fn a_new_voter_introduces_the_membership_in_its_own_log() {
        let mut known = Memberships::default();
        known.commit(Some(log_id(1, 1)), &membership(0, 2));
        known.append(&membership(2, 3));
        known.append(&membership(3, 4));
        let is_in_log = |id: LogId| id.index <= 2;
        assert_eq!(known.uncommitted_addition(MemberId(3), is_in_log), Some(&membership(2, 3)));
        assert_eq!(known.uncommitted_addition(MemberId(1), is_in_log), None);
        known.commit(Some(log_id(1, 2)), &membership(2, 3));
        assert_eq!(known.uncommitted_addition(MemberId(3), is_in_log), None);
    }
}
