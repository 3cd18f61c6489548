//! `kvctl lock` and `kvctl elect` notice when they lose their key, and only then.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::binary;
use kvd_tests::process::Process;
use kvd_tests::{printed, wait};
use rustix::process::Signal;

const PATIENCE: Duration = Duration::from_secs(60);
const LOST: &str = "Error: the lock was lost while the command ran";
const DELETE: &str = "kvctl del --prefix jobs/";
/// A command that runs until the file `done` exists.
const JOB: &str = "echo started; until [ -e done ]; do sleep 0.1; done";

fn start(cluster: &Cluster, arguments: &[&str]) -> Result<Process> {
    let mut command = Command::new(binary("kvctl")?);
    command
        .env("KVCTL_ENDPOINTS", cluster.client_urls().join(","))
        .current_dir(cluster.folder())
        .args(arguments);
    Process::start(command, cluster.folder(), arguments[0])
}

/// Runs `script` under the lock `jobs`, and waits until it prints `started`.
async fn hold(cluster: &Cluster, ttl: &str, script: &str) -> Result<Process> {
    let mut holder = start(
        cluster,
        &["lock", "--ttl", ttl, "jobs", "--", "sh", "-c", script],
    )?;
    holder.wait_log("started", PATIENCE).await?;
    Ok(holder)
}

async fn expect_failure(process: &mut Process, message: &str) -> Result<()> {
    let status = process.wait_exit(PATIENCE).await?;
    let log = process.log();
    ensure!(
        status.code() == Some(1) && log.contains(message),
        "{status}: {log}"
    );
    Ok(())
}

#[tokio::test]
async fn a_lost_lock_terminates_and_then_kills_the_children_of_the_command() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let script = format!("sh -c 'trap \"echo got TERM\" TERM; echo $$; {JOB}'; echo next line");
    let mut holder = hold(&cluster, "1m", &script).await?;
    let deleted_at = Instant::now();
    printed::at(&cluster.members[0], DELETE)?;
    expect_failure(&mut holder, LOST).await?;
    ensure!(deleted_at.elapsed() >= Duration::from_secs(10));
    let log = holder.log();
    ensure!(
        log.contains("got TERM") && !log.contains("next line"),
        "{log}"
    );
    let child: u32 = log.lines().next().context("a process ID")?.parse()?;
    ensure!(fs::read_link(format!("/proc/{child}/exe")).is_err());
    Ok(())
}

#[tokio::test]
async fn a_lease_that_cannot_be_renewed_stops_the_command() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let mut holder = hold(&cluster, "5s", &format!("trap 'exit 0' TERM; {JOB}")).await?;
    cluster.members[0].signal(Signal::STOP)?;
    expect_failure(&mut holder, "not renewed in time").await
}

#[tokio::test]
async fn a_command_that_succeeds_after_the_loss_is_a_failure() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let script = format!("kill -STOP $PPID; {JOB}; echo finished");
    let mut holder = hold(&cluster, "60", &script).await?;
    printed::at(&cluster.members[0], DELETE)?;
    fs::write(cluster.folder().join("done"), "")?;
    holder.wait_log("finished", PATIENCE).await?;
    holder.signal(Signal::CONT)?;
    expect_failure(&mut holder, LOST).await
}

#[tokio::test]
async fn a_failover_does_not_stop_the_command() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    cluster.move_leader(0).await?;
    let mut holder = hold(&cluster, "10s", JOB).await?;
    cluster.members[0].kill()?;
    // This key expires later than the lock would without renewals.
    let survivor = &cluster.members[cluster.leader().await?];
    printed::at(survivor, "kvctl put timer x --ttl=12")?;
    wait::until("a whole TTL", PATIENCE, || async {
        ensure!(survivor.metric("kvd_leases")? < 2.0);
        Ok(())
    })
    .await?;
    fs::write(cluster.folder().join("done"), "")?;
    ensure!(
        holder.wait_exit(PATIENCE).await?.success(),
        "{}",
        holder.log()
    );
    Ok(())
}

#[tokio::test]
async fn no_wait_gives_up_at_once_and_a_waiter_gets_its_fencing_token() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let attempt = ["lock", "--no-wait", "jobs", "echo", "ran"];
    assert_eq!(member.kvctl(&attempt)?.stdout, b"ran\n");
    printed::at(member, "kvctl put jobs/holder x")?;
    let refusal = member.kvctl(&attempt)?;
    ensure!(
        refusal.status.code() == Some(75) && refusal.stdout.is_empty(),
        "{refusal:?}"
    );
    assert_eq!(
        printed::at(member, "kvctl lease list")?.trim(),
        "found 0 leases"
    );

    let revision = async || anyhow::Ok(member.status().await?.header.context("a header")?.revision);
    let token = revision().await? + 1;
    let mut waiter = start(&cluster, &["lock", "jobs", "printenv", "KVD_FENCING_TOKEN"])?;
    wait::until("the waiter's key", PATIENCE, || async {
        ensure!(revision().await? == token);
        Ok(())
    })
    .await?;
    printed::at(member, "kvctl del jobs/holder")?;
    ensure!(waiter.wait_exit(PATIENCE).await?.success());
    assert_eq!(waiter.log(), format!("{token}\n"));
    Ok(())
}

#[tokio::test]
async fn a_leader_and_a_holder_without_a_command_notice_a_deleted_key() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    for arguments in [&["elect", "jobs", "me"][..], &["lock", "jobs"]] {
        let mut owner = start(&cluster, arguments)?;
        owner.wait_log("jobs/", PATIENCE).await?;
        printed::at(&cluster.members[0], DELETE)?;
        expect_failure(&mut owner, "was lost: its key was deleted").await?;
    }
    Ok(())
}
