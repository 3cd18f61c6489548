//! Members of the old cluster return after a restore or `--force-new-cluster` that kept the cluster ID.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::{Member, binary};
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{printed, programs};

const FLAGS: [&str; 1] = ["--strict-reconfig-check=false"];
const REFUSED: &str = "was restored from a different state";

fn released(program: &str) -> Result<PathBuf> {
    Ok(programs::released()?.join(program))
}

/// Returns `--initial-cluster` for the first `count` members.
fn founders(cluster: &Cluster, count: usize) -> String {
    cluster.initial_cluster().split(',').take(count).collect::<Vec<_>>().join(",")
}

/// Prepares `size` members, and starts the first `count` of them as a cluster.
async fn found(size: usize, count: usize) -> Result<Cluster> {
    let mut cluster = Cluster::prepare(size, &FLAGS)?;
    let flag = format!("--initial-cluster={}", founders(&cluster, count));
    for index in 0..count {
        cluster.members[index].add_arguments(&[&flag]);
        cluster.spawn(index)?;
    }
    for member in &mut cluster.members[..count] {
        member.wait_ready(DEADLINE).await?;
    }
    Ok(cluster)
}

async fn kvctl(member: &Member, arguments: &str) -> Result<String> {
    let line = format!("kvctl {arguments}");
    wait::until(&line, DEADLINE, || async { printed::at(member, &line) }).await
}

async fn join(cluster: &mut Cluster, through: usize, index: usize) -> Result<()> {
    let joiner = &cluster.members[index];
    let add = format!("member add {} --peer-urls={}", joiner.name(), joiner.peer_url());
    let settings = kvctl(&cluster.members[through], &add).await?;
    printed::add_settings(&mut cluster.members[index], &settings);
    cluster.restart(index).await?;
    kvctl(&cluster.members[index], "put joined yes").await?;
    Ok(())
}

async fn remove(cluster: &mut Cluster, through: usize, index: usize) -> Result<()> {
    let id = cluster.members[index].status().await?.header.context("a header")?.member_id;
    cluster.members[index].kill()?;
    kvctl(&cluster.members[through], &format!("member remove {id:x}")).await?;
    Ok(())
}

/// Saves a snapshot in which `state` is `good`, and then writes `bad` to it.
async fn save_and_spoil(cluster: &Cluster) -> Result<()> {
    let member = &cluster.members[0];
    kvctl(member, "put state good").await?;
    kvctl(member, &format!("snapshot save {}", cluster.folder().join("good.db").display())).await?;
    for _ in 0..20 {
        wait::until("a write", DEADLINE, || member.put("state", "bad")).await?;
    }
    Ok(())
}

fn kill_all(cluster: &mut Cluster) -> Result<()> {
    cluster.members.iter_mut().filter(|member| member.pid().is_some()).try_for_each(Member::kill)
}

/// Restores a member with the old token, as one of `count` founders, and starts it.
fn restore(cluster: &mut Cluster, index: usize, count: usize, kvutl: &Path) -> Result<()> {
    restore_data(cluster, index, count, kvutl)?;
    cluster.spawn(index)
}

fn restore_data(cluster: &Cluster, index: usize, count: usize, kvutl: &Path) -> Result<()> {
    let member = &cluster.members[index];
    fs::remove_dir_all(member.data_dir())?;
    let line = format!(
        "{} snapshot restore {} --data-dir={} --name={} --initial-advertise-peer-urls={} \
         --initial-cluster={} --initial-cluster-token=test",
        kvutl.display(),
        cluster.folder().join("good.db").display(),
        member.data_dir().display(),
        member.name(),
        member.peer_url(),
        founders(cluster, count)
    );
    printed::succeed(&mut printed::shell(&line)?)?;
    Ok(())
}

async fn force(cluster: &mut Cluster, index: usize) -> Result<()> {
    cluster.members[index].add_arguments(&["--force-new-cluster"]);
    cluster.restart(index).await?;
    cluster.members[index].add_arguments(&["--force-new-cluster=false"]);
    Ok(())
}

/// Checks that the members accept writes, and have the recovered data.
async fn check_good(members: &[Member]) -> Result<()> {
    for member in members {
        kvctl(member, "put after yes").await?;
        let state = kvctl(member, "get state --print-value-only").await?;
        ensure!(state == "good\n", "{} has {state}", member.name());
    }
    Ok(())
}

/// Restarts the members one at a time with `program`.
async fn roll(cluster: &mut Cluster, indexes: &[usize], program: Option<&Path>) -> Result<()> {
    for &index in indexes {
        cluster.members[index].terminate(DEADLINE).await?;
        cluster.members[index].set_program(program);
        cluster.restart(index).await?;
        check_good(&cluster.members[index..=index]).await?;
    }
    Ok(())
}

/// The old member, which runs `old_program`, has joined in place of a founder, and has removed another one.
async fn restore_beside_an_old_joiner(old_program: Option<&Path>) -> Result<()> {
    let mut cluster = found(3, 3).await?;
    remove(&mut cluster, 0, 2).await?;
    fs::remove_dir_all(cluster.members[2].data_dir())?;
    cluster.members[2].set_program(old_program);
    join(&mut cluster, 0, 2).await?;
    save_and_spoil(&cluster).await?;
    remove(&mut cluster, 1, 0).await?;
    cluster.members[2].cut_log(DEADLINE).await?;
    kill_all(&mut cluster)?;

    (0..2).try_for_each(|index| restore(&mut cluster, index, 3, &binary("kvutl")?))?;
    cluster.spawn(2)?;
    check_good(&cluster.members[..2]).await?;
    cluster.members[1].wait_log(REFUSED, DEADLINE).await?;
    cluster.members[1].wait_log("is not a member of this member's cluster", DEADLINE).await?;

    // Only the old member can answer at first. It has removed the first member, and knows the second.
    for (victim, other) in [(0, 1), (1, 0)] {
        for index in [victim, other] {
            cluster.members[index].terminate(DEADLINE).await?;
        }
        fs::remove_dir_all(cluster.members[victim].data_dir().join("member/store"))?;
        cluster.spawn(victim)?;
        cluster.members[victim].wait_log("the store is not repaired", DEADLINE).await?;
        cluster.spawn(other)?;
        check_good(&cluster.members[..2]).await?;
    }
    cluster.members[2].status().await.context("the old member must keep running")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_joiner_neither_leads_nor_repairs_a_restored_cluster() -> Result<()> {
    restore_beside_an_old_joiner(None).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn an_old_joiner_of_the_last_release_neither_leads_nor_repairs_it() -> Result<()> {
    restore_beside_an_old_joiner(Some(&released("kvd")?)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_joiner_does_not_repair_a_store_that_is_lost_before_its_first_start() -> Result<()> {
    let mut cluster = found(3, 3).await?;
    remove(&mut cluster, 0, 2).await?;
    fs::remove_dir_all(cluster.members[2].data_dir())?;
    join(&mut cluster, 0, 2).await?;
    save_and_spoil(&cluster).await?;
    cluster.members[2].terminate(DEADLINE).await?;
    kill_all(&mut cluster)?;

    cluster.spawn(2)?;
    wait::until("the old member", DEADLINE, || cluster.members[2].status()).await?;
    restore_data(&cluster, 0, 3, &binary("kvutl")?)?;
    fs::remove_dir_all(cluster.members[0].data_dir().join("member/store"))?;
    cluster.spawn(0)?;
    cluster.members[0].wait_log("the store is not repaired", DEADLINE).await?;
    restore(&mut cluster, 1, 3, &binary("kvutl")?)?;
    check_good(&cluster.members[..2]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_single_restored_member_refuses_the_joiners_of_its_earlier_restore() -> Result<()> {
    let mut cluster = found(3, 1).await?;
    save_and_spoil(&cluster).await?;
    for joiner in [1, 2] {
        kill_all(&mut cluster)?;
        restore(&mut cluster, 0, 1, &binary("kvutl")?)?;
        join(&mut cluster, 0, joiner).await?;
    }
    cluster.spawn(1)?;
    cluster.members[0].wait_log(REFUSED, DEADLINE).await?;
    check_good(&cluster.members[..1]).await?;
    check_good(&cluster.members[2..]).await
}

/// All members but the survivor run `program`. The survivor expels `m1` and `m2`, and has never known `m3`.
/// `m4` joins the recovered cluster.
async fn force_beside_old_members(program: Option<&Path>) -> Result<Cluster> {
    let mut cluster = found(5, 3).await?;
    for member in &mut cluster.members[1..] {
        member.set_program(program);
    }
    kvctl(&cluster.members[0], "put state good").await?;
    cluster.members[0].terminate(DEADLINE).await?;
    join(&mut cluster, 1, 3).await?;
    kvctl(&cluster.members[3], "put state bad").await?;
    kill_all(&mut cluster)?;

    force(&mut cluster, 0).await?;
    join(&mut cluster, 0, 4).await?;
    cluster.spawn(3)?;
    cluster.members[0].wait_log(REFUSED, DEADLINE).await?;
    cluster.spawn(1)?;
    cluster.members[1].wait_exit(DEADLINE).await?;
    ensure!(cluster.members[1].log().contains("permanently removed"));
    check_good(&cluster.members[..1]).await?;
    check_good(&cluster.members[4..]).await?;
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_forced_start_expels_known_members_and_refuses_the_others() -> Result<()> {
    let mut cluster = force_beside_old_members(None).await?;
    // The survivor of the second recovery has missed the addition of `m2`.
    fs::remove_dir_all(cluster.members[1].data_dir())?;
    fs::remove_dir_all(cluster.members[2].data_dir())?;
    join(&mut cluster, 0, 1).await?;
    cluster.members[4].terminate(DEADLINE).await?;
    join(&mut cluster, 0, 2).await?;
    kvctl(&cluster.members[2], "put state bad").await?;
    kill_all(&mut cluster)?;

    force(&mut cluster, 4).await?;
    cluster.spawn(2)?;
    cluster.members[4].wait_log(REFUSED, DEADLINE).await?;
    cluster.spawn(0)?;
    cluster.members[0].wait_exit(DEADLINE).await?;
    check_good(&cluster.members[4..]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn the_last_release_carries_the_incarnation_through_a_join_and_a_rollback() -> Result<()> {
    let last_release = released("kvd")?;
    let mut cluster = force_beside_old_members(Some(&last_release)).await?;
    cluster.members[3].kill()?;
    roll(&mut cluster, &[4], None).await?;
    roll(&mut cluster, &[0, 4], Some(&last_release)).await?;
    roll(&mut cluster, &[4, 0], None).await?;
    cluster.spawn(3)?;
    cluster.members[0].wait_log(REFUSED, DEADLINE).await?;
    check_good(&cluster.members[..1]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn a_cluster_that_the_last_release_has_recovered_can_be_upgraded() -> Result<()> {
    let last_release = released("kvd")?;
    let mut cluster = found(4, 3).await?;
    save_and_spoil(&cluster).await?;
    kill_all(&mut cluster)?;
    for member in &mut cluster.members {
        member.set_program(Some(&last_release));
    }
    // One machine already has the new kvutl.
    for (index, kvutl) in (0..).zip([released("kvutl")?, released("kvutl")?, binary("kvutl")?]) {
        restore(&mut cluster, index, 3, &kvutl)?;
    }
    check_good(&cluster.members[..3]).await?;
    roll(&mut cluster, &[0, 1, 2], None).await?;

    kill_all(&mut cluster)?;
    cluster.members[0].set_program(Some(&last_release));
    force(&mut cluster, 0).await?;
    join(&mut cluster, 0, 3).await?;
    roll(&mut cluster, &[3, 0], None).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn an_upgraded_follower_of_a_restored_cluster_accepts_a_quota() -> Result<()> {
    let mut cluster = found(3, 3).await?;
    save_and_spoil(&cluster).await?;
    kill_all(&mut cluster)?;
    for index in 0..3 {
        cluster.members[index].set_program(Some(&released("kvd")?));
        restore(&mut cluster, index, 3, &released("kvutl")?)?;
    }
    check_good(&cluster.members).await?;
    cluster.move_leader(0).await?;
    roll(&mut cluster, &[2], None).await?;
    kvctl(&cluster.members[2], "quota set app/ --keys=1").await?;
    Ok(())
}
