//! Members whose logs are torn or damaged, with crashes and partitions.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use kvd_base::ids::MemberId;
use kvd_raft::{Change, Damage, Role, wal};

use crate::failover::start_without_timeouts;
use crate::harness::{
    CLUSTER_ID, Cluster, DEADLINE, ELECTION, Setup, TestMember, eventually, member,
};

/// The command that is acknowledged and then damaged.
const VICTIM: u64 = 777;

/// Returns the segment that has the command `id`, its content, and the command's offset.
fn find(member: &TestMember, id: u64) -> Option<(PathBuf, Vec<u8>, usize)> {
    let command = format!("command {id}").into_bytes();
    let files = std::fs::read_dir(member.dir.join("wal")).expect("the log");
    files.map(|file| file.expect("a file").path()).find_map(|path| {
        let bytes = std::fs::read(&path).ok()?;
        let at = bytes.windows(command.len()).position(|it| it == command)?;
        Some((path, bytes, at))
    })
}

fn edit(member: &TestMember, id: u64, edit: fn(&mut Vec<u8>, usize)) {
    let (path, mut bytes, at) = find(member, id).expect("the log has the command");
    edit(&mut bytes, at);
    std::fs::write(path, bytes).expect("written");
}

fn flip(member: &TestMember) {
    edit(member, VICTIM, |bytes, at| bytes[at] ^= 1);
}

fn zero_the_page(member: &TestMember) {
    edit(member, VICTIM, |bytes, at| bytes[at / 4096 * 4096..][..4096].fill(0));
}

fn delete_the_log(member: &TestMember) {
    std::fs::remove_dir_all(member.dir.join("wal")).expect("removed");
}

fn delete_log_and_vote(member: &TestMember) {
    delete_the_log(member);
    std::fs::remove_file(member.dir.join("vote-copy")).expect("removed");
}

/// Lets two of three members acknowledge [`VICTIM`], while the third is down. Returns the indexes of the
/// leader, the follower and the third, and a function that takes the command out of a state machine.
fn acknowledge(cluster: &mut Cluster) -> ([usize; 3], impl Fn(&TestMember) + use<>) {
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let third = (leader + 2) % 3;
    cluster.members[leader].write(1);
    cluster.converge(1);
    let before = cluster.members[follower].state.content.lock().clone();
    cluster.members[third].kill();
    cluster.members[leader].write(VICTIM);
    let forget = move |member: &TestMember| *member.state.content.lock() = before.clone();
    ([leader, follower, third], forget)
}

/// Kills a member and waits until its threads write no more. They close the log, which a crash would not, so
/// the vote files are put back.
fn crash(member: &mut TestMember) {
    let paths = ["wal/vote", "vote-copy"].map(|name| member.dir.join(name));
    let votes = paths.map(|path| (std::fs::read(&path).expect("read"), path));
    member.kill();
    let lock = std::fs::File::open(member.dir.join("wal/LOCK")).expect("the lock");
    eventually("the log is closed", || lock.try_lock().ok());
    for (bytes, path) in votes {
        std::fs::write(path, bytes).expect("written");
    }
}

/// Checks that no running member leads during three election timeouts.
fn assert_no_leader(cluster: &Cluster) {
    let end = Instant::now() + 3 * ELECTION;
    while Instant::now() < end {
        assert!(cluster.running().all(|it| it.status().role != Role::Leader));
        std::thread::sleep(Duration::from_millis(10));
    }
}

fn assert_recovers(cluster: &Cluster, commands: &[u64]) {
    assert_eq!(cluster.converge(commands.len()), commands);
    eventually("no member is in doubt", || {
        cluster.running().all(|it| it.status().doubt.is_none()).then_some(())
    });
    assert!(cluster.running().all(|it| it.status().running && it.status().outdated.is_none()));
}

fn waits_for_the_member_that_has_the_entry(damage: fn(&TestMember)) {
    let mut cluster = Cluster::start(3, Setup::default());
    let ([leader, follower, third], forget) = acknowledge(&mut cluster);
    for place in [follower, leader] {
        crash(&mut cluster.members[place]);
        forget(&cluster.members[place]);
    }
    damage(&cluster.members[follower]);
    let founders = (1..=3).map(|id| member(id, true));
    cluster.members[follower].start(Some(founders.collect()));
    assert!(!cluster.members[follower].status().log_findings.is_empty());
    // The doubt outlives the damage.
    crash(&mut cluster.members[follower]);
    cluster.members[follower].start(None);
    cluster.members[third].start(None);
    assert_no_leader(&cluster);
    let doubt = cluster.members[follower].status().doubt.expect("in doubt");
    let awaited = format!("a response from {:x}", cluster.members[leader].id);
    assert!(doubt.ends_with(&awaited), "{doubt}");
    cluster.members[leader].start(None);
    assert_recovers(&cluster, &[1, VICTIM]);
}

#[test]
fn a_flipped_last_entry_is_not_lost() {
    waits_for_the_member_that_has_the_entry(flip);
}

#[test]
fn a_zeroed_last_page_is_not_lost() {
    waits_for_the_member_that_has_the_entry(zero_the_page);
}

#[test]
fn a_member_without_log_and_vote_waits_for_all_others() {
    waits_for_the_member_that_has_the_entry(delete_log_and_vote);
}

#[test]
fn a_member_without_log_vote_and_state_is_not_taken_for_a_new_one() {
    waits_for_the_member_that_has_the_entry(|member| {
        delete_log_and_vote(member);
        *member.state.content.lock() = Default::default();
    });
}

#[test]
fn the_leader_catches_up_a_log_that_went_back_in_its_term() {
    let mut cluster = Cluster::start(3, Setup::default());
    let ([leader, follower, _], forget) = acknowledge(&mut cluster);
    let term = cluster.members[leader].status().term;
    let mut commands = vec![1, VICTIM];
    for (id, damage) in [(2, flip as fn(&TestMember)), (3, zero_the_page), (4, delete_the_log)] {
        crash(&mut cluster.members[follower]);
        forget(&cluster.members[follower]);
        damage(&cluster.members[follower]);
        cluster.members[follower].start(None);
        assert_recovers(&cluster, &commands);
        cluster.members[leader].write(id);
        commands.push(id);
    }
    assert_eq!(cluster.members[leader].status().term, term);
}

#[test]
fn a_member_in_doubt_votes_for_a_log_that_has_its_entries() {
    let mut cluster = Cluster::start(3, Setup::default());
    let ([leader, follower, _], forget) = acknowledge(&mut cluster);
    crash(&mut cluster.members[follower]);
    crash(&mut cluster.members[leader]);
    forget(&cluster.members[follower]);
    flip(&cluster.members[follower]);
    cluster.members[follower].start(None);
    cluster.members[leader].start(None);
    assert_recovers(&cluster, &[1, VICTIM]);
}

#[test]
fn members_that_are_all_in_doubt_find_out_that_nothing_was_committed() {
    let mut cluster = Cluster::start(3, Setup::default());
    cluster.members[cluster.leader()].write(VICTIM);
    cluster.converge(1);
    cluster.members.iter_mut().for_each(crash);
    for member in &cluster.members {
        // A frame was begun at the offset of the end mark.
        edit(member, VICTIM, |bytes, _| {
            let end = bytes.windows(4).rposition(|it| it == b"KVDe");
            bytes[end.expect("an end mark")..][..40].fill(0x55);
        });
    }
    cluster.net.isolate(MemberId(1), &[MemberId(2), MemberId(3)]);
    cluster.members.iter_mut().for_each(|it| it.start(None));
    assert_no_leader(&cluster);
    cluster.net.heal();
    cluster.members[cluster.leader()].write(2);
    assert_recovers(&cluster, &[VICTIM, 2]);
}

#[test]
fn a_majority_that_has_lost_an_entry_refuses_until_it_is_forced() {
    let mut cluster = Cluster::start(3, Setup::default());
    let ([leader, follower, _], forget) = acknowledge(&mut cluster);
    for place in [follower, leader] {
        crash(&mut cluster.members[place]);
        forget(&cluster.members[place]);
        flip(&cluster.members[place]);
    }
    cluster.members.iter_mut().for_each(|it| it.start(None));
    assert_no_leader(&cluster);
    eventually("the member says why", || {
        let doubt = cluster.members[leader].status().doubt;
        doubt.filter(|doubt| doubt.contains("a majority has lost"))
    });
    cluster.members.iter_mut().for_each(crash);
    cluster.members[leader].setup.force_new_cluster = true;
    cluster.members[leader].start(None);
    cluster.members[leader].write(2);
    assert_recovers(&cluster, &[1, 2]);
}

#[test]
fn a_first_start_that_saved_only_its_vote_is_repeated() {
    for size in [1, 3] {
        let mut cluster = Cluster::prepare(size, Setup::default());
        for member in &cluster.members {
            let options = wal::Options::new(member.dir.join("wal"), CLUSTER_ID, member.id.0);
            let log = wal::Wal::open(options).expect("a fresh log");
            let vote = wal::Vote { term: 1, node: member.id.0, committed: false };
            log.save_vote(vote, Box::new(drop)).expect("queued");
            log.close().expect("written");
        }
        cluster.begin();
        cluster.members[cluster.leader()].write(1);
        assert_recovers(&cluster, &[1]);
    }
}

#[test]
fn a_leader_stops_instead_of_sending_a_damaged_entry() {
    let mut cluster = Cluster::start(3, Setup::default());
    cluster.members[0].write(1);
    cluster.converge(1);
    let third = cluster.follower();
    cluster.members[third].kill();
    // The leader keeps the next entries for the third member ready, and the last ones in memory. The victim
    // lies between them.
    let commands: Vec<u64> = (1000..1006).chain([VICTIM]).chain(1006..1012).collect();
    let writer = &cluster.members[(third + 1) % 3];
    for id in commands.iter().copied() {
        let mut command = format!("command {id}").into_bytes();
        command.resize(900_000, 0);
        writer.propose(id, &command);
        eventually("it is applied", || writer.state.has(id).then_some(()));
    }
    let commands = [&[1], &commands[..]].concat();
    cluster.converge(commands.len());
    // Without the follower, only this member can lead.
    let leader = cluster.leader();
    let follower = 3 - leader - third;
    cluster.members[follower].kill();
    flip(&cluster.members[leader]);
    let scrubbed = cluster.members[leader].node().scrub_log(&mut |_| true);
    assert!(scrubbed.is_err(), "{scrubbed:?}");
    cluster.members[third].start(None);
    let status = eventually("the leader stops", || {
        Some(cluster.members[leader].status()).filter(|status| !status.running)
    });
    assert_eq!(status.damage, Some(Damage::Log), "{status:?}");
    cluster.members[leader].kill();
    cluster.members[leader].start(None);
    cluster.members[follower].start(None);
    assert_recovers(&cluster, &commands);
}

#[test]
fn a_follower_that_is_sent_another_term_for_an_applied_index_stops() {
    let mut cluster = Cluster::start(3, Setup::default());
    let leader = cluster.leader();
    let follower = (leader + 1) % 3;
    let third = (leader + 2) % 3;
    cluster.members[leader].write(1);
    cluster.converge(1);
    crash(&mut cluster.members[third]);
    crash(&mut cluster.members[follower]);
    let copy = cluster.members[follower].copy_log();
    cluster.members[follower].start(None);
    cluster.members[cluster.leader()].write(VICTIM);
    cluster.converge(2);
    // No member runs that knows what the restored one had.
    crash(&mut cluster.members[leader]);
    crash(&mut cluster.members[follower]);
    cluster.members[follower].restore(&copy);
    cluster.members[follower].start(None);
    cluster.members[third].start(None);
    cluster.members[cluster.leader()].write(2);
    cluster.members[leader].start(None);
    let status = eventually("the old leader stops", || {
        Some(cluster.members[leader].status()).filter(|status| !status.running)
    });
    assert_eq!(status.damage, Some(Damage::Store), "{status:?}");
    assert!(!cluster.members[leader].state.has(2));
}

#[test]
fn a_member_that_has_learned_of_a_loss_elects_no_leader_while_it_stops() {
    let mut cluster = Cluster::start(3, Setup::default());
    let leader = cluster.leader();
    let (outdated, third) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.members[leader].write(1);
    cluster.converge(1);
    crash(&mut cluster.members[third]);
    let member = &cluster.members[outdated];
    member.wait(async { member.node().learn_loss("its disk was emptied".into()) });
    crash(&mut cluster.members[leader]);
    cluster.members[third].start(None);
    assert_no_leader(&cluster);
}

#[test]
fn a_reverted_member_believes_a_leader_that_joined_later_unless_it_was_recovered() {
    // With this timeout, no pause lets a founder take over.
    let mut cluster = Cluster::prepare(2, Setup { election: 20 * ELECTION, ..Setup::default() });
    cluster.begin_with_first_as_leader();
    let leader = cluster.leader();
    let reverted = grow(&mut cluster, leader);
    cluster.members[reverted].shutdown();
    let image = cluster.members[reverted].copy_log();
    cluster.members[reverted].start(None);
    let leader = cluster.leader();
    let late = grow(&mut cluster, leader);
    eventually("the new member leads", || {
        let leader = &cluster.members[cluster.leader()];
        leader.wait(leader.node().transfer_leadership(Some(cluster.members[late].id))).ok()
    });
    cluster.members[late].write(1);
    let written = cluster.members[late].status().applied_index;
    let id = cluster.members[reverted].id;
    eventually("the write is acknowledged", || {
        cluster.members[late].node().matched_index(id).filter(|index| *index >= written)
    });
    cluster.members[reverted].shutdown();
    cluster.net.isolate(id, &[cluster.members[0].id, cluster.members[1].id]);
    cluster.members[reverted].restore(&image);
    cluster.members[reverted].setup.was_recovered = true;
    cluster.members[reverted].start(None);
    let term = cluster.members[late].status().term;
    eventually("it follows", || (cluster.members[reverted].status().term >= term).then_some(()));
    // Leave time for a probe and for reporting the loss. A slow machine cannot make this fail.
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert_eq!(cluster.members[reverted].status().outdated, None);

    cluster.members[reverted].shutdown();
    cluster.members[reverted].restore(&image);
    cluster.members[reverted].setup.was_recovered = false;
    cluster.members[reverted].start(None);
    eventually("it learns of the loss", || cluster.members[reverted].status().outdated);
}

/// Adds a voter, starts it, and waits until it votes.
fn grow(cluster: &mut Cluster, leader: usize) -> usize {
    let place = cluster.prepare_member(Setup::default());
    cluster.members[place].start(None);
    let id = cluster.members[place].id;
    cluster.members[leader].change(Change::Add(member(id.0, true))).expect("added");
    eventually("it votes", || cluster.members[place].status().voters.contains(&id).then_some(()));
    place
}

/// Lets the leader and the newcomers alone acknowledge [`VICTIM`]. Then the leader loses its state.
fn founders_wait_for_newcomers(founders: u64, newcomers: usize, damage: fn(&TestMember)) {
    let mut cluster = Cluster::start(founders, Setup::default());
    let leader = cluster.leader();
    let added = Vec::from_iter((0..newcomers).map(|_| grow(&mut cluster, leader)));
    let others = Vec::from_iter((0..founders as usize).filter(|place| *place != leader));
    others.iter().for_each(|place| crash(&mut cluster.members[*place]));
    cluster.members[leader].write(VICTIM);
    for place in added.iter().chain([&leader]) {
        crash(&mut cluster.members[*place]);
    }
    damage(&cluster.members[leader]);
    cluster.members[leader].state = Default::default();
    let flags = (1..=founders).map(|id| member(id, true));
    cluster.members[leader].start(Some(flags.collect()));
    others.iter().for_each(|place| cluster.members[*place].start(None));
    assert_no_leader(&cluster);
    added.iter().for_each(|place| cluster.members[*place].start(None));
    assert_recovers(&cluster, &[VICTIM]);
}

#[test]
fn a_founder_without_log_and_state_asks_the_voters_of_today() {
    founders_wait_for_newcomers(3, 2, delete_the_log);
    founders_wait_for_newcomers(3, 2, delete_log_and_vote);
}

#[test]
fn a_sole_founder_does_not_take_itself_for_the_only_copy() {
    founders_wait_for_newcomers(1, 2, delete_the_log);
    founders_wait_for_newcomers(1, 2, delete_log_and_vote);
}

#[test]
fn a_member_in_doubt_does_not_wait_for_a_removed_one() {
    let mut cluster = Cluster::start(4, Setup::default());
    let leader = cluster.leader();
    let [damaged, removed] = [1, 2].map(|step| (leader + step) % 4);
    cluster.members[removed].kill();
    let removal = Change::Remove(cluster.members[removed].id);
    cluster.members[leader].change(removal).expect("removed");
    cluster.members[leader].write(1);
    crash(&mut cluster.members[damaged]);
    delete_log_and_vote(&cluster.members[damaged]);
    cluster.members[damaged].state = Default::default();
    cluster.members[damaged].start(Some((1..=4).map(|id| member(id, true)).collect()));
    assert_recovers(&cluster, &[1]);
}

/// Lets the leader of four founders send the entry that adds a voter to that voter alone, and then stops all
/// five. Members 1 to 3 do not know the newcomer, whose index is [`NEWCOMER`].
fn cluster_with_an_unknown_voter() -> Cluster {
    let mut cluster = start_without_timeouts(4);
    cluster.members[1..].iter_mut().for_each(crash);
    cluster.prepare_member(cluster.members[0].setup.clone());
    cluster.members[NEWCOMER].start(None);
    let id = cluster.members[NEWCOMER].id;
    let node = cluster.members[0].node();
    let basis = node.basis().expect("the leader");
    cluster.members[0].wait(async {
        let arrival = tokio::time::timeout(DEADLINE, async {
            while !cluster.members[NEWCOMER].status().voters.contains(&id) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        });
        tokio::select! {
            result = node.change(&basis, Change::Add(member(id.0, true))) => panic!("{result:?}"),
            result = arrival => result.expect("the newcomer gets the entry"),
        }
    });
    eventually("the newcomer logs the entry", || {
        let status = cluster.members[NEWCOMER].status();
        (status.last_index == cluster.members[0].status().last_index).then_some(())
    });
    cluster.members[NEWCOMER].kill();
    cluster.members[0].kill();
    cluster.members.iter_mut().for_each(|it| it.setup = Setup::default());
    cluster
}

const NEWCOMER: usize = 4;

fn term_of(cluster: &Cluster, place: usize) -> u64 {
    cluster.members[place].status().term.0
}

#[test]
fn an_unknown_voter_requests_no_vote_before_a_majority_knows_it() {
    let mut cluster = cluster_with_an_unknown_voter();
    let [witness, abstainer] = [1, 2];
    // Without pre-votes, the newcomer campaigns even if it cannot win.
    cluster.members[NEWCOMER].setup.pre_vote = false;
    cluster.members[witness].start(None);
    cluster.members[NEWCOMER].start(None);
    let term = term_of(&cluster, witness);
    let first_campaign = term_of(&cluster, NEWCOMER).max(term) + 1;
    eventually("it has campaigned twice", || {
        (term_of(&cluster, NEWCOMER) > first_campaign + 1).then_some(())
    });
    assert_eq!(term_of(&cluster, witness), term, "the witness was asked for its vote");

    // A member in doubt completes the majority for the introduction, but elects nobody.
    delete_the_log(&cluster.members[abstainer]);
    cluster.members[abstainer].start(None);
    eventually("the witness is asked for its vote", || {
        (term_of(&cluster, witness) > term).then_some(())
    });

    // The introduction outlasts a crash and the log, so the witness now waits for the newcomer too.
    cluster.members[NEWCOMER].kill();
    crash(&mut cluster.members[witness]);
    delete_the_log(&cluster.members[witness]);
    cluster.members[witness].start(None);
    let awaited = format!(", {:x}", cluster.members[NEWCOMER].id);
    eventually("the witness asks the newcomer", || {
        cluster.members[witness].status().doubt.filter(|doubt| doubt.ends_with(&awaited))
    });
}

#[test]
fn an_unknown_voter_is_elected_if_no_other_member_can_be() {
    let mut cluster = cluster_with_an_unknown_voter();
    for place in [1, 2, NEWCOMER] {
        cluster.members[place].start(None);
    }
    cluster.members[cluster.leader()].write(5);
    assert_recovers(&cluster, &[1, 2, 3, 4, 5]);
}
