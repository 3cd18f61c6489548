//! Every partial partition of three and five members that leaves a connected majority.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Instant;

use kvd_base::ids::MemberId;

use crate::harness::{Cluster, DEADLINE, ELECTION, Setup, eventually};
use crate::pauses::{Deposed, keep_writing, repeat_if_paused};

/// Pairs of member indexes that can talk, the lower one first. The leader has index 0.
type Links = BTreeSet<(usize, usize)>;

fn pairs(size: usize) -> Vec<(usize, usize)> {
    let all = (0..size).flat_map(|a| (a + 1..size).map(move |b| (a, b)));
    all.collect()
}

/// Returns true if more than half of all members are linked to each other.
fn has_majority(links: &Links, size: usize) -> bool {
    (0_u32..1 << size).filter(|group| group.count_ones() as usize > size / 2).any(|group| {
        let within = |&(a, b): &(usize, usize)| group >> a & 1 == 1 && group >> b & 1 == 1;
        pairs(size).iter().filter(|pair| within(pair)).all(|pair| links.contains(pair))
    })
}

/// Returns the links under every numbering of the followers. The first stands for all of them.
fn numberings(links: &Links, size: usize) -> BTreeSet<Links> {
    let mut orders = vec![vec![0]];
    for _ in 1..size {
        let longer = |order: Vec<usize>| {
            let next = (1..size).filter(|place| !order.contains(place)).collect::<Vec<_>>();
            next.into_iter().map(move |place| [order.clone(), vec![place]].concat())
        };
        orders = orders.into_iter().flat_map(longer).collect();
    }
    let renumber = |order: Vec<usize>| {
        let pair = |&(a, b): &(usize, usize)| (order[a].min(order[b]), order[a].max(order[b]));
        links.iter().map(pair).collect()
    };
    orders.into_iter().map(renumber).collect()
}

/// Returns all networks that leave a majority, one of each kind.
fn partitions(size: usize) -> Vec<Links> {
    let pairs = pairs(size);
    let all = (0_u32..1 << pairs.len()).map(|set| -> Links {
        let links = pairs.iter().enumerate().filter(|(bit, _)| set >> bit & 1 == 1);
        links.map(|(_, pair)| *pair).collect()
    });
    all.filter(|links| has_majority(links, size))
        .filter(|links| numberings(links, size).first() == Some(links))
        .collect()
}

/// Cuts the network to `links`. A leader with a quorum must stay, and one without must be replaced.
fn survive(cluster: &Cluster, links: &Links) -> Result<(), Deposed> {
    let size = cluster.members.len();
    let old = cluster.leader();
    let mut places: Vec<usize> = (0..size).collect();
    places.swap(0, old);
    let id = |place: usize| cluster.members[places[place]].id;
    let leader = &cluster.members[old];
    let term = cluster.members[old].status().term;
    leader.write_as_leader(cluster.new_id(), term)?;
    let cut = pairs(size).into_iter().filter(|pair| !links.contains(pair));
    let started = Instant::now();
    cluster.net.cut_only(cut.map(|(a, b)| (id(a), id(b))));
    let followers = links.iter().filter(|(a, _)| *a == 0).count();
    if 2 * (followers + 1) > size {
        // Long enough for the others to ask for votes.
        keep_writing(cluster, old, term, started + 2 * ELECTION)?;
    } else {
        let others = || cluster.members.iter().filter(|member| member.id != leader.id);
        let new = eventually("another member leads", || {
            others().find(|member| {
                let status = member.status();
                status.term > term && status.leader == Some(member.id)
            })
        });
        // The first successor need not be the last, so only a lost proposal counts as a failure.
        let id = cluster.new_id();
        new.propose(id, b"x");
        let new_term = new.status().term;
        eventually("the command is applied", || {
            let has_given_up =
                started.elapsed() > DEADLINE / 2 && new.check_leads(new_term).is_err();
            if new.state.has(id) { Some(Ok(())) } else { has_given_up.then_some(Err(Deposed)) }
        })?;
        println!("{links:?}: a write after {:?}", started.elapsed());
    }
    cluster.net.heal();
    cluster.converge(1);
    Ok(())
}

fn survive_all(size: u64, at_once: usize) -> Result<(), Deposed> {
    let left = Mutex::new(partitions(size as usize));
    println!("{} partitions of {size} members", left.lock().expect("unbroken").len());
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..at_once).map(|_| {
            scope.spawn(|| {
                let cluster = Cluster::start(size, Setup::default());
                let next = || left.lock().expect("unbroken").pop();
                while let Some(links) = next() {
                    survive(&cluster, &links)
                        .inspect_err(|_| println!("deposed with {links:?}"))?;
                }
                Ok(())
            })
        }));
        // The scope passes on the panic of any thread that is not joined here.
        threads.into_iter().try_for_each(|thread| thread.join().expect("no assertion fails"))
    })
}

#[test]
fn three_members_survive_every_partition_that_leaves_a_majority() {
    repeat_if_paused(|| survive_all(3, 2));
}

#[test]
fn five_members_survive_every_partition_that_leaves_a_majority() {
    repeat_if_paused(|| survive_all(5, 8));
}

#[test]
fn a_leader_that_followers_cannot_dial_hands_over() {
    for blocked in [1, 2] {
        let cluster = Cluster::start(3, Setup::default());
        let leader = cluster.leader();
        let followers = [1, 2].map(|step| (leader + step) % 3);
        let links = followers.map(|place| (cluster.members[place].id, cluster.members[leader].id));
        cluster.net.cut_dialing(links.into_iter().take(blocked).collect());
        cluster.leader_of(&followers);
        for place in followers {
            cluster.members[place].write(cluster.new_id());
        }
    }
}

#[test]
fn a_follower_that_cannot_receive_entries_is_unreachable_and_names_no_leader() {
    let mut cluster = Cluster::prepare(3, Setup::default());
    // The probes take the only connection, because they start first.
    cluster.net.limit_dials(MemberId(2), MemberId(3), 1);
    cluster.begin_with_first_as_leader();
    let [old, new, follower] = &cluster.members[..] else {
        panic!("three members");
    };
    old.write(1);
    cluster.converge(1);
    old.wait(old.node().transfer_leadership(Some(new.id))).expect("handed over");
    new.write(2);
    eventually("both know of the blocked connection", || {
        let has_no_leader = follower.status().leader.is_none();
        (has_no_leader && new.node().connected_since(follower.id).is_none()).then_some(())
    });
    cluster.net.heal();
    assert_eq!(cluster.converge(2), [1, 2]);
    eventually("the follower is reachable", || new.node().connected_since(follower.id));
}

#[test]
fn a_leader_that_no_quorum_ever_acknowledges_stops_reporting_itself() {
    let mut cluster = Cluster::prepare(3, Setup::default());
    // The others do not support this level, so they vote for it, but get no entries or heartbeats.
    cluster.members[0].setup.protocol_level += 1;
    cluster.begin_with_first_as_leader();
    let elected = &cluster.members[0];
    eventually("it is elected", || elected.status().leader);
    cluster.net.isolate(elected.id, &[MemberId(2), MemberId(3)]);
    eventually("it reports no leader", || elected.status().leader.is_none().then_some(()));
}
