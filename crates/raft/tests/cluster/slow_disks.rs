//! Elections among members whose syncs take longer than an election timeout.

use std::sync::Arc;

use kvd_raft::disk::{Fault, FaultPoint, SimDisk};

use crate::harness::{Cluster, ELECTION, Setup};

/// Slows the disks of so many followers, and kills the leader.
fn followers_elect_a_leader(slow: usize) {
    let mut cluster = Cluster::prepare(3, Setup::default());
    let disks = [(); 3].map(|()| SimDisk::new());
    for (member, disk) in cluster.members.iter_mut().zip(&disks) {
        member.disk = Arc::new(disk.clone());
    }
    cluster.begin();
    let leader = cluster.leader();
    for step in 1..=slow {
        disks[(leader + step) % 3].inject(FaultPoint::Sync, 0, Fault::Stall(ELECTION * 5 / 4));
    }
    cluster.members[leader].write(1);
    cluster.members[leader].kill();
    cluster.members[cluster.leader()].write(2);
    assert_eq!(cluster.converge(2), [1, 2]);
}

#[test]
fn two_slow_members_elect_a_leader() {
    followers_elect_a_leader(2);
}

#[test]
fn the_late_vote_of_a_slow_member_counts() {
    followers_elect_a_leader(1);
}
