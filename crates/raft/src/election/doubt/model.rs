//! Checks [`Round::decide`] in every state of a small model.
//!
//! A history is up to three entries after the founding of a cluster. Each adds a voter, removes one or
//! changes none, and is on any quorum of its membership. Member 0 then falls back to any earlier entry, as by
//! a loss or a repair from a lagging peer, with or without its copy of the memberships. Any set of the others
//! responds.

use std::collections::{BTreeMap, BTreeSet};

use kvd_base::ids::MemberId;

use super::Memberships;
use super::round::{Response, Round, Step};
use crate::adapter::type_config::{Membership, PeerNode, StoredMembership, log_id};
use crate::wal::{Doubt, LogId};

const MEMBERS: usize = 4;
const ENTRIES: usize = 3;

/// A set of members, with one bit for each.
type Set = u32;

#[derive(Debug, Clone)]
struct History {
    /// The voter set in force at each log index.
    voters: Vec<Set>,
    /// The index of each member's last entry.
    last: [usize; MEMBERS],
}

fn members(set: Set) -> impl Iterator<Item = usize> {
    (0..MEMBERS).filter(move |member| set >> member & 1 == 1)
}

fn entry(index: usize) -> LogId {
    LogId { term: 1, index: index as u64 }
}

impl History {
    fn successors(&self) -> Vec<History> {
        let voters = self.voters[self.voters.len() - 1];
        let ever = self.voters.iter().fold(0, |all, set| all | set);
        let removals = members(voters).map(|member| voters ^ 1 << member);
        let addition = members(!ever).take(1).map(|member| voters | 1 << member);
        let mut successors = Vec::new();
        for next in removals.chain(addition).chain([voters]) {
            let subsets = (1..=next).filter(|set| set & !next == 0);
            for quorum in subsets.filter(|set| set.count_ones() == next.count_ones() / 2 + 1) {
                let mut history = self.clone();
                members(quorum).for_each(|member| history.last[member] = self.voters.len());
                history.voters.push(next);
                successors.push(history);
            }
        }
        successors
    }

    fn membership(&self, index: usize) -> StoredMembership {
        let voters = BTreeSet::from_iter(members(self.voters[index]).map(|it| MemberId(it as u64)));
        let nodes = BTreeMap::from_iter(voters.iter().map(|id| (*id, PeerNode::default())));
        let membership = Membership::new(vec![voters], nodes).expect("valid");
        StoredMembership::new(Some(log_id(1, index as u64)), membership)
    }

    /// Returns the membership configurations known to a simulated member whose log ends at index `last`. That
    /// member knows that all its entries are committed, except the last one.
    fn memberships(&self, last: usize) -> Memberships {
        let mut memberships = Memberships::default();
        let committed = last.saturating_sub(1);
        memberships.commit(Some(log_id(1, committed as u64)), &self.membership(committed));
        memberships.append(&self.membership(last));
        memberships
    }

    fn decide(&self, kept: usize, has_copy: bool, running: Set) -> Step {
        let doubt = Doubt { bound: Doubt::any_entry_of(1), synced: Some(entry(self.last[0])) };
        let mut round = Round::default();
        let mut newest = if has_copy { self.last[0] } else { kept };
        for member in members(running) {
            let last = if member == 0 { kept } else { self.last[member] };
            newest = newest.max(last);
            let response = Response {
                term: 1,
                last: Some(entry(last)),
                synced: if member == 0 { doubt.synced } else { None },
                reports_memberships: true,
                has_lost_memberships: member == 0 && !has_copy,
                ..Response::default()
            };
            round.responses.insert(MemberId(member as u64), response);
        }
        round.memberships = self.memberships(newest);
        round.decide(doubt, &round)
    }

    /// Simulates every way in which member 0 can lose log entries, and checks that it recovers safely. Covers
    /// this sequence of membership changes and the longer ones that start with it. Returns the number of
    /// cases checked.
    fn check(&self) -> usize {
        let mut cases = 0;
        let everybody = (1 << MEMBERS) - 1;
        let fewest = self.voters.iter().map(|set| set.count_ones()).min();
        for kept in 0..self.last[0] {
            for has_copy in [false, true] {
                for running in (1..=everybody).step_by(2) {
                    let must_end = running == everybody && fewest > Some(2 - u32::from(has_copy));
                    let is_right = match self.decide(kept, has_copy, running) {
                        Step::Limit(bound) => bound >= Some(entry(self.last[0])),
                        step => step == Step::Wait && !must_end,
                    };
                    assert!(
                        is_right,
                        "{self:?}, kept {kept}, copy {has_copy}, running {running:b}"
                    );
                    cases += 1;
                }
            }
        }
        if self.voters.len() <= ENTRIES {
            cases += self.successors().iter().map(History::check).sum::<usize>();
        }
        cases
    }
}

#[test]
fn the_bound_covers_every_acknowledged_entry_and_is_found_if_all_answer() {
    let founders = [0b1, 0b11, 0b111, 0b1111, 0b10, 0b110, 0b1110];
    let histories = founders.map(|voters| History { voters: vec![voters], last: [0; MEMBERS] });
    let cases: usize = histories.iter().map(History::check).sum();
    assert!(cases > 100_000, "{cases}");
}
