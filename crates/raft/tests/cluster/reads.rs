//! Read indexes of leaders that cannot commit, or no longer lead.

use std::sync::Arc;
use std::time::Duration;

use kvd_raft::disk::{Fault, FaultPoint, SimDisk};

use crate::harness::{Cluster, ELECTION, Setup, eventually};

/// An entry that is not committed may be lost with its leader. A reader would wait for it in vain.
#[test]
fn a_read_index_is_of_a_committed_entry() {
    // A handover may take two election timeouts, and this one waits for slow disks.
    let mut cluster = Cluster::prepare(3, Setup { election: 10 * ELECTION, ..Setup::default() });
    let disks: Vec<SimDisk> = (0..3).map(|_| SimDisk::new()).collect();
    for (member, disk) in cluster.members.iter_mut().zip(&disks) {
        member.disk = Arc::new(disk.clone());
    }
    cluster.begin_with_first_as_leader();
    let old = cluster.leader();
    cluster.members[old].write(1);
    cluster.converge(1);
    let new = cluster.follower();
    // The others still sync their votes in log and copy, and then nothing for a while.
    for (_, disk) in disks.iter().enumerate().filter(|(place, _)| *place != new) {
        disk.inject(FaultPoint::Sync, 2, Fault::Stall(Duration::from_millis(700)));
    }
    let from = &cluster.members[old];
    let to = &cluster.members[new];
    let moved = from.wait(from.node().transfer_leadership(Some(to.id)));
    assert_eq!(moved.expect("it takes over"), to.id);
    eventually("the new leader knows that it leads", || {
        (to.status().leader == Some(to.id)).then_some(())
    });
    let read = to.wait(to.node().read_index()).expect("it leads");
    let committed = to.status().commit_index;
    assert!(read <= committed, "{read} is not committed, only {committed} is");
    disks.iter().for_each(SimDisk::heal);
}

/// The follower that asks answers for itself. With the leader that is a majority of three, but not of five.
#[test]
fn a_follower_and_its_leader_read_only_if_they_are_a_majority() {
    for size in [3, 5] {
        let cluster = Cluster::start(size, Setup::default());
        let leader = &cluster.members[cluster.leader()];
        let follower = &cluster.members[cluster.follower()];
        leader.write(cluster.new_id());
        let committed = leader.status().commit_index;
        let pair = [leader.id, follower.id];
        let others = cluster.members.iter().filter(|other| !pair.contains(&other.id));
        cluster.net.cut_only(others.flat_map(|other| pair.map(|id| (id, other.id))));
        let read = follower.wait(follower.node().read_index());
        match size {
            3 => assert!(read.expect("a majority") >= committed),
            _ => assert!(read.is_err(), "a minority has read {read:?}"),
        }
    }
}
