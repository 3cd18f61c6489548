//! Counts the answers of the voters to a question of this member.

use std::collections::BTreeSet;
use std::sync::Arc;

use kvd_base::ids::MemberId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::adapter::type_config::StoredMembership;

/// A voter's answer to the question if this member leads, or may lead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VoterAnswer {
    /// The voter agrees.
    Agrees,
    /// The voter has voted in a later term, so this member may have been deposed. This decides the ballot.
    VotedLater,
    /// The voter did not answer, or does not agree. The others can outvote it.
    Abstains,
}

/// One question to all voters. It is decided by the first answers that suffice.
pub(crate) struct Ballot {
    membership: Arc<StoredMembership>,
    count: Mutex<Count>,
}

struct Count {
    agreeing: BTreeSet<MemberId>,
    abstaining: BTreeSet<MemberId>,
    /// `None` once the ballot is decided.
    outcome: Option<oneshot::Sender<bool>>,
}

impl Ballot {
    pub(crate) fn new(membership: Arc<StoredMembership>) -> (Arc<Ballot>, oneshot::Receiver<bool>) {
        let (sender, outcome) = oneshot::channel();
        let count = Mutex::new(Count {
            agreeing: BTreeSet::new(),
            abstaining: BTreeSet::new(),
            outcome: Some(sender),
        });
        (Arc::new(Ballot { membership, count }), outcome)
    }

    /// Counts the answer of one voter.
    pub(crate) fn note(&self, voter: MemberId, answer: VoterAnswer) {
        let mut count = self.count.lock();
        if count.outcome.is_none() {
            return;
        }
        match answer {
            VoterAnswer::Agrees => count.agreeing.insert(voter),
            VoterAnswer::VotedLater | VoterAnswer::Abstains => count.abstaining.insert(voter),
        };
        let leads = match answer {
            VoterAnswer::VotedLater => Some(false),
            _ => self.decide(&count),
        };
        if let Some(leads) = leads
            && let Some(outcome) = count.outcome.take()
        {
            // A reader that has gone needs no answer.
            let _ = outcome.send(leads);
        }
    }

    /// Returns the result if the answers suffice. During a joint change both sets of voters need a
    /// majority.
    fn decide(&self, count: &Count) -> Option<bool> {
        let sets = self.membership.get_joint_config();
        if sets.iter().all(|set| 2 * count_in_set(set, &count.agreeing) > set.len()) {
            return Some(true);
        }
        sets.iter()
            .any(|set| 2 * count_in_set(set, &count.abstaining) >= set.len())
            .then_some(false)
    }
}

fn count_in_set(set: &BTreeSet<MemberId>, voters: &BTreeSet<MemberId>) -> usize {
    voters.iter().filter(|id| set.contains(id)).count()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::adapter::type_config::{Membership, PeerNode};

    /// Returns the result of a ballot among `sets` after `answers`, or `None` if it is open.
    fn result(sets: &[&[u64]], answers: &[(u64, VoterAnswer)]) -> Option<bool> {
        let ids = sets.iter().flat_map(|set| set.iter());
        let nodes: BTreeMap<MemberId, PeerNode> =
            ids.map(|id| (MemberId(*id), PeerNode::default())).collect();
        let sets = sets.iter().map(|set| set.iter().copied().map(MemberId).collect());
        let membership = Membership::new(sets.collect(), nodes).expect("valid");
        let (ballot, mut outcome) = Ballot::new(Arc::new(StoredMembership::new(None, membership)));
        for (voter, answer) in answers {
            ballot.note(MemberId(*voter), *answer);
        }
        outcome.try_recv().ok()
    }

    #[test]
    fn a_majority_of_each_set_of_voters_decides() {
        use VoterAnswer::{Abstains, Agrees, VotedLater};
        let three: &[&[u64]] = &[&[1, 2, 3]];
        assert_eq!(result(three, &[(1, Agrees)]), None);
        assert_eq!(result(three, &[(1, Agrees), (1, Agrees)]), None, "one voter counts once");
        assert_eq!(result(three, &[(1, Agrees), (3, Agrees)]), Some(true));
        assert_eq!(result(three, &[(1, Agrees), (9, Agrees)]), None, "9 does not vote");
        assert_eq!(result(three, &[(1, Agrees), (2, VotedLater)]), Some(false));
        assert_eq!(result(three, &[(1, Agrees), (2, Abstains)]), None);
        assert_eq!(result(three, &[(2, Abstains), (3, Abstains)]), Some(false));
        let joint: &[&[u64]] = &[&[1, 2, 3], &[1, 4, 5]];
        assert_eq!(result(joint, &[(1, Agrees), (2, Agrees)]), None);
        assert_eq!(result(joint, &[(1, Agrees), (2, Agrees), (5, Agrees)]), Some(true));
        assert_eq!(result(joint, &[(4, Abstains), (5, Abstains)]), Some(false));
        assert_eq!(result(&[&[1, 2]], &[(1, Agrees), (2, Abstains)]), Some(false));
    }
}
