use kvd_base::ids::MemberId;
use kvd_mvcc::HashKv;

use super::tally::{HashVerdict, PeerHash, Refusal, differing, suspect, verdict};

fn hash(hash: u32, compact_revision: i64, current_revision: i64) -> HashKv {
    HashKv { hash, compact_revision, revision: 10, current_revision, has_keys: true }
}

fn peer(id: u64, answer: HashKv) -> PeerHash {
    PeerHash { id: MemberId(id), answer: Ok(answer) }
}

fn silent(id: u64) -> PeerHash {
    PeerHash { id: MemberId(id), answer: Err(Refusal::Silent("gone".into())) }
}

#[test]
fn only_hashes_from_the_same_compacted_revision_are_compared() {
    let hash_here = hash(1, 5, 10);
    let peers =
        [peer(2, hash(1, 5, 10)), peer(3, hash(9, 6, 10)), peer(4, hash(9, 5, 12)), silent(5)];
    assert_eq!(differing(&hash_here, &peers), [MemberId(4)]);
}

#[test]
fn a_peer_ahead_of_its_leader_is_suspect() {
    let first = hash(1, 5, 10);
    let then = hash(2, 5, 12);
    assert_eq!(suspect(&first, &then, &[peer(2, hash(1, 5, 11))]), None);
    let id = |peers: &[PeerHash]| suspect(&first, &then, peers).map(|(id, _)| id);
    assert_eq!(id(&[peer(2, hash(1, 5, 13))]), Some(MemberId(2)));
    assert_eq!(id(&[peer(2, hash(1, 6, 11))]), Some(MemberId(2)));
    assert_eq!(id(&[silent(2), peer(3, hash(7, 5, 11))]), Some(MemberId(3)));
    // Another compacted revision: the hash cannot be compared.
    assert_eq!(id(&[peer(2, hash(7, 4, 11))]), None);
}

#[test]
fn a_minority_is_corrupt_if_there_is_a_majority() {
    let hash_here = hash(1, 5, 10);
    let same = |id| peer(id, hash(1, 5, 10));
    let other = |id, number| peer(id, hash(number, 5, 10));
    assert_eq!(verdict(MemberId(1), &hash_here, &[same(2), same(3)]), HashVerdict::Same);
    assert_eq!(verdict(MemberId(1), &hash_here, &[same(2), silent(3)]), HashVerdict::Unknown);
    let one = HashVerdict::Corrupt(vec![MemberId(3)]);
    assert_eq!(verdict(MemberId(1), &hash_here, &[same(2), other(3, 9)]), one);
    let leader = HashVerdict::Corrupt(vec![MemberId(1)]);
    assert_eq!(verdict(MemberId(1), &hash_here, &[other(2, 9), other(3, 9)]), leader);
    let peers = [other(2, 8), other(3, 9)];
    assert_eq!(verdict(MemberId(1), &hash_here, &peers), HashVerdict::Undecided);
    // Two members have no majority.
    assert_eq!(verdict(MemberId(1), &hash_here, &[other(2, 9)]), HashVerdict::Undecided);
}
