//! Whom a member believes after a recovery or a failed join: leftovers of an old cluster, and new leaders.

use std::sync::atomic::Ordering;

use futures_util::{StreamExt, stream};
use kvd_api::pb::kvdpeerpb as pb;
use kvd_api::pb::kvdpeerpb::peer_client::PeerClient;
use kvd_api::pb::kvdpeerpb::snapshot_part::Part;
use kvd_base::ids::MemberId;
use kvd_raft::{Change, Damage};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::harness::{Cluster, HEARTBEAT, Setup, eventually, member};
use crate::snapshots::request_from;

/// The leader of the old cluster, which the test plays.
const LEFTOVER: u64 = 9;
const VOTE: Option<pb::Vote> =
    Some(pb::Vote { term: 50, node_id: Some(LEFTOVER), committed: true });
/// An entry of the old cluster, at an index where the new cluster has committed another one.
const CONFLICTING: Option<pb::LogId> = Some(pb::LogId { term: 40, index: 2 });
/// An entry of the old cluster beyond the end of the new cluster's log.
const LATER: Option<pb::LogId> = Some(pb::LogId { term: 50, index: 1_000 });

fn start_alone(was_recovered: bool) -> Cluster {
    let cluster = Cluster::start(1, Setup { was_recovered, ..Setup::default() });
    (1..=3).for_each(|id| cluster.members[0].write(id));
    cluster
}

async fn connect(cluster: &Cluster) -> PeerClient<Channel> {
    let endpoint = Endpoint::try_from(cluster.net.url(MemberId(1))).expect("a URL");
    PeerClient::new(endpoint.connect().await.expect("connected"))
}

fn heartbeat(cluster: &Cluster, prev: Option<pb::LogId>) -> Result<(), Status> {
    let append = pb::AppendRequest { vote: VOTE, prev, committed: LATER, ..Default::default() };
    let appends = request_from(LEFTOVER, stream::iter([append]).chain(stream::pending()));
    cluster.members[0].wait(async {
        connect(cluster).await.append(appends).await?.into_inner().message().await?;
        Ok(())
    })
}

fn snapshot(cluster: &Cluster, membership_log_id: Option<pb::LogId>) -> Result<(), Status> {
    let position = pb::Position { applied: LATER, membership_log_id, ..Default::default() };
    snapshot_at(cluster, position)
}

fn snapshot_at(cluster: &Cluster, position: pb::Position) -> Result<(), Status> {
    let header = pb::SnapshotHeader { vote: VOTE, position: Some(position), ..Default::default() };
    let parts =
        [Part::Header(header), Part::End(true)].map(|it| pb::SnapshotPart { part: Some(it) });
    cluster.members[0].wait(async {
        connect(cluster).await.snapshot(request_from(LEFTOVER, stream::iter(parts))).await?;
        Ok(())
    })
}

#[track_caller]
fn assert_refused(answer: Result<(), Status>) {
    let refusal = answer.expect_err("refused");
    assert!(refusal.message().contains("the receiver was recovered"), "{refusal}");
}

/// Checks that the leftover's requests are refused even if they conflict with nothing.
fn assert_leftover_has_no_effect(cluster: &Cluster) {
    let survivor = &cluster.members[0];
    assert_refused(heartbeat(cluster, None));
    assert_refused(snapshot(cluster, LATER));
    let vote = request_from(LEFTOVER, pb::VoteRequest { vote: VOTE, ..Default::default() });
    assert_refused(
        survivor.wait(async { connect(cluster).await.request_vote(vote).await.map(drop) }),
    );
    survivor.write(4);
    assert_eq!(survivor.state.ids(), [1, 2, 3, 4]);
    assert!(survivor.status().term.0 < 50);
}

#[test]
fn a_recovered_member_refuses_an_unknown_leader_that_contradicts_it() {
    let mut cluster = start_alone(true);
    assert_refused(heartbeat(&cluster, CONFLICTING));
    assert_leftover_has_no_effect(&cluster);

    cluster.members[0].kill();
    cluster.members[0].start(None);
    cluster.members[0].write(5);
    assert_refused(heartbeat(&cluster, CONFLICTING));
}

#[test]
fn a_recovered_member_refuses_a_snapshot_whose_membership_contradicts_it() {
    let cluster = start_alone(true);
    assert_refused(snapshot(&cluster, CONFLICTING));
    assert_leftover_has_no_effect(&cluster);
}

#[test]
fn a_recovered_member_refuses_a_later_snapshot_that_lists_a_member_it_has_removed() {
    const EXPELLED: u64 = 2;
    let ids = vec![1, EXPELLED, LEFTOVER];
    let nodes = ids.iter().map(|id| pb::Node { id: *id, ..Default::default() }).collect();
    let membership = Some(pb::Membership { configs: vec![pb::VoterSet { ids }], nodes });
    let position = |applied| pb::Position {
        applied,
        membership_log_id: applied,
        membership: membership.clone(),
    };
    let cluster = start_alone(true);
    cluster.members[0].state.removed.lock().insert(MemberId(EXPELLED));

    // A snapshot from before the removal contradicts nothing.
    let status = cluster.members[0].status();
    let earlier = pb::LogId { term: status.term.0, index: status.applied_index.0 - 1 };
    snapshot_at(&cluster, position(Some(earlier))).expect("it is only outdated");

    let cluster = start_alone(true);
    cluster.members[0].state.removed.lock().insert(MemberId(EXPELLED));
    assert_refused(snapshot_at(&cluster, position(LATER)));
    assert_leftover_has_no_effect(&cluster);
}

#[test]
fn a_recovered_member_does_not_pass_on_the_commit_index_of_a_leftover() {
    let mut cluster = Cluster::prepare(2, Setup { was_recovered: true, ..Setup::default() });
    // The second member cannot ask for votes, so the first one wins every election.
    cluster.net.cut_dialing([(MemberId(2), MemberId(1))].into());
    cluster.begin();
    cluster.members[0].write(1);
    cluster.converge(1);
    heartbeat(&cluster, None).expect("it conflicts with nothing");
    eventually("it leads again", || {
        let status = cluster.members[0].status();
        (status.term.0 > 50 && status.leader == Some(MemberId(1))).then_some(())
    });
    cluster.members[0].write(2);
    assert_eq!(cluster.converge(2), [1, 2]);
}

#[test]
fn a_member_that_was_not_recovered_stops_for_an_unknown_leader_that_contradicts_it() {
    let cluster = start_alone(false);
    heartbeat(&cluster, CONFLICTING).expect_err("refused");
    assert_eq!(cluster.members[0].status().damage, Some(Damage::Store));
}

#[test]
fn a_recovered_member_stops_for_a_known_leader_that_contradicts_it() {
    let cluster = start_alone(true);
    cluster.members[0].change(Change::Add(member(LEFTOVER, false))).expect("added");
    cluster.members[0].write(4);
    heartbeat(&cluster, CONFLICTING).expect_err("refused");
    assert_eq!(cluster.members[0].status().damage, Some(Damage::Store));
}

fn short_log() -> Setup {
    Setup { snapshot_count: 5, catchup_entries: 1, ..Setup::default() }
}

/// Writes until the leader has purged every entry that it has now. Returns the number of commands.
fn purge(cluster: &Cluster, leader: usize) -> usize {
    let leader = &cluster.members[leader];
    let last_index = leader.status().last_index;
    eventually("the log is purged", || {
        leader.write(cluster.new_id());
        (leader.status().purged_index > last_index).then(|| leader.state.count())
    })
}

#[test]
fn a_recovered_member_and_a_joiner_accept_the_snapshot_of_a_leader_that_they_do_not_know() {
    let setup = Setup { was_recovered: true, ..short_log() };
    let mut cluster = Cluster::start(3, setup.clone());
    cluster.members[cluster.leader()].write(1);
    cluster.converge(1);
    let absent = cluster.follower();
    cluster.members[absent].kill();
    let late = cluster.prepare_member(short_log());
    let late_id = cluster.members[late].id;
    cluster.members[cluster.leader()].change(Change::Add(member(late_id.0, true))).expect("added");
    cluster.members[late].start(None);
    eventually("the new member leads", || {
        let leader = &cluster.members[cluster.leader()];
        leader.wait(leader.node().transfer_leadership(Some(late_id))).ok()
    });
    let joiner = cluster.prepare_member(setup);
    let joiner_id = cluster.members[joiner].id;
    cluster.members[cluster.leader()]
        .change(Change::Add(member(joiner_id.0, false)))
        .expect("added");
    let count = purge(&cluster, late);
    // Only the unknown member can reach these two.
    let founders = (1..=3).map(MemberId);
    let receivers = [cluster.members[absent].id, joiner_id];
    cluster.net.cut_only(founders.flat_map(|founder| receivers.map(|id| (founder, id))));
    for place in [absent, joiner] {
        cluster.members[place].start(None);
    }
    eventually("both have installed a snapshot", || {
        // A pause may have let a founder take over.
        let leader = cluster.running().find(|it| it.status().leader == Some(it.id))?;
        if leader.id != late_id {
            leader.wait(leader.node().transfer_leadership(Some(late_id))).ok()?;
        }
        let states = [absent, joiner].map(|place| &cluster.members[place].state);
        let has_all = states.iter().all(|state| state.count() >= count);
        (has_all && states.iter().all(|it| it.installs.load(Ordering::SeqCst) > 0)).then_some(())
    });
}

#[test]
fn a_learner_may_retry_with_an_empty_disk_until_it_has_stored_something() {
    let mut cluster = Cluster::start(1, short_log());
    cluster.members[0].write(1);
    let count = purge(&cluster, 0);
    let learner = cluster.prepare_member(Setup { free_bytes: |_| Some(0), ..short_log() });
    cluster.members[0].change(Change::Add(member(2, false))).expect("added");
    cluster.members[learner].start(None);
    eventually("it follows", || cluster.members[learner].status().leader);
    // Leave time for answered heartbeats. A slow machine cannot make this fail.
    std::thread::sleep(10 * HEARTBEAT);
    assert_eq!(cluster.members[learner].state.count(), 0);

    let replace_disk = |cluster: &mut Cluster, name: &str| {
        let learner = &mut cluster.members[learner];
        learner.kill();
        learner.dir.set_file_name(name);
        learner.state = Default::default();
        learner.setup = short_log();
        learner.start(None);
    };
    replace_disk(&mut cluster, "larger");
    cluster.converge(count);
    cluster.members[0].write(2);
    let written = cluster.members[0].status().applied_index;
    eventually("the write is acknowledged", || {
        cluster.members[0].node().matched_index(MemberId(2)).filter(|index| *index >= written)
    });
    assert_eq!(cluster.members[learner].status().outdated, None);

    replace_disk(&mut cluster, "emptied");
    eventually("it learns of the loss", || cluster.members[learner].status().outdated);
}
