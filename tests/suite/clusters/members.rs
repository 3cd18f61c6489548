//! Members that join and leave: the requests that the cluster serves during a change, and the
//! changes that it refuses.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::{
    Member as Record, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, RangeRequest,
};
use kvd_tests::cluster::{Cluster, READY_DEADLINE};
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::printed;
use kvd_tests::relay::Network;
use kvd_tests::requests::{self, put};
use kvd_tests::require;
use kvd_tests::wait;
use kvd_tests::workload::{Histories, Options, SHORT_TIMEOUT, Workload, read_back, verify};
use tonic::{Code, Status};

use crate::writers::Writers;

const AGREE: Duration = Duration::from_secs(30);
/// Turns off the check that a member has been reachable for five seconds.
const LENIENT: [&str; 1] = ["--strict-reconfig-check=false"];

async fn list(member: &Member) -> Result<Vec<Record>> {
    let request = MemberListRequest { linearizable: true };
    let reply = member.cluster().await?.member_list(request).await?;
    Ok(reply.into_inner().members)
}

async fn add(at: &Member, url: &str, is_learner: bool) -> Result<Record, Status> {
    let mut cluster = at.cluster().await.map_err(|e| Status::aborted(e.to_string()))?;
    let request = MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner };
    let reply = cluster.member_add(request).await?.into_inner();
    let header = reply.header.unwrap_or_default();
    assert_eq!(header.revision, 0, "this service has no revision in its headers");
    Ok(reply.member.unwrap_or_default())
}

async fn remove(at: &Member, id: u64) -> Result<Vec<Record>, Status> {
    let mut cluster = at.cluster().await.map_err(|e| Status::aborted(e.to_string()))?;
    let reply = cluster.member_remove(MemberRemoveRequest { id }).await?;
    Ok(reply.into_inner().members)
}

async fn promote(at: &Member, id: u64) -> Result<(), Status> {
    let mut cluster = at.cluster().await.map_err(|e| Status::aborted(e.to_string()))?;
    cluster.member_promote(MemberPromoteRequest { id }).await?;
    Ok(())
}

async fn id_of(member: &Member) -> Result<u64> {
    Ok(member.status().await?.header.context("a header")?.member_id)
}

/// Returns the `--initial-cluster` of a member that joins these.
fn names<'a>(members: impl IntoIterator<Item = &'a Member>) -> String {
    let entry = |member: &Member| format!("{}={}", member.name(), member.peer_url());
    members.into_iter().map(entry).collect::<Vec<_>>().join(",")
}

/// Starts the first three members as a cluster. Returns their `--initial-cluster`.
async fn start_first_three(cluster: &mut Cluster) -> Result<String> {
    let initial = names(&cluster.members[..3]);
    for member in &mut cluster.members[..3] {
        member.start(&initial)?;
    }
    for member in &mut cluster.members[..3] {
        member.wait_ready(READY_DEADLINE).await?;
    }
    Ok(initial)
}

/// Adds member `place`, which does not run, through member `at`. Then starts it.
async fn grow(cluster: &mut Cluster, at: usize, place: usize) -> Result<()> {
    let url = cluster.members[place].peer_url();
    add(&cluster.members[at], &url, false).await?;
    let running = cluster.members.iter().filter(|member| member.pid().is_some());
    let mut initial = names(running);
    initial += &format!(",{}", names([&cluster.members[place]]));
    let member = &mut cluster.members[place];
    member.add_arguments(&["--initial-cluster-state", "existing"]);
    member.start(&initial)?;
    member.wait_ready(READY_DEADLINE).await
}

/// Removes member `place` through member `at`, and waits until it has ended by itself.
async fn shrink(cluster: &mut Cluster, at: usize, place: usize) -> Result<()> {
    let id = id_of(&cluster.members[place]).await?;
    wait::until("it is removed", AGREE, || async {
        match remove(&cluster.members[at], id).await {
            Err(status) if status.code() == Code::NotFound => Ok(()),
            // On a busy machine, the leader may not find a successor in time. Then nothing is
            // changed.
            Err(status) => Err(status.into()),
            Ok(left) => {
                require!(left.iter().all(|member| member.id != id), "{left:?}");
                Ok(())
            }
        }
    })
    .await?;
    let member = &mut cluster.members[place];
    let status = member.wait_exit(AGREE).await?;
    ensure!(status.success(), "it ended with {status}: {}", member.log());
    ensure!(member.log().contains("permanently removed from the cluster"));
    Ok(())
}

#[tokio::test]
async fn a_cluster_grows_to_five_and_shrinks_to_one_under_load_without_a_failed_request()
-> Result<()> {
    let mut cluster = Cluster::prepare(5, &LENIENT)?;
    let first = names([&cluster.members[0]]);
    cluster.members[0].start(&first)?;
    cluster.members[0].wait_ready(READY_DEADLINE).await?;
    let urls: Vec<String> = cluster.members.iter().map(Member::client_url).collect();
    let options = Options {
        clients: 4,
        keys: 8,
        seed: 5,
        operations: 1_000,
        pause: Duration::from_millis(5),
        patience: SHORT_TIMEOUT,
    };
    let workload = Workload::start(&urls, &options)?;
    let writers = Writers::start(urls, 4, Duration::from_secs(10));
    for place in 1..5 {
        grow(&mut cluster, place - 1, place).await?;
        if place % 2 == 0 {
            cluster.equal_hashes(AGREE).await?;
        }
    }
    let members = list(&cluster.members[4]).await?;
    ensure!(members.len() == 5, "{members:?}");
    ensure!(members.iter().all(|member| !member.client_ur_ls.is_empty()));
    // Each round removes the current leader.
    while cluster.members.iter().filter(|member| member.pid().is_some()).count() > 1 {
        let leader = cluster.leader().await?;
        let running = (0..5).filter(|place| cluster.members[*place].pid().is_some());
        let places: Vec<usize> = running.filter(|place| *place != leader).collect();
        shrink(&mut cluster, places[0], leader).await?;
    }
    let last = cluster.leader().await?;
    let written = writers.finish().await?;
    let mut histories = workload.finish(&Histories::new()).await?;
    let member = &cluster.members[last];
    let mut kv = member.kv().await?;
    for (number, value) in written.iter().enumerate() {
        let request = requests::get(format!("writer/{number}"));
        let kvs = kv.range(request).await?.into_inner().decode_kvs()?;
        let pair = kvs.first().context("the key is there")?;
        ensure!(*pair.value == *value.to_string().as_bytes(), "{pair:?}, not {value}");
    }
    read_back(&mut histories, &member.client_url()).await?;
    verify(&histories)?;
    ensure!(list(member).await?.len() == 1);
    Ok(())
}

#[tokio::test]
async fn a_learner_is_added_serves_what_it_may_and_is_promoted() -> Result<()> {
    let mut cluster = Cluster::prepare(2, &LENIENT)?;
    // The client is nearer to the learner than the leader is.
    let network = Network::between(&mut cluster, Duration::from_millis(20)).await?;
    let first = names([&cluster.members[0]]);
    cluster.members[0].start(&first)?;
    cluster.members[0].wait_ready(READY_DEADLINE).await?;
    let url = cluster.members[1].peer_url();
    cluster.members[0].kv().await?.put(put("a", "1")).await?;
    let learner = add(&cluster.members[0], &url, true).await?;
    ensure!(learner.is_learner && learner.name.is_empty(), "{learner:?}");
    let early = promote(&cluster.members[0], learner.id).await.expect_err("it has nothing yet");
    ensure!(early.message().contains("in sync with leader"), "{early}");
    let second = add(&cluster.members[0], "http://127.0.0.1:1", true)
        .await
        .expect_err("one learner is enough");
    ensure!(second.message() == "etcdserver: too many learner members in cluster", "{second}");

    let initial = names(&cluster.members);
    cluster.members[1].add_arguments(&["--initial-cluster-state", "existing"]);
    cluster.members[1].start(&initial)?;
    network.meet(&cluster);
    cluster.members[1].wait_ready(READY_DEADLINE).await?;
    let request = |serializable| RangeRequest { serializable, ..requests::get("a") };
    let mut kv = cluster.members[1].kv().await?;
    let reply = kv.range(request(true)).await?.into_inner();
    ensure!(reply.count == 1, "{reply:?}");
    let refused = kv.range(request(false)).await.expect_err("a learner does not");
    ensure!(refused.message() == "etcdserver: rpc not supported for learner", "{refused}");
    ensure!(cluster.members[1].status().await?.is_learner);

    wait::until("it is promoted", AGREE, || async {
        Ok(promote(&cluster.members[0], learner.id).await?)
    })
    .await?;
    // The leader waits for the member to learn of its vote, but not for long.
    if cluster.members[0].log().contains("has not caught up") {
        wait::until("it has its vote", AGREE, || async {
            ensure!(!cluster.members[1].status().await?.is_learner);
            Ok(())
        })
        .await?;
    }
    kv.range(request(false)).await?;
    let again = promote(&cluster.members[1], learner.id).await.expect_err("it is none any more");
    ensure!(again.message() == "etcdserver: can only promote a learner member", "{again}");
    let members = list(&cluster.members[1]).await?;
    ensure!(members.iter().all(|member| !member.is_learner), "{members:?}");
    Ok(())
}

#[tokio::test]
async fn the_second_member_does_not_stop_the_first_while_it_is_not_started() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let twin = add(member, &member.peer_url(), true).await.expect_err("the URL is in use");
    ensure!(twin.message() == "etcdserver: Peer URLs already exists", "{twin}");
    let added = add(member, "http://127.0.0.1:1", false).await?;
    member.kv().await?.put(put("a", "1")).await?;
    let third = add(member, "http://127.0.0.1:2", false)
        .await
        .expect_err("the second has not been started");
    ensure!(third.code() == Code::Unknown, "{third}");
    ensure!(third.message().contains("not enough started members"), "{third}");
    let malformed = add(member, "foo", false).await.expect_err("it is no URL");
    ensure!(malformed.code() == Code::InvalidArgument, "{malformed}");
    remove(member, added.id).await?;
    let again = remove(member, added.id).await.expect_err("it is gone");
    ensure!(again.code() == Code::NotFound, "{again}");
    let only = remove(member, id_of(member).await?).await.expect_err("somebody must stay");
    ensure!(only.message().contains("not enough started members"), "{only}");
    Ok(())
}

#[tokio::test]
async fn a_member_whose_disk_is_gone_is_replaced_under_load() -> Result<()> {
    let mut cluster = Cluster::start(3, &LENIENT).await?;
    let leader = cluster.leader().await?;
    let place = (leader + 1) % 3;
    let staying = (0..3).filter(|at| *at != place);
    let urls: Vec<String> = staying.map(|at| cluster.members[at].client_url()).collect();
    let workload = Workload::start(
        &urls,
        &Options {
            clients: 4,
            keys: 4,
            seed: 5,
            operations: 1_600,
            pause: Duration::from_millis(5),
            patience: SHORT_TIMEOUT,
        },
    )?;
    let id = id_of(&cluster.members[place]).await?;
    cluster.members[place].kill()?;
    std::fs::remove_dir_all(cluster.members[place].data_dir())?;
    wait::until("the old one is removed", AGREE, || async {
        match remove(&cluster.members[leader], id).await {
            Err(status) if status.code() == Code::NotFound => Ok(()),
            other => other.map(drop).map_err(Into::into),
        }
    })
    .await?;
    grow(&mut cluster, leader, place).await?;
    let member = &cluster.members[place];
    ensure!(id_of(member).await? != id, "IDs are never reused");
    let mut histories = workload.finish(&Histories::new()).await?;
    read_back(&mut histories, &member.client_url()).await?;
    verify(&histories)?;
    cluster.equal_hashes(AGREE).await?;
    ensure!(list(&cluster.members[leader]).await?.len() == 3);
    Ok(())
}

#[tokio::test]
async fn a_member_that_was_down_when_it_was_removed_learns_of_it_and_does_not_come_back()
-> Result<()> {
    let mut cluster = Cluster::start(3, &LENIENT).await?;
    let leader = cluster.leader().await?;
    let gone = (leader + 1) % 3;
    let id = id_of(&cluster.members[gone]).await?;
    cluster.members[gone].kill()?;
    remove(&cluster.members[leader], id).await?;
    let initial = cluster.initial_cluster().to_owned();
    let member = &mut cluster.members[gone];
    member.start(&initial)?;
    let status = member.wait_exit(AGREE).await?;
    ensure!(status.success(), "it ended with {status}");
    ensure!(member.log().contains("permanently removed from the cluster"));
    member.start(&initial)?;
    let status = member.wait_exit(AGREE).await?;
    ensure!(!status.success(), "its data is refused");
    ensure!(member.log().contains("IDs are never reused"), "{}", member.log());
    let log = member.log();
    ensure!(list(&cluster.members[leader]).await?.len() == 2);

    let line = printed::command(&log, "kvctl member add")?;
    let variables = printed::at(&cluster.members[leader], line)?;
    std::fs::remove_dir_all(cluster.members[gone].data_dir())?;
    printed::add_settings(&mut cluster.members[gone], &variables);
    cluster.restart(gone).await?;
    ensure!(id_of(&cluster.members[gone]).await? != id);
    Ok(())
}

#[tokio::test]
async fn who_joins_with_what_does_not_fit_is_told_which_entry() -> Result<()> {
    let mut cluster = Cluster::prepare(4, &LENIENT)?;
    let initial = start_first_three(&mut cluster).await?;
    let refused = async |member: &mut Member, initial: &str, text: &str| -> Result<()> {
        member.start(initial)?;
        let status = member.wait_exit(AGREE).await?;
        ensure!(!status.success(), "it must not start: {}", member.log());
        ensure!(member.log().contains(text), "no {text:?} in {}", member.log());
        Ok(())
    };
    let all = names(&cluster.members);
    let newcomer = &mut cluster.members[3];
    newcomer.add_arguments(&["--initial-cluster-state", "existing"]);
    refused(newcomer, &all, "member count is unequal").await?;
    let url = newcomer.peer_url();
    ensure!(newcomer.log().contains(&url), "it names the entry: {}", newcomer.log());
    add(&cluster.members[0], &url, false).await?;
    let stale = names(&cluster.members[1..]);
    refused(&mut cluster.members[3], &stale, "is missing from --initial-cluster").await?;
    let wrong = format!("{stale},m0=http://127.0.0.1:9");
    refused(&mut cluster.members[3], &wrong, "m0=http://127.0.0.1:9").await?;
    cluster.members[3].start(&all)?;
    cluster.members[3].wait_ready(READY_DEADLINE).await?;

    // The disk is lost: the member can start neither with the initial cluster nor as a new member.
    let lost = 2;
    let id = id_of(&cluster.members[lost]).await?;
    cluster.members[lost].kill()?;
    std::fs::remove_dir_all(cluster.members[lost].data_dir())?;
    refused(&mut cluster.members[lost], &initial, "has already been bootstrapped").await?;
    let log = cluster.members[lost].log();
    let by_id = printed::command(&log, "kvctl member replace")?;
    assert_eq!(by_id, format!("kvctl member replace {id:x}"));
    cluster.members[lost].add_arguments(&["--initial-cluster-state", "existing"]);
    refused(&mut cluster.members[lost], &all, "has been started before").await?;
    let log = cluster.members[lost].log();
    let by_name = printed::command(&log, "kvctl member replace")?;
    let flags = wait::until("the replacement", AGREE, || async {
        printed::at(&cluster.members[0], by_name)
    })
    .await?;
    printed::add_settings(&mut cluster.members[lost], &flags);
    cluster.members[lost].start(&all)?;
    cluster.members[lost].wait_ready(READY_DEADLINE).await?;
    cluster.equal_hashes(AGREE).await?;

    // Start a member on the data of another one.
    cluster.members[0].kill()?;
    cluster.members[1].kill()?;
    let first = cluster.members[0].data_dir();
    let second = cluster.members[1].data_dir();
    let aside = first.with_extension("aside");
    std::fs::rename(&first, &aside)?;
    std::fs::rename(&second, &first)?;
    refused(&mut cluster.members[0], &initial, "this is the data of member").await?;
    std::fs::rename(&first, &second)?;
    std::fs::rename(&aside, &first)?;
    cluster.restart(0).await?;
    cluster.restart(1).await?;
    cluster.equal_hashes(AGREE).await?;
    Ok(())
}

#[tokio::test]
async fn a_member_joins_although_the_first_of_the_others_is_silent() -> Result<()> {
    let mut cluster = Cluster::prepare(4, &LENIENT)?;
    cluster.members.sort_by_key(Member::peer_url);
    start_first_three(&mut cluster).await?;
    add(&cluster.members[1], &cluster.members[3].peer_url(), true).await?;
    cluster.members[0].pause()?;
    let all = names(&cluster.members);
    let newcomer = &mut cluster.members[3];
    newcomer.add_arguments(&["--initial-cluster-state", "existing"]);
    newcomer.start(&all)?;
    // Waiting for each answer of the silent member would take 20 s or more.
    newcomer.wait_ready(Duration::from_secs(19)).await
}

#[tokio::test]
async fn one_member_goes_on_alone_with_all_data_when_the_quorum_is_lost_for_good() -> Result<()> {
    let mut cluster = Cluster::start(3, &LENIENT).await?;
    let mut kv = cluster.members[0].kv().await?;
    for number in 0..50 {
        kv.put(put(&format!("k/{number}"), "v")).await?;
    }
    let before = cluster.equal_hashes(AGREE).await?;
    for member in &mut cluster.members {
        member.kill()?;
    }
    let initial = cluster.initial_cluster().to_owned();
    let member = &mut cluster.members[1];
    member.add_arguments(&["--force-new-cluster"]);
    member.start(&initial)?;
    member.wait_ready(READY_DEADLINE).await?;
    let after = member.hash_kv(before.hash_revision).await?;
    ensure!(after.hash == before.hash, "{after:?}, not {before:?}");
    ensure!(list(member).await?.len() == 1);
    member.kv().await?.put(put("alone", "1")).await?;
    member.kill()?;
    member.add_arguments(&["--force-new-cluster=false"]);
    member.start(&initial)?;
    member.wait_ready(READY_DEADLINE).await?;
    member.kv().await?.put(put("alone", "2")).await?;
    Ok(())
}

#[tokio::test]
async fn force_new_cluster_acts_once_until_a_start_without_it() -> Result<()> {
    let mut cluster = Cluster::start(1, &LENIENT).await?;
    let absent = Member::new("absent", &cluster.folder().join("absent"))?;
    let add = ["member", "add", "absent", "--learner", "--peer-urls"];
    for (flag, members, adds) in [
        ("true", 1, true),
        ("true", 2, false),
        ("true", 2, false),
        ("false", 2, false),
        ("true", 1, false),
    ] {
        cluster.members[0].kill()?;
        cluster.members[0].add_arguments(&[&format!("--force-new-cluster={flag}")]);
        cluster.restart(0).await?;
        let member = &cluster.members[0];
        ensure!(list(member).await?.len() == members, "{}", member.log());
        let warns = member.log().contains("--force-new-cluster is ignored");
        ensure!(warns == (flag == "true" && members == 2));
        if adds {
            Kvctl::of(member).succeed(&[&add[..], &[&absent.peer_url()]].concat())?;
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_leader_killed_while_members_change_leaves_one_story() -> Result<()> {
    let mut cluster = Cluster::start(3, &LENIENT).await?;
    for round in 0..4_u16 {
        let leader = cluster.leader().await?;
        let at = &cluster.members[(leader + 1) % 3];
        let url = format!("http://127.0.0.1:{}", 1 + round);
        let mut client = at.cluster().await?;
        let changing = tokio::spawn(async move {
            let request = MemberAddRequest { peer_ur_ls: vec![url], is_learner: false };
            client.member_add(request).await
        });
        tokio::time::sleep(Duration::from_millis(u64::from(round) * 3)).await;
        cluster.members[leader].kill()?;
        let outcome = changing.await?;
        cluster.restart(leader).await?;
        let members = wait::until("all tell the same", AGREE, || async {
            let first = list(&cluster.members[0]).await?;
            for member in &cluster.members {
                let other = list(member).await?;
                ensure!(other == first, "{other:?}, not {first:?}");
            }
            Ok(first)
        })
        .await?;
        if let Ok(reply) = outcome {
            let id = reply.into_inner().member.unwrap_or_default().id;
            ensure!(members.iter().any(|member| member.id == id), "{members:?}");
        }
        let strangers = members.iter().filter(|member| member.name.is_empty());
        for stranger in strangers {
            let removing = wait::until("it goes", AGREE, || async {
                match remove(&cluster.members[0], stranger.id).await {
                    Err(error) if error.code() != Code::NotFound => Err(error.into()),
                    _ => Ok(()),
                }
            });
            removing.await?;
        }
        ensure!(list(&cluster.members[0]).await?.len() == 3);
    }
    cluster.equal_hashes(AGREE).await?;
    Ok(())
}

#[tokio::test]
async fn a_member_removed_before_it_heard_from_anybody_learns_of_it() -> Result<()> {
    let mut cluster = Cluster::prepare(2, &LENIENT)?;
    let first = names([&cluster.members[0]]);
    cluster.members[0].start(&first)?;
    cluster.members[0].wait_ready(READY_DEADLINE).await?;
    let url = cluster.members[1].peer_url();
    let added = add(&cluster.members[0], &url, false).await?;
    let both = names(&cluster.members);
    // No other member can reach it, because nothing listens on its advertised port.
    let member = &mut cluster.members[1];
    member.add_arguments(&["--initial-cluster-state", "existing"]);
    member.add_arguments(&["--listen-peer-urls", "http://127.0.0.1:0"]);
    member.start(&both)?;
    cluster.members[1].wait_log("starting a member", AGREE).await?;
    cluster.members[1].kill()?;
    remove(&cluster.members[0], added.id).await?;
    // A restart ignores `--initial-cluster`. The member asks those that it was told of when it
    // joined.
    let alone = names([&cluster.members[1]]);
    cluster.members[1].start(&alone)?;
    let member = &mut cluster.members[1];
    let status = member.wait_exit(AGREE).await?;
    ensure!(status.success(), "it ended with {status}: {}", member.log());
    ensure!(member.log().contains("permanently removed from the cluster"), "{}", member.log());
    // Another start must fail instead of ignoring the removal.
    cluster.members[1].start(&alone)?;
    let member = &mut cluster.members[1];
    let status = member.wait_exit(AGREE).await?;
    ensure!(
        !status.success() && member.log().contains("move the data directory away"),
        "{status}: {}",
        member.log()
    );
    Ok(())
}

#[tokio::test]
async fn another_token_at_a_restart_is_ignored_and_said() -> Result<()> {
    let mut cluster = Cluster::start(1, &[]).await?;
    cluster.members[0].kv().await?.put(put("a", "1")).await?;
    cluster.members[0].kill()?;
    cluster.members[0].add_arguments(&["--initial-cluster-token", "another"]);
    cluster.restart(0).await?;
    let member = &cluster.members[0];
    ensure!(member.log().contains("--initial-cluster-token is ignored"), "{}", member.log());
    let request = requests::get("a");
    let reply = member.kv().await?.range(request).await?.into_inner();
    ensure!(reply.count == 1, "{reply:?}");
    Ok(())
}

#[tokio::test]
async fn the_peer_port_answers_tools_as_etcds_does() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    member.kv().await?.put(put("a", "1")).await?;
    let ask = |path, body| http::request(&member.peer_address(), "GET", path, body);
    let hash = ask("/members/hashkv", "{\"revision\":2}")?;
    let expected = member.hash_kv(2).await?;
    let answer = hash.json()?;
    ensure!(answer["hash"] == expected.hash, "{answer}, not {expected:?}");
    ensure!(answer["hash_revision"] == 2, "{answer}");
    ensure!(hash.headers.contains("X-Etcd-Cluster-Id: "), "{hash:?}");
    let future = ask("/members/hashkv", "{\"revision\":9}")?;
    ensure!(future.status == 400 && future.body.contains("future"), "{future:?}");
    let downgrade = ask("/downgrade/enabled", "")?;
    ensure!((downgrade.status, &*downgrade.body) == (200, "false"), "{downgrade:?}");
    Ok(())
}

/// Version 0.1.0 did not record that the flag has acted.
#[tokio::test]
async fn force_new_cluster_from_before_the_upgrade_expels_no_running_member() -> Result<()> {
    let mut cluster = Cluster::start(3, &LENIENT).await?;
    cluster.members[0].terminate(Duration::from_secs(30)).await?;
    std::fs::remove_file(cluster.members[0].data_dir().join("member/armed"))?;
    cluster.members[0].add_arguments(&["--force-new-cluster"]);
    cluster.restart(0).await?;
    let member = &cluster.members[0];
    ensure!(list(member).await?.len() == 3);
    ensure!(member.log().contains("--force-new-cluster is ignored"));
    Ok(())
}

#[tokio::test]
async fn force_new_cluster_that_is_ignored_does_not_revive_a_retired_member() -> Result<()> {
    let mut cluster = Cluster::start(3, &LENIENT).await?;
    cluster.members[0].terminate(Duration::from_secs(30)).await?;
    let member_dir = cluster.members[0].data_dir().join("member");
    std::fs::rename(member_dir.join("armed"), member_dir.join("removed"))?;
    cluster.members[0].add_arguments(&["--force-new-cluster"]);
    cluster.spawn(0)?;
    cluster.members[0].wait_exit(Duration::from_secs(30)).await?;
    ensure!(cluster.members[0].log().contains("--force-new-cluster is ignored"));
    ensure!(member_dir.join("removed").exists());
    Ok(())
}

#[tokio::test]
async fn a_second_process_keeps_the_record_of_force_new_cluster() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let record = cluster.members[0].data_dir().join("member/forced");
    std::fs::write(&record, "")?;
    let mut second = Member::new("m0", &cluster.folder().join("m0"))?;
    second.start(&format!("m0={}", second.peer_url()))?;
    second.wait_exit(Duration::from_secs(30)).await?;
    ensure!(second.log().contains("is in use") && record.exists(), "{}", second.log());
    Ok(())
}
