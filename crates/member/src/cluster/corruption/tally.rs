//! Decides from the peers' hashes which members are corrupt. Does no I/O.

use std::collections::BTreeMap;

use kvd_base::ids::MemberId;
use kvd_mvcc::HashKv;

/// A peer's response to a request for its hash at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct PeerHash {
    pub(super) id: MemberId,
    pub(super) answer: Result<HashKv, Refusal>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Refusal {
    /// The peer has compacted the revision.
    Compacted,
    /// The peer has not reached the revision.
    Future,
    /// The peer's hash differs, but that does not prove corruption, because healthy members can compute
    /// different hashes for a store like this one.
    Incomparable,
    /// The peer could not be reached, for the given reason.
    Silent(String),
}

/// Returns the peers that have the same compacted revision as `own_hash`, but a different hash.
pub(super) fn differing(own_hash: &HashKv, peers: &[PeerHash]) -> Vec<MemberId> {
    let others = peers.iter().filter(|peer| {
        peer.answer.as_ref().is_ok_and(|hash| {
            hash.compact_revision == own_hash.compact_revision && hash.hash != own_hash.hash
        })
    });
    others.map(|peer| peer.id).collect()
}

/// Returns the first peer that is ahead of the leader or has a different hash, with the reason. The leader
/// hashes its own data twice: `first` before it asks the peers, and `then` afterwards.
pub(super) fn suspect(
    first: &HashKv,
    then: &HashKv,
    peers: &[PeerHash],
) -> Option<(MemberId, String)> {
    peers.iter().find_map(|peer| {
        let hash = peer.answer.as_ref().ok()?;
        let what = if hash.current_revision > then.current_revision {
            format!(
                "its revision {} is above the leader's, {}",
                hash.current_revision, then.current_revision
            )
        } else if hash.compact_revision > then.compact_revision {
            format!(
                "its compacted revision {} is above the leader's, {}",
                hash.compact_revision, then.compact_revision
            )
        } else if hash.compact_revision == first.compact_revision && hash.hash != first.hash {
            format!(
                "its hash at revision {} is {}, but the leader's is {}",
                first.revision, hash.hash, first.hash
            )
        } else {
            return None;
        };
        Some((peer.id, what))
    })
}

/// The result of comparing the hashes of one compaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum HashVerdict {
    /// All members have the same hash.
    Same,
    /// All hashes are equal, but some members returned none.
    Unknown,
    /// These members differ from a majority.
    Corrupt(Vec<MemberId>),
    /// The hashes differ, and none has a majority.
    Undecided,
}

/// Compares the leader's hash of a compaction with those of its peers.
pub(super) fn verdict(leader: MemberId, own_hash: &HashKv, peers: &[PeerHash]) -> HashVerdict {
    let mut members: BTreeMap<u32, Vec<MemberId>> = BTreeMap::from([(own_hash.hash, vec![leader])]);
    let mut checked = 0;
    for peer in peers {
        if let Ok(hash) = &peer.answer
            && hash.compact_revision == own_hash.compact_revision
        {
            checked += 1;
            members.entry(hash.hash).or_default().push(peer.id);
        }
    }
    if members.len() == 1 {
        return if checked == peers.len() { HashVerdict::Same } else { HashVerdict::Unknown };
    }
    let quorum = peers.len().div_ceil(2) + 1;
    let majority = members.iter().find(|(_, ids)| ids.len() >= quorum).map(|(hash, _)| *hash);
    let Some(majority) = majority else {
        return HashVerdict::Undecided;
    };
    members.remove(&majority);
    let mut corrupt: Vec<MemberId> = members.into_values().flatten().collect();
    corrupt.sort_unstable();
    HashVerdict::Corrupt(corrupt)
}
