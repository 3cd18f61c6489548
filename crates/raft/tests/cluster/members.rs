//! Changes of members and of the leader.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use kvd_base::ids::{LogIndex, MemberId, Term};
use kvd_raft::disk::{Fault, FaultPoint, SimDisk};
use kvd_raft::{Change, Error, Role};
use tokio::task::coop;

use crate::failover::start_without_timeouts;
use crate::harness::{Cluster, DEADLINE, ELECTION, Setup, eventually, member};

#[test]
fn leadership_is_handed_over_quickly_and_by_one_term() {
    let cluster = start_without_timeouts(3);
    let old = &cluster.members[0];
    let term = old.status().term;
    let target = cluster.members[1].id;
    let transfer = old.node().transfer_leadership(Some(target));
    let new = old.wait(async { tokio::time::timeout(DEADLINE, transfer).await });
    assert_eq!(new.expect("it waits for no election timeout").expect("handed over"), target);
    assert_eq!(cluster.members[cluster.leader()].id, target);
    assert_eq!(old.status().term, Term(term.0 + 1));
    assert_ne!(old.status().role, Role::Leader);
    let again = old.wait(old.node().transfer_leadership(None));
    assert!(matches!(again, Err(Error::NotLeader { .. })), "{again:?}");
}

#[test]
fn writes_go_on_while_leadership_moves_around() {
    let cluster = Cluster::start(3, Setup::default());
    let mut next = 0;
    for _ in 0..5 {
        let leader = cluster.leader();
        for member in &cluster.members {
            for _ in 0..100 {
                next += 1;
                member.propose(next, b"x");
            }
        }
        let leader = &cluster.members[leader];
        leader.wait(leader.node().transfer_leadership(None)).expect("handed over");
    }
    // A proposal that was in flight on the old leader may be reported as failed, but none is lost.
    let reported: usize = cluster.running().map(|m| m.failures.lock().len()).sum();
    let ids = cluster.converge(next as usize - reported);
    assert!(ids.len() <= next as usize, "none is applied twice");
}

#[test]
fn a_single_member_cannot_hand_over() {
    let cluster = Cluster::start(1, Setup::default());
    let only = &cluster.members[cluster.leader()];
    let result = only.wait(only.node().transfer_leadership(None));
    assert!(matches!(result, Err(Error::Membership(_))), "{result:?}");
    only.write(1);
}

#[test]
fn the_last_voter_takes_writes_after_its_successor_was_removed_during_a_handover() {
    let cluster = Cluster::start(2, Setup::default());
    let leader = &cluster.members[cluster.leader()];
    let successor = cluster.members[cluster.follower()].id;
    let mut handover = leader.node().transfer_leadership(Some(successor));
    leader.wait(async {
        // Without a budget, the first poll checks the successor and stops at its probe.
        while coop::has_budget_remaining() {
            coop::consume_budget().await;
        }
        assert!((&mut handover).now_or_never().is_none());
    });
    leader.change(Change::Remove(successor)).expect("removed");
    assert!(leader.wait(handover).is_err());
    leader.write(1);
}

#[test]
fn a_third_voter_is_promoted_in_one_entry() {
    let cluster = Cluster::start(2, Setup::default());
    let leader = &cluster.members[cluster.leader()];
    leader.change(Change::Add(member(3, false))).expect("added");
    let index = leader.change(Change::Promote(MemberId(3))).expect("promoted");
    eventually("that entry has given the vote", || {
        let basis = leader.node().basis().ok()?;
        (basis.index() == index
            && leader.status().voters == [MemberId(1), MemberId(2), MemberId(3)])
        .then_some(())
    });
}

#[test]
fn a_learner_follows_is_promoted_votes_and_is_removed() {
    let mut cluster = Cluster::start(1, Setup::default());
    cluster.leader();
    (1..=10).for_each(|id| cluster.members[0].write(id));

    let place = cluster.prepare_member(Setup::default());
    cluster.members[place].start(None);
    let leader = &cluster.members[0];
    leader.change(Change::Add(member(2, false))).expect("added");
    cluster.converge(10);
    let learner = &cluster.members[place];
    eventually("it knows what it is", || (learner.status().role == Role::Learner).then_some(()));
    assert_eq!(
        (leader.status().voters, leader.status().learners),
        (vec![MemberId(1)], vec![MemberId(2)])
    );
    eventually("it has applied what it is", || {
        let members = learner.state.content.lock().members.clone();
        (members == [member(1, true), member(2, false)]).then_some(())
    });

    learner.write(11);
    leader.change(Change::Promote(MemberId(2))).expect("promoted");
    // The leader may publish the change after the learner has.
    eventually("it votes", || {
        (learner.status().voters == [MemberId(1), MemberId(2)]
            && leader.status().voters == [MemberId(1), MemberId(2)])
        .then_some(())
    });
    assert_eq!(learner.status().learners, [] as [MemberId; 0]);

    leader.wait(leader.node().transfer_leadership(Some(MemberId(2)))).expect("handed over");
    let refused = leader.change(Change::Remove(MemberId(1)));
    assert!(matches!(refused, Err(Error::NotLeader { leader: Some(MemberId(2)) })), "{refused:?}");
    // The old leader may publish the result of the election before the new one does.
    assert_eq!(cluster.leader(), place);
    learner.change(Change::Remove(MemberId(1))).expect("removed");
    eventually("it is alone", || (learner.status().voters == [MemberId(2)]).then_some(()));
    learner.write(12);
    let members = learner.state.content.lock().members.clone();
    assert_eq!(members, [member(2, true)]);
    let last = learner.change(Change::Remove(MemberId(2)));
    assert!(matches!(last, Err(Error::Membership(_))), "{last:?}");
}

#[test]
fn a_leader_that_removes_itself_is_replaced() {
    let cluster = Cluster::start(3, Setup::default());
    let old = cluster.leader();
    let id = cluster.members[old].id;
    let others: Vec<usize> = (0..3).filter(|place| *place != old).collect();
    cluster.members[old].change(Change::Remove(id)).expect("removed");
    let new = cluster.leader_of(&others);
    cluster.members[new].write(1);
    assert!(!cluster.members[new].status().voters.contains(&id));
}

#[test]
fn a_member_that_moves_is_reached_at_its_new_address() {
    let cluster = Cluster::start(3, Setup::default());
    let leader = &cluster.members[cluster.leader()];
    let id = cluster.members[cluster.follower()].id;
    let mut moved = member(id.0, true);
    moved.peer_urls = vec!["http://elsewhere:2380".into()];
    let peer_urls = moved.peer_urls.clone();
    leader.change(Change::Update { id, peer_urls }).expect("updated");
    leader.write(1);
    cluster.converge(1);
    let members = leader.state.content.lock().members.clone();
    assert!(members.contains(&moved));
    let unknown = leader.change(Change::Remove(MemberId(77)));
    assert!(matches!(unknown, Err(Error::Membership(_))), "{unknown:?}");
}

#[test]
fn a_member_with_a_vote_gets_it_when_it_has_caught_up_and_not_before() {
    let mut cluster = Cluster::start(1, Setup::default());
    cluster.leader();
    let place = cluster.prepare_member(Setup::default());
    let leader = &cluster.members[0];
    leader.change(Change::Add(member(2, true))).expect("added");
    let members = leader.state.content.lock().members.clone();
    assert_eq!(members, [member(1, true), member(2, true)]);
    // The second member does not run, but the cluster continues to work.
    leader.write(1);
    assert_eq!(leader.status().voters, [MemberId(1)]);
    cluster.members[place].start(None);
    let leader = &cluster.members[0];
    eventually("it votes", || (leader.status().voters == [MemberId(1), MemberId(2)]).then_some(()));
    leader.write(2);
    cluster.converge(2);
}

#[test]
fn a_change_with_an_outdated_basis_is_refused_and_writes_nothing() {
    let mut cluster = Cluster::start(1, Setup::default());
    cluster.leader();
    let leader = &cluster.members[0];
    leader.write(1);
    let old = leader.node().basis().expect("it leads");
    leader.change(Change::Add(member(2, false))).expect("added");
    let change = Change::Add(member(3, false));
    let refused = leader.wait(leader.node().change(&old, change));
    assert!(matches!(refused, Err(Error::Superseded)), "{refused:?}");
    let twice = leader.change(Change::Add(member(2, false)));
    assert!(matches!(twice, Err(Error::Membership(_))), "{twice:?}");
    let members = leader.state.content.lock().members.clone();
    assert_eq!(members, [member(1, true), member(2, false)]);
    cluster.members[0].kill();
    cluster.members[0].start(None);
    cluster.leader();
    assert_eq!(cluster.members[0].status().learners, [MemberId(2)]);
}

#[test]
fn a_removed_member_learns_of_it_also_when_it_was_down() {
    let mut cluster = Cluster::start(3, Setup::default());
    let leader = cluster.leader();
    let gone: Vec<usize> = (0..3).filter(|place| *place != leader).collect();
    let [up, down] = gone[..] else { unreachable!("three members") };
    let remove = |cluster: &Cluster, place: usize| {
        let id = cluster.members[place].id;
        cluster.members[leader].change(Change::Remove(id)).expect("removed");
        cluster.members[leader].state.removed.lock().insert(id);
    };
    remove(&cluster, up);
    eventually("it knows", || cluster.members[up].status().removed.then_some(()));
    cluster.members[down].kill();
    cluster.members[leader].kill();
    cluster.members[up].kill();
    cluster.members[leader].start(None);
    cluster.members[down].start(None);
    let leads = cluster.leader_of(&[leader, down]);
    assert!(!cluster.members[leads].status().removed);
}

#[test]
fn one_of_three_continues_alone_with_all_its_data_if_forced() {
    let mut cluster = Cluster::start(3, Setup::default());
    let leader = cluster.leader();
    (1..=20).for_each(|id| cluster.members[leader].write(id));
    cluster.converge(20);
    let lone = cluster.follower();
    for member in &mut cluster.members {
        member.kill();
    }
    for forced in [true, true, false] {
        cluster.members[lone].setup.force_new_cluster = forced;
        cluster.members[lone].start(None);
        cluster.leader_of(&[lone]);
        let member = &cluster.members[lone];
        assert_eq!(member.status().voters, [member.id]);
        let id = cluster.new_id();
        member.write(id);
        assert!(cluster.members[lone].state.has(20));
        cluster.members[lone].shutdown();
    }
    let members = cluster.members[lone].state.content.lock().members.clone();
    assert_eq!(members.len(), 1);
}

#[test]
fn a_third_member_elects_a_leader_before_it_has_any_entry() {
    let mut cluster = Cluster::start(2, Setup::default());
    let leader = cluster.leader();
    let third = cluster.prepare_member(Setup::default());
    cluster.members[leader].change(Change::Add(member(3, true))).expect("added");
    cluster.members[leader].write(1);
    cluster.members[leader].kill();
    cluster.members[third].start(None);
    cluster.members[cluster.leader()].write(2);
    assert_eq!(cluster.converge(2), [1, 2]);
}

#[test]
fn a_member_that_was_added_before_a_removal_votes_right_after_it() {
    let mut cluster = Cluster::start(3, Setup::default());
    let leader = cluster.leader();
    let replaced = (leader + 1) % 3;
    let fourth = cluster.prepare_member(Setup::default());
    cluster.members[replaced].kill();
    for change in [Change::Add(member(4, true)), Change::Remove(cluster.members[replaced].id)] {
        cluster.members[leader].change(change).expect("changed");
    }
    cluster.members[leader].kill();
    cluster.members[fourth].start(None);
    cluster.members[cluster.leader()].write(1);
    assert_eq!(cluster.converge(1), [1]);
}

#[test]
fn two_new_members_elect_a_leader_with_one_of_three_founders() {
    let mut cluster = Cluster::start(3, Setup::default());
    let leader = cluster.leader();
    for id in [4, 5] {
        cluster.members[leader].change(Change::Add(member(id, true))).expect("added");
    }
    cluster.members[leader].kill();
    cluster.members[(leader + 1) % 3].kill();
    for _ in 0..2 {
        let new = cluster.prepare_member(Setup::default());
        cluster.members[new].start(None);
    }
    cluster.members[cluster.leader()].write(1);
    assert_eq!(cluster.converge(1), [1]);
}

#[test]
fn a_fifth_voter_waits_if_the_vote_of_the_fourth_would_stop_the_cluster() {
    let mut cluster = Cluster::start(3, Setup::default());
    let follower = cluster.follower();
    cluster.members[follower].kill();
    let leader = &cluster.members[cluster.leader()];
    leader.change(Change::Add(member(4, true))).expect("added");
    let basis = eventually("the fourth is pending", || {
        (leader.status().learners == [MemberId(4)]).then(|| leader.node().basis().ok())?
    });
    let refused = leader.wait(leader.node().change(&basis, Change::Add(member(5, true))));
    assert!(matches!(refused, Err(Error::Superseded)), "{refused:?}");
    leader.write(1);
}

#[test]
fn a_member_with_slow_syncs_gets_its_vote_under_steady_writes() {
    let mut cluster = Cluster::prepare(2, Setup::default());
    let slow = SimDisk::new();
    slow.inject(FaultPoint::Sync, 0, Fault::Stall(Duration::from_millis(300)));
    cluster.members[0].disk = Arc::new(SimDisk::new());
    cluster.members[1].disk = Arc::new(slow);
    cluster.members[0].start(Some(vec![member(1, true)]));
    cluster.leader();
    cluster.members[1].start(None);
    let leader = &cluster.members[0];
    leader.change(Change::Add(member(2, true))).expect("added");
    eventually("it votes", || {
        leader.write(cluster.new_id());
        (leader.status().voters == [MemberId(1), MemberId(2)]).then_some(())
    });
}

#[test]
fn a_member_below_the_protocol_level_gets_no_data_and_no_vote() {
    let setup = Setup { protocol_level: kvd_api::PROTOCOL_LEVEL + 1, ..Setup::default() };
    let mut cluster = Cluster::start(1, setup);
    cluster.leader();
    let older = cluster.prepare_member(Setup::default());
    cluster.members[older].start(None);
    let leader = &cluster.members[0];
    leader.change(Change::Add(member(2, true))).expect("added");
    let end = Instant::now() + 2 * ELECTION;
    while Instant::now() < end {
        leader.write(cluster.new_id());
        assert_eq!(leader.status().voters, [MemberId(1)]);
        assert_eq!(cluster.members[older].status().last_index, LogIndex(0));
    }
}
