//! Draws conclusions from one round of asking the voters where their logs end. Does no I/O. [The parent
//! module](super) explains why the rules are safe.

use std::collections::{BTreeMap, BTreeSet};

use kvd_base::ids::MemberId;

use super::Memberships;
use crate::wal::{Doubt, LogId};

/// What a member reports when asked where its log ends.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Response {
    pub(super) term: u64,
    pub(super) leads: bool,
    pub(super) last: Option<LogId>,
    /// The last entry that the member is known to have synced. Set only if it may have lost entries itself.
    pub(super) synced: Option<LogId>,
    /// False if the member runs an older version of kvd, which does not report the membership configurations
    /// that it knows.
    pub(super) reports_memberships: bool,
    /// True if the member has lost data, and may have forgotten membership changes that it once acknowledged.
    pub(super) has_lost_memberships: bool,
}

/// The responses that a member which may have lost entries gets from asking all voters once where their logs
/// end.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The member that may have lost entries and is asking the others. `responses` includes its own state.
    pub(super) asker: MemberId,
    pub(super) responses: BTreeMap<MemberId, Response>,
    /// The Raft membership configurations that any member has reported so far, in this round of requests or
    /// an earlier one.
    pub(super) memberships: Memberships,
}

/// What a member that may have lost entries does after asking the voters where their logs end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    /// The member has lost its stored vote, so it must act as if it had already voted in this term. No voter
    /// has seen a later term, so the member cannot have voted in one.
    SpendVote(u64),
    /// The member needs to recover its log only up to this entry, because no later entry that it may have
    /// lost can be committed.
    Limit(Option<LogId>),
}

impl Round {
    /// Decides the next step for a member that may have lost the entries described by `doubt`. The voters'
    /// responses, in this round and the previous one, may show how much of the log it must recover. If they
    /// do not, it keeps waiting.
    pub(super) fn decide(&self, doubt: Doubt, previous: &Round) -> Step {
        if let Some(leader) = self.leader(doubt.bound.term) {
            Step::Limit(leader.last)
        } else if !self.is_complete() || self.has_majority_lost() {
            Step::Wait
        } else if doubt.has_lost_vote() {
            Step::SpendVote(self.term())
        } else if previous.is_complete() || self.responses.len() == 1 {
            Step::Limit(self.newest().max(previous.newest()))
        } else {
            Step::Wait
        }
    }

    /// Returns the response of a member that leads in `term` or a later term.
    fn leader(&self, term: u64) -> Option<&Response> {
        self.responses.values().find(|it| it.leads && it.term >= term)
    }

    fn term(&self) -> u64 {
        self.responses.values().map(|it| it.term).max().unwrap_or(0)
    }

    fn newest(&self) -> Option<LogId> {
        self.responses.values().filter_map(|it| it.last).max()
    }

    fn silent(&self) -> BTreeSet<MemberId> {
        let voters = self.memberships.voter_sets().flatten().copied();
        voters.filter(|id| !self.responses.contains_key(id)).collect()
    }

    fn count(&self, voters: &BTreeSet<MemberId>, counts: impl Fn(&Response) -> bool) -> usize {
        voters.iter().filter_map(|id| self.responses.get(id)).filter(|it| counts(it)).count()
    }

    fn is_complete(&self) -> bool {
        self.silent().is_empty() && self.knows_voters()
    }

    /// Returns true if the responses reveal every membership configuration under which the asking member may
    /// have acknowledged entries, so that no voter is overlooked. Requires that all known voters have
    /// responded.
    fn knows_voters(&self) -> bool {
        if self.memberships.voter_sets().next().is_none() {
            return false;
        }
        if self.responses.get(&self.asker).is_some_and(|own| !own.has_lost_memberships) {
            return true;
        }
        let is_reported =
            self.responses.values().any(|it| it.reports_memberships && it.last == self.newest());
        let has_witnesses = self
            .memberships
            .voter_sets()
            .all(|voters| 2 * self.count(voters, |it| it.has_lost_memberships) < voters.len());
        let has_leader =
            self.leader(self.term()).is_some() && self.memberships.has_commit_since(self.term());
        is_reported && (has_witnesses || has_leader)
    }

    /// Returns true if a majority once synced an entry that no voter has any more.
    fn has_majority_lost(&self) -> bool {
        let newest = self.newest();
        let mut sets = self.memberships.voter_sets();
        sets.any(|voters| 2 * self.count(voters, |it| it.synced > newest) > voters.len())
    }

    /// Tells the operator what this member is waiting for before it can recover the entries that it may have
    /// lost.
    pub(super) fn obstacle(&self, doubt: Doubt) -> String {
        let silent = Vec::from_iter(self.silent().iter().map(|id| format!("{id:x}"))).join(", ");
        let has_current_leader = self.leader(self.term()).is_some_and(|it| it.reports_memberships);
        if !silent.is_empty() && doubt.has_lost_vote() {
            format!("it is waiting for a response from {silent}")
        } else if !silent.is_empty() {
            format!("it is waiting for a leader, or for a response from {silent}")
        } else if !self.knows_voters() && has_current_leader {
            "it has lost the list of voters, and is waiting for the leader to commit an entry"
                .into()
        } else if !self.knows_voters() && self.responses.values().all(|it| it.reports_memberships) {
            "it has lost the list of voters, and too few other members can confirm it, so it recovers \
             only if they elect a leader without it"
                .into()
        } else if !self.knows_voters() {
            "it has lost the list of voters, and is waiting for a leader that runs this version of \
             kvd; if the cluster has a leader, upgrade the leader or replace this member"
                .into()
        } else if self.has_majority_lost() {
            "a majority has lost entries, and no member has a copy of them, so the cluster \
             cannot continue"
                .into()
        } else {
            "it is waiting for a leader".into()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adapter::type_config::{Membership, PeerNode, StoredMembership, log_id};

    const LOST_ALL: Doubt = Doubt { bound: Doubt::ANY_TERM, synced: Some(Doubt::ANY_TERM) };

    /// One of two voters has lost its log and its vote, and the other leads term 2.
    fn round_with_commit_in(term: u64) -> Round {
        let voters = BTreeSet::from([MemberId(1), MemberId(2)]);
        let nodes = BTreeMap::from_iter(voters.iter().map(|id| (*id, PeerNode::default())));
        let membership = Membership::new(vec![voters], nodes).expect("valid");
        let mut round = Round { asker: MemberId(1), ..Round::default() };
        let stored = StoredMembership::new(Some(log_id(1, 0)), membership);
        round.memberships.commit(Some(log_id(term, term)), &stored);
        let own = Response {
            reports_memberships: true,
            has_lost_memberships: true,
            ..Response::default()
        };
        let leader = Response {
            term: 2,
            leads: true,
            last: Some(LogId { term: 2, index: 2 }),
            reports_memberships: true,
            ..Response::default()
        };
        round.responses = BTreeMap::from([(MemberId(1), own), (MemberId(2), leader)]);
        round
    }

    #[test]
    fn a_leader_is_evidence_of_the_voters_only_after_it_has_committed_in_its_term() {
        let (before, after) = (round_with_commit_in(1), round_with_commit_in(2));
        assert_eq!(before.decide(LOST_ALL, &before), Step::Wait);
        assert_eq!(after.decide(LOST_ALL, &after), Step::SpendVote(2));
    }

    #[test]
    fn an_upgrade_is_advised_only_if_a_member_is_older() {
        let mut round = round_with_commit_in(1);
        assert!(round.obstacle(LOST_ALL).contains("waiting for the leader to commit"));
        round.responses.get_mut(&MemberId(2)).expect("the leader").leads = false;
        assert!(round.obstacle(LOST_ALL).contains("only if they elect a leader"));
        round.responses.get_mut(&MemberId(2)).expect("the leader").reports_memberships = false;
        assert!(round.obstacle(LOST_ALL).contains("upgrade the leader"));
    }
}
