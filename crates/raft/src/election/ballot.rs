//! Tallies the voters' responses when this member asks whether it is, or may become, the leader.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use kvd_base::ids::MemberId;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::adapter::type_config::StoredMembership;

/// A voter's response when asked whether this member is, or may become, the leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum VoterResponse {
    Agrees,
    /// The voter has voted in a later term, so this member may have been deposed. One such response fails the
    /// whole ballot.
    VotedLater,
    /// The voter did not respond, or does not agree. The other voters can still form a majority.
    Abstains,
}

/// Counts the voters' responses when this member asks whether it is, or may become, the leader. The outcome
/// is decided as soon as enough responses have arrived.
pub(crate) struct Ballot {
    membership: Arc<StoredMembership>,
    count: Mutex<Count>,
}

struct Count {
    agreeing: BTreeSet<MemberId>,
    abstaining: BTreeSet<MemberId>,
    /// Sends the outcome to the caller: true if a majority agrees. `None` once the outcome has been sent.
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

    /// Records one voter's response, and sends the outcome if that decides the ballot.
    pub(crate) fn note(&self, voter: MemberId, response: VoterResponse) {
        let mut count = self.count.lock();
        if count.outcome.is_none() {
            return;
        }
        match response {
            VoterResponse::Agrees => count.agreeing.insert(voter),
            VoterResponse::VotedLater | VoterResponse::Abstains => count.abstaining.insert(voter),
        };
        let leads = match response {
            VoterResponse::VotedLater => Some(false),
            _ => self.decide(&count),
        };
        if let Some(leads) = leads
            && let Some(outcome) = count.outcome.take()
        {
            // The caller may have stopped waiting.
            let _ = outcome.send(leads);
        }
    }

    /// Records `responses` until they decide the `outcome`, and returns it. Returns false if they end first.
    pub(crate) async fn tally(
        &self,
        mut responses: impl Stream<Item = (MemberId, VoterResponse)> + Unpin,
        mut outcome: oneshot::Receiver<bool>,
    ) -> bool {
        loop {
            if let Ok(agrees) = outcome.try_recv() {
                return agrees;
            }
            match responses.next().await {
                Some((id, response)) => self.note(id, response),
                None => return false,
            }
        }
    }

    /// Returns the outcome, or `None` if more responses are needed. During a joint membership change, both
    /// voter sets need a majority.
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

    /// Returns the outcome of a ballot among the voter `sets`, or `None` if it is still undecided.
    fn result(sets: &[&[u64]], responses: &[(u64, VoterResponse)]) -> Option<bool> {
        let ids = sets.iter().flat_map(|set| set.iter());
        let nodes: BTreeMap<MemberId, PeerNode> =
            ids.map(|id| (MemberId(*id), PeerNode::default())).collect();
        let sets = sets.iter().map(|set| set.iter().copied().map(MemberId).collect());
        let membership = Membership::new(sets.collect(), nodes).expect("valid");
        let (ballot, mut outcome) = Ballot::new(Arc::new(StoredMembership::new(None, membership)));
        for (voter, response) in responses {
            ballot.note(MemberId(*voter), *response);
        }
        outcome.try_recv().ok()
    }

    #[test]
    fn a_majority_of_each_set_of_voters_decides() {
        use VoterResponse::{Abstains, Agrees, VotedLater};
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
