//! Decides what the answers of one round show. It does no I/O; [the parent](super) has the argument.

use std::collections::{BTreeMap, BTreeSet};

use kvd_base::ids::MemberId;

use super::Memberships;
use crate::wal::{Doubt, LogId};

/// A member's answer to the question where its log ends.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Answer {
    pub(super) term: u64,
    pub(super) leads: bool,
    pub(super) last: Option<LogId>,
    /// The last entry that it had synced, if it is in doubt itself.
    pub(super) synced: Option<LogId>,
    /// True for a version that does not catch up a follower whose log has gone back.
    pub(super) is_old: bool,
    /// False for a version that does not tell its memberships.
    pub(super) tells_memberships: bool,
    /// True if it may have acknowledged memberships that it does not know.
    pub(super) has_lost_memberships: bool,
}

/// The answers of one round.
#[derive(Debug, Default)]
pub(super) struct Round {
    /// The member that asks. Its own answer is among the others.
    pub(super) asker: MemberId,
    pub(super) answers: BTreeMap<MemberId, Answer>,
    /// The memberships in the answers of this round and all earlier ones.
    pub(super) memberships: Memberships,
}

/// The consequence of a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    /// The member has voted in no term after this one.
    SpendVote(u64),
    /// No lost entry above this one is committed.
    Limit(Option<LogId>),
}

impl Round {
    /// Returns the consequence of this round for `doubt`.
    pub(super) fn decide(&self, doubt: Doubt, previous: &Round) -> Step {
        if let Some(leader) = self.leader(doubt.bound.term) {
            Step::Limit(leader.last)
        } else if !self.is_complete() || self.has_majority_lost() {
            Step::Wait
        } else if doubt.has_lost_vote() {
            Step::SpendVote(self.term())
        } else if previous.is_complete() || self.answers.len() == 1 {
            Step::Limit(self.newest().max(previous.newest()))
        } else {
            Step::Wait
        }
    }

    /// Returns the leader of `term` or a later one.
    pub(super) fn leader(&self, term: u64) -> Option<&Answer> {
        self.answers.values().find(|it| it.leads && it.term >= term)
    }

    fn term(&self) -> u64 {
        self.answers.values().map(|it| it.term).max().unwrap_or(0)
    }

    fn newest(&self) -> Option<LogId> {
        self.answers.values().filter_map(|it| it.last).max()
    }

    /// Returns the voters that have not answered.
    fn silent(&self) -> BTreeSet<MemberId> {
        let voters = self.memberships.voter_sets().flatten().copied();
        voters.filter(|id| !self.answers.contains_key(id)).collect()
    }

    fn count(&self, voters: &BTreeSet<MemberId>, counts: impl Fn(&Answer) -> bool) -> usize {
        let answers = voters.iter().filter_map(|id| self.answers.get(id));
        answers.filter(|it| counts(it)).count()
    }

    fn is_complete(&self) -> bool {
        self.silent().is_empty() && self.knows_voters()
    }

    /// Returns true if no unknown membership can have counted the asker. All known voters must have answered.
    fn knows_voters(&self) -> bool {
        if self.memberships.voter_sets().next().is_none() {
            return false;
        }
        if self.answers.get(&self.asker).is_some_and(|own| !own.has_lost_memberships) {
            return true;
        }
        let mut answers = self.answers.values();
        let is_told = answers.any(|it| it.tells_memberships && it.last == self.newest());
        let has_witnesses = self
            .memberships
            .voter_sets()
            .all(|voters| 2 * self.count(voters, |it| it.has_lost_memberships) < voters.len());
        is_told && (has_witnesses || self.leader(self.term()).is_some())
    }

    /// Returns true if a majority had synced an entry that no voter has.
    fn has_majority_lost(&self) -> bool {
        let newest = self.newest();
        let mut sets = self.memberships.voter_sets();
        sets.any(|voters| 2 * self.count(voters, |it| it.synced > newest) > voters.len())
    }

    /// Describes what the doubt waits for.
    pub(super) fn obstacle(&self, doubt: Doubt) -> String {
        let silent = Vec::from_iter(self.silent().iter().map(|id| format!("{id:x}"))).join(", ");
        if !silent.is_empty() && doubt.has_lost_vote() {
            format!("it is waiting for a response from {silent}")
        } else if !silent.is_empty() {
            format!("it is waiting for a leader, or for a response from {silent}")
        } else if !self.knows_voters() {
            "it has lost the list of voters, and waits for a leader of this version; if the cluster has \
             a leader, upgrade that or replace this member".into()
        } else if self.has_majority_lost() {
            "a majority has lost entries that no member has, so the cluster cannot continue".into()
        } else {
            "it waits for a leader".into()
        }
    }
}
