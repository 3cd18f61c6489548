//! Elections without a timeout, and proposals that outlive their leader.

use std::sync::Arc;
use std::time::Duration;

use kvd_base::ids::{LogIndex, MemberId};
use kvd_raft::Error;
use kvd_raft::disk::{Fault, FaultPoint, SimDisk};

use crate::harness::{Cluster, ELECTION, Setup, eventually};

/// Starts a cluster whose election timeout never ends during a test. The first member leads.
pub(crate) fn start_without_timeouts(size: u64) -> Cluster {
    let setup = Setup { election: Duration::from_secs(3600), ..Setup::default() };
    let mut cluster = Cluster::prepare(size, setup);
    cluster.begin_with_first_as_leader();
    // The answer to a probe tells a follower that the leader checks terms.
    for follower in &cluster.members[1..] {
        eventually("the leader is probed", || follower.node().connected_since(MemberId(1)));
    }
    for member in &cluster.members {
        member.write(member.id.0);
    }
    cluster.converge(cluster.members.len());
    cluster
}

#[test]
fn a_killed_leader_is_replaced_at_once_and_each_proposal_is_applied_once() {
    let mut cluster = start_without_timeouts(3);
    let mut expected = vec![1, 2, 3];
    for round in 0..300 {
        if round == 150 {
            cluster.members[0].kill();
        }
        for place in [1, 2] {
            let id = cluster.new_id();
            cluster.members[place].propose(id, b"x");
            expected.push(id);
        }
        std::thread::yield_now();
    }
    let mut applied = cluster.converge(expected.len());
    applied.sort_unstable();
    assert_eq!(applied, expected);
    assert!(cluster.running().all(|it| it.failures.lock().is_empty()));
}

#[test]
fn proposals_that_a_deposed_leader_has_appended_go_to_its_successor() {
    let cluster = start_without_timeouts(3);
    let old = &cluster.members[0];
    let follower = &cluster.members[1];
    let last = old.status().last_index;
    // The leader gets forwarded proposals, but cannot replicate. The followers' probes reach it, so they
    // wait.
    cluster.net.mute(MemberId(1), &[MemberId(2), MemberId(3)]);
    old.propose(10, b"its own");
    follower.propose(11, b"forwarded");
    eventually("the leader has appended both", || {
        (old.status().last_index == LogIndex(last.0 + 2)).then_some(())
    });
    cluster.net.isolate(MemberId(1), &[MemberId(2), MemberId(3)]);
    eventually("the forwarded one is applied", || follower.state.has(11).then_some(()));
    cluster.net.heal();
    assert_eq!(cluster.converge(5)[3..], [11, 10]);
    assert!(cluster.running().all(|it| it.failures.lock().is_empty()));
}

#[test]
fn a_follower_that_loses_the_leader_alone_starts_no_election() {
    let cluster = start_without_timeouts(3);
    let term = cluster.members[0].status().term;
    for id in 10..20 {
        cluster.net.cut_only([(MemberId(1), MemberId(2 + id % 2))].into_iter());
        cluster.members[0].write(id);
        cluster.net.heal();
        cluster.converge(cluster.members[0].state.count());
    }
    assert!(cluster.running().all(|it| it.status().term == term));
}

#[test]
fn a_transfer_to_a_dead_member_is_refused_and_writes_go_on() {
    let mut cluster = start_without_timeouts(3);
    cluster.members[1].kill();
    cluster.net.cut_only([(MemberId(1), MemberId(2))].into_iter());
    let leader = &cluster.members[0];
    let moved = leader.wait(leader.node().transfer_leadership(Some(MemberId(2))));
    assert!(matches!(moved, Err(Error::Timeout)), "{moved:?}");
    leader.write(10);
    let moved = leader.wait(leader.node().transfer_leadership(None));
    assert_eq!(moved.expect("the third member takes over"), MemberId(3));
}

#[test]
fn a_handover_times_out_if_the_successor_does_not_catch_up() {
    let mut cluster = Cluster::prepare(3, Setup::default());
    let disk = SimDisk::new();
    cluster.members[1].disk = Arc::new(disk.clone());
    // The followers cannot dial each other, and the third member cannot dial the leader.
    for (from, to) in [(2, 3), (3, 2), (3, 1)] {
        cluster.net.limit_dials(MemberId(from), MemberId(to), 0);
    }
    cluster.begin_with_first_as_leader();
    let leader = &cluster.members[0];
    leader.write(1);
    cluster.converge(1);
    let term = leader.status().term;
    disk.inject(FaultPoint::Sync, 0, Fault::Stall(10 * ELECTION));
    leader.write(2);
    let outcome = leader.wait(leader.node().transfer_leadership(Some(MemberId(2))));
    assert!(matches!(outcome, Err(Error::Timeout)), "{outcome:?}");
    leader.write(3);
    assert_eq!(leader.status().leader, Some(leader.id));
    assert!(leader.status().term > term, "the handover had begun");
    disk.heal();
}
