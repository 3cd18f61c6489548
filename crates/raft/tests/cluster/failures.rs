//! Crashes, partitions, faults and members of other clusters.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use kvd_base::ids::{LogIndex, MemberId};
use kvd_raft::{Error, Role};

use crate::harness::{
    Cluster, DEADLINE, ELECTION, HEARTBEAT, Setup, TestMember, eventually, member,
};
use crate::pauses::{keep_writing, repeat_if_paused};

#[test]
fn writes_go_on_after_the_leader_is_killed_and_it_catches_up() {
    let mut cluster = Cluster::start(3, Setup::default());
    let first = cluster.leader();
    let term = cluster.members[first].status().term;
    (1..=10).for_each(|id| cluster.members[first].write(id));
    cluster.members[first].kill();
    let second = cluster.leader();
    assert_ne!(first, second);
    assert!(cluster.members[second].status().term > term);
    (11..=20).for_each(|id| cluster.members[second].write(id));
    cluster.members[first].start(None);
    let ids = cluster.converge(20);
    assert_eq!(ids, (1..=20).collect::<Vec<_>>());
}

/// Nothing is applied twice, and no answered command is lost, whatever happens to leaders.
#[test]
fn commands_are_applied_at_most_once_while_leaders_are_killed() {
    let mut cluster = Cluster::start(3, Setup::default());
    let mut proposed = 0_u64;
    for _ in 0..4 {
        let leader = cluster.leader();
        let mut propose = |cluster: &Cluster, count| {
            for member in cluster.running() {
                for _ in 0..count {
                    proposed += 1;
                    member.propose(proposed, b"x");
                }
            }
        };
        propose(&cluster, 200);
        cluster.members[leader].kill();
        propose(&cluster, 100);
        // Every proposal of a running member gets an answer or a failure.
        let next = cluster.leader();
        cluster.members[next].write(cluster.new_id() + 1_000_000);
        cluster.members[leader].start(None);
    }
    cluster.leader();
    let last = cluster.new_id() + 2_000_000;
    cluster.members[0].write(last);
    eventually("all have it", || cluster.running().all(|m| m.state.has(last)).then_some(()));
    cluster.converge(1);
    for member in cluster.running() {
        let twice: Vec<_> = member.state.tally().into_iter().filter(|(_, n)| *n > 1).collect();
        assert_eq!(twice, [], "applied twice by member {}", member.id);
    }
}

/// Otherwise clients would wait for their timeout.
#[test]
fn every_proposal_to_a_leader_that_is_deposed_is_answered() {
    depose_after_forwarding(1);
}

/// A follower that forwards often does so on a stream.
#[test]
fn every_proposal_on_a_stream_to_a_leader_that_is_deposed_is_answered() {
    depose_after_forwarding(20);
}

fn depose_after_forwarding(writes: u64) {
    let cluster = Cluster::start(3, Setup::default());
    let old = cluster.leader();
    let others: Vec<usize> = (0..3).filter(|place| *place != old).collect();
    let ids = others.iter().map(|place| cluster.members[*place].id);
    let leader = &cluster.members[old];
    let asking = &cluster.members[others[0]];
    // Opens the connection of forwarded proposals.
    (100..100 + writes).for_each(|id| asking.write(id));
    cluster.net.mute(leader.id, &ids.collect::<Vec<_>>());
    // The leader appends both, but a quorum never has them.
    asking.propose(2, b"forwarded");
    leader.propose(3, b"its own");
    let new = cluster.leader_of(&others);
    let answered = |member: &TestMember, id: u64| {
        let failed = member.failures.lock().iter().any(|(failed, _)| *failed == id);
        (failed || member.state.has(id)).then_some(())
    };
    eventually("the forwarded one is answered", || answered(asking, 2));
    cluster.net.heal();
    cluster.members[new].write(4);
    eventually("the leader's own is answered", || answered(leader, 3));
}

#[test]
fn a_restarted_member_is_reached_at_once() {
    let mut cluster = Cluster::start(3, Setup::default());
    let away = cluster.follower();
    cluster.members[away].kill();
    let leader = cluster.leader();
    (1..=10).for_each(|id| cluster.members[leader].write(id));
    cluster.members[away].start(None);
    let started = Instant::now();
    eventually("it is reached", || cluster.members[away].state.has(10).then_some(()));
    let took = started.elapsed();
    assert!(took < Duration::from_secs(10), "it took {took:?}");
}

#[test]
fn a_member_with_an_older_disk_is_reported_and_the_others_continue() {
    let mut cluster = Cluster::start(3, Setup::default());
    let leader = cluster.leader();
    let away = cluster.follower();
    let third = (0..3).find(|place| ![leader, away].contains(place)).expect("three members");
    let wait_for = |cluster: &Cluster, place: usize, id: u64| {
        eventually("the follower has it", || cluster.members[place].state.has(id).then_some(()));
    };
    (1..=10).for_each(|id| cluster.members[leader].write(id));
    wait_for(&cluster, away, 10);
    cluster.members[away].shutdown();
    let copy = cluster.members[away].copy_log();
    cluster.members[away].start(None);
    cluster.members[leader].write(11);
    wait_for(&cluster, away, 11);
    // Without the third member, an entry is committed only after the follower has acknowledged it.
    cluster.members[third].kill();
    cluster.members[leader].write(12);
    cluster.members[third].start(None);
    wait_for(&cluster, third, 12);
    cluster.members[away].kill();
    cluster.members[away].restore(&copy);
    cluster.members[away].start(None);
    let lost = eventually("the member finds out", || cluster.members[away].status().outdated);
    assert!(lost.contains("has acknowledged entry"), "{lost}");
    assert_eq!(cluster.members[leader].status().outdated, None);
    cluster.members[away].kill();
    cluster.members[leader].write(13);
    assert_eq!(cluster.leader(), leader);
}

#[test]
fn a_leader_that_is_cut_off_is_replaced_and_follows_when_it_is_back() {
    let cluster = Cluster::start(3, Setup::default());
    let old = cluster.leader();
    let others: Vec<usize> = (0..3).filter(|place| *place != old).collect();
    cluster.members[old].write(1);
    let other_ids: Vec<MemberId> = others.iter().map(|place| cluster.members[*place].id).collect();
    cluster.net.isolate(cluster.members[old].id, &other_ids);
    // It may append this, but a quorum never has it.
    cluster.members[old].propose(2, b"lost or late");
    let new = cluster.leader_of(&others);
    cluster.members[new].write(3);
    eventually("the old leader knows that it does not lead", || {
        cluster.members[old].status().leader.is_none().then_some(())
    });
    assert_ne!(cluster.members[old].status().role, Role::Leader);
    assert!(!cluster.members[old].state.has(3));
    cluster.net.heal();
    cluster.leader();
    cluster.members[old].write(4);
    let ids = cluster.converge(3);
    let is_member = |id: &u64| [1, 2, 3, 4].contains(id);
    assert!(ids.iter().all(is_member) && ids.len() <= 4, "{ids:?}");
}

#[test]
fn a_follower_that_is_cut_off_does_not_depose_the_leader() {
    repeat_if_paused(|| {
        let cluster = Cluster::start(3, Setup::default());
        let leader = cluster.leader();
        let term = cluster.members[leader].status().term;
        let away = cluster.follower();
        let ids: Vec<MemberId> = cluster.members.iter().map(|member| member.id).collect();
        let others: Vec<MemberId> =
            ids.into_iter().filter(|id| *id != cluster.members[away].id).collect();
        cluster.net.isolate(cluster.members[away].id, &others);
        eventually("it notices", || cluster.members[away].status().leader.is_none().then_some(()));
        // Long enough for the member to ask for votes a few times.
        let until = Instant::now() + 2 * ELECTION;
        keep_writing(&cluster, leader, term, until)?;
        cluster.net.heal();
        cluster.converge(1);
        cluster.members[leader].check_leads(term)
    });
}

#[test]
fn a_member_of_another_cluster_is_refused() {
    repeat_if_paused(|| {
        let mut cluster = Cluster::start(3, Setup::default());
        let leader = cluster.leader();
        let term = cluster.members[leader].status().term;
        let away = cluster.follower();
        cluster.members[away].kill();
        // A member with the same ID, but of another cluster, takes its place.
        let setup = Setup { cluster_id: 0xbad, ..Setup::default() };
        let place = cluster.prepare_member(setup.clone());
        let dir = tempfile::tempdir().expect("a temporary folder");
        let id = cluster.members[away].id;
        cluster.members[place] =
            TestMember::new(id, dir.path().to_owned(), cluster.net.clone(), setup);
        let bootstrap = (1..=3).map(|id| member(id, true)).collect();
        cluster.members[place].start(Some(bootstrap));
        let until = Instant::now() + 3 * ELECTION;
        let writes = keep_writing(&cluster, leader, term, until);
        let stranger = cluster.members[place].status();
        assert_eq!((stranger.leader, stranger.commit_index), (None, LogIndex(0)));
        assert_eq!(cluster.members[place].state.count(), 0);
        cluster.members[place].kill();
        writes
    });
}

/// A transfer that is interrupted at any point leaves nothing behind that disturbs the next one.
#[test]
fn interrupted_snapshots_are_sent_again_and_leave_no_files() {
    let setup = Setup { snapshot_count: 20, catchup_entries: 5, ..Setup::default() };
    let mut cluster = Cluster::start(3, setup);
    let away = cluster.follower();
    let behind = cluster.members[away].status().last_index;
    cluster.members[away].kill();
    let leader = cluster.leader();
    let large = vec![3; 256 << 10];
    eventually("the log is purged", || {
        let id = cluster.new_id();
        cluster.members[leader].propose(id, &large);
        eventually("applied", || cluster.members[leader].state.has(id).then_some(()));
        let enough = cluster.members[leader].state.count() > 100;
        let status = cluster.members[leader].status();
        let purged = status.purged_index.entries_since(behind) > 10;
        (enough && purged).then_some(())
    });
    for _ in 0..3 {
        cluster.members[away].start(None);
        let state = cluster.members[away].state.clone();
        eventually("a transfer has begun", || {
            let begun = cluster.members[away].received_files() > 0;
            (begun || state.installs.load(Ordering::SeqCst) > 0).then_some(())
        });
        cluster.members[away].kill();
    }
    cluster.members[away].start(None);
    cluster.converge(100);
    assert!(cluster.members[away].state.installs.load(Ordering::SeqCst) > 0);
    eventually("no file is left", || (cluster.members[away].received_files() == 0).then_some(()));
}

#[test]
fn a_fault_of_the_state_machine_stops_the_member_and_the_others_go_on() {
    let cluster = Cluster::start(3, Setup::default());
    let broken = &cluster.members[cluster.leader()];
    broken.write(1);
    broken.state.broken.store(true, Ordering::SeqCst);
    broken.propose(2, b"x");
    let status = eventually("it stops", || {
        let status = broken.node().status().borrow().clone();
        (!status.running).then_some(status)
    });
    assert!(status.fault.expect("a fault").contains("broken on purpose"));
    let late = broken.wait(broken.node().read_index());
    assert!(matches!(late, Err(Error::Stopped { fault: Some(_) })), "{late:?}");
    let others: Vec<usize> =
        (0..3).filter(|place| cluster.members[*place].id != broken.id).collect();
    let leader = &cluster.members[cluster.leader_of(&others)];
    leader.write(3);
    assert!(leader.state.has(2), "it was committed before it was applied");
}

/// A task that was woken on the waiting thread, such as openraft's, must not wait with it.
#[test]
fn a_leader_whose_store_waits_for_its_disk_stays_leader() {
    repeat_if_paused(|| {
        let cluster = Cluster::start(3, Setup::default());
        let leader = &cluster.members[cluster.leader()];
        let term = leader.status().term;
        leader.write_as_leader(1, term)?;
        let stall = 2 * ELECTION;
        leader.state.stall.store(stall.as_millis() as u64, Ordering::SeqCst);
        let started = Instant::now();
        let mut last = 1;
        // The next entries wait behind the ones that are being applied.
        while started.elapsed() < 2 * stall {
            last += 1;
            leader.propose(last, b"x");
            std::thread::sleep(HEARTBEAT / 2);
        }
        leader.state.stall.store(0, Ordering::SeqCst);
        leader.write_as_leader(last + 1, term)?;
        assert!(leader.state.has(last));
        Ok(())
    });
}

#[test]
fn without_a_leader_a_read_index_fails_in_the_end() {
    let mut cluster = Cluster::prepare(3, Setup::default());
    let bootstrap = (1..=3).map(|id| member(id, true)).collect();
    cluster.members[0].start(Some(bootstrap));
    let only = &cluster.members[0];
    let started = Instant::now();
    let read = only.wait(only.node().read_index());
    assert!(matches!(read, Err(Error::NoLeader | Error::Timeout)), "{read:?}");
    assert!(started.elapsed() < DEADLINE);
}
