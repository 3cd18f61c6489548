//! `kvctl lock` and `kvctl elect` notice when they lose their key, and only then. A lock outlasts the
//! processes of an interrupted command.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::binary;
use kvd_tests::printed;
use kvd_tests::process::Process;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;

const LOST: &str = "Error: the lock was lost while the command ran";
const HOLDING: &str = "Holding the lock until";
const DELETE: &str = "kvctl del --prefix jobs/";
/// A command that runs until the file `done` exists.
const JOB: &str = "echo started; until [ -e done ]; do sleep 0.1; done";

fn start(cluster: &Cluster, arguments: &[&str]) -> Result<Process> {
    // The tests themselves may run in the background or under nohup.
    let mut command = Command::new("env");
    command
        .arg("--default-signal=INT,HUP")
        .arg(binary("kvctl")?)
        .env("KVCTL_ENDPOINTS", cluster.client_urls().join(","))
        .current_dir(cluster.folder())
        .args(arguments);
    Process::start(command, cluster.folder(), arguments[0])
}

/// Runs `script` under the lock `jobs`, and waits until it prints `started`.
async fn hold(cluster: &Cluster, ttl: &str, script: &str) -> Result<Process> {
    let mut holder = start(cluster, &["lock", "--ttl", ttl, "jobs", "--", "sh", "-c", script])?;
    holder.wait_log("started", DEADLINE).await?;
    Ok(holder)
}

async fn expect_failure(process: &mut Process, message: &str) -> Result<()> {
    let status = process.wait_exit(DEADLINE).await?;
    let log = process.log();
    ensure!(status.code() == Some(1) && log.contains(message), "{status}: {log}");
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
    ensure!(log.contains("got TERM") && !log.contains("next line"), "{log}");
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
    holder.wait_log("finished", DEADLINE).await?;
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
    wait::until("a whole TTL", DEADLINE, || async {
        ensure!(survivor.metric("kvd_leases")? < 2.0);
        Ok(())
    })
    .await?;
    fs::write(cluster.folder().join("done"), "")?;
    ensure!(holder.wait_exit(DEADLINE).await?.success(), "{}", holder.log());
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
    ensure!(refusal.status.code() == Some(75) && refusal.stdout.is_empty(), "{refusal:?}");
    assert_eq!(printed::at(member, "kvctl lease list")?.trim(), "found 0 leases");

    let revision = async || anyhow::Ok(member.status().await?.header.context("a header")?.revision);
    let token = revision().await? + 1;
    let mut waiter = start(&cluster, &["lock", "jobs", "printenv", "KVD_FENCING_TOKEN"])?;
    wait::until("the waiter's key", DEADLINE, || async {
        ensure!(revision().await? == token);
        Ok(())
    })
    .await?;
    printed::at(member, "kvctl del jobs/holder")?;
    ensure!(waiter.wait_exit(DEADLINE).await?.success());
    assert_eq!(waiter.log(), format!("{token}\n"));
    Ok(())
}

#[tokio::test]
async fn a_leader_and_a_holder_without_a_command_notice_a_deleted_key() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    for arguments in [&["elect", "jobs", "me"][..], &["lock", "jobs"]] {
        let mut owner = start(&cluster, arguments)?;
        owner.wait_log("jobs/", DEADLINE).await?;
        printed::at(&cluster.members[0], DELETE)?;
        expect_failure(&mut owner, "was lost: its key was deleted").await?;
    }
    Ok(())
}

/// Writes the program `work`. After a signal, it cleans up until the file `done` exists.
fn write_work(cluster: &Cluster) -> Result<()> {
    let work = "clean_up() { echo cleaning; until [ -e done ]; do sleep 0.1; done; exit; }
        trap clean_up TERM INT HUP
        echo started $KVCTL $SCRIPT
        while [ -e work ]; do sleep 0.1; done";
    Ok(fs::write(cluster.folder().join("work"), work)?)
}

/// Runs `script` under the lock. `work` prints the IDs that `$KVCTL` and `$SCRIPT` stand for.
async fn hold_with_work(cluster: &Cluster, script: &str) -> Result<Process> {
    write_work(cluster)?;
    let script = format!("export KVCTL=$PPID SCRIPT=$$; {script}");
    hold(cluster, "1m", &script).await
}

/// Runs `kill ARGUMENTS` with the process IDs that `work` has printed.
fn kill(holder: &Process, arguments: &str) -> Result<()> {
    let log = holder.log();
    let ids = log.lines().find_map(|line| line.strip_prefix("started "));
    let (kvctl, script) = ids.and_then(|ids| ids.split_once(' ')).context("the IDs")?;
    let line = format!("KVCTL={kvctl} SCRIPT={script}; kill {arguments}");
    printed::succeed(&mut printed::shell(&line)?).map(drop)
}

fn is_locked(cluster: &Cluster) -> Result<bool> {
    Ok(!printed::at(&cluster.members[0], "kvctl get --prefix jobs/")?.is_empty())
}

#[tokio::test]
async fn a_signal_reaches_the_programs_of_a_script_and_the_lock_outlasts_them() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let done = cluster.folder().join("done");
    for (script, arguments) in [
        ("sh work; echo next line", "-TERM $KVCTL"),
        ("(sh work &); sleep 600; echo next line", "-TERM $KVCTL"),
        ("sh work; echo next line", "-TERM -$KVCTL"),
        ("sh work; echo next line", "-KILL $SCRIPT"),
        ("sh work; echo next line", "-HUP $KVCTL"),
    ] {
        let mut holder = hold_with_work(&cluster, script).await?;
        kill(&holder, arguments)?;
        holder.wait_log("cleaning", DEADLINE).await?;
        holder.wait_log(HOLDING, DEADLINE).await?;
        ensure!(is_locked(&cluster)?, "{script}: kill {arguments}");
        fs::write(&done, "")?;
        let status = holder.wait_exit(DEADLINE).await?;
        let log = holder.log();
        ensure!(status.code() == Some(255) && !log.contains("next line"), "{status}: {log}");
        ensure!(!is_locked(&cluster)?);
        fs::remove_file(&done)?;
    }
    Ok(())
}

#[tokio::test]
async fn a_background_job_keeps_the_lock_after_ctrl_c_until_a_second_one() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let mut holder = hold_with_work(&cluster, "sh work & wait").await?;
    fs::write(cluster.folder().join("done"), "")?;
    holder.signal(Signal::INT)?;
    holder.wait_log(HOLDING, DEADLINE).await?;
    ensure!(is_locked(&cluster)? && !holder.log().contains("cleaning"));
    holder.signal(Signal::INT)?;
    holder.wait_exit(DEADLINE).await?;
    ensure!(holder.log().contains("cleaning") && !is_locked(&cluster)?);
    Ok(())
}

#[tokio::test]
async fn a_daemon_and_a_logger_do_not_keep_the_lock() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    write_work(&cluster)?;
    let mut holder = start(&cluster, &["lock", "jobs", "--", "sh", "-c", "sh work &"])?;
    ensure!(holder.wait_exit(DEADLINE).await?.success());
    ensure!(!is_locked(&cluster)? && !holder.log().contains("cleaning"));

    // The logger is a child of kvctl, and ends only after it.
    let mut shell = printed::shell(
        "mkfifo pipe; (cat pipe; echo logged) &
         exec kvctl lock jobs -- sh -c 'kill $PPID; exec sleep 600' >pipe",
    )?;
    cluster.members[0].direct_kvctl(&mut shell);
    let mut holder = Process::start(shell, cluster.folder(), "logged")?;
    holder.wait_exit(DEADLINE).await?;
    wait::until("the end of the logger", DEADLINE, || async {
        ensure!(holder.log().contains("logged"));
        Ok(())
    })
    .await
}

#[tokio::test]
async fn a_hangup_stays_ignored_under_nohup() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let line = "trap '' HUP; kvctl lock jobs -- sh -c 'kill -HUP $PPID $$; echo survived'";
    assert_eq!(printed::at(&cluster.members[0], line)?, "survived\n");
    Ok(())
}

/// Returns true if the process whose ID is in the cluster's file `name` is running, and not a zombie.
fn is_running(cluster: &Cluster, name: &str) -> Result<bool> {
    let id: u32 = fs::read_to_string(cluster.folder().join(name))?.trim().parse()?;
    Ok(fs::read_link(format!("/proc/{id}/exe")).is_ok())
}

#[tokio::test]
async fn the_processes_of_a_killed_holder_end_before_its_lease() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let script = "trap '' TERM; echo $$ >script; (setsid sleep 300 & echo $! >orphan)
        env -i sleep 300 & echo $! >child; echo started $PPID $$; wait";
    for arguments in ["-KILL $KVCTL", "-KILL -$KVCTL"] {
        let mut holder = hold(&cluster, "10m", script).await?;
        kill(&holder, arguments)?;
        holder.wait_exit(DEADLINE).await?;
        wait::until("the end of the processes", DEADLINE, || async {
            for name in ["script", "orphan", "child"] {
                ensure!(!is_running(&cluster, name)?, "{name}");
            }
            Ok(())
        })
        .await?;
        ensure!(is_locked(&cluster)?);
        printed::at(&cluster.members[0], DELETE)?;
    }

    // A command that ends normally may leave a daemon behind.
    let script = format!("({JOB}) & echo $! >daemon");
    let mut holder = hold(&cluster, "10m", &script).await?;
    ensure!(holder.wait_exit(DEADLINE).await?.success() && is_running(&cluster, "daemon")?);
    fs::write(cluster.folder().join("done"), "")?;
    wait::until("the daemon's exit", DEADLINE, || async {
        ensure!(!is_running(&cluster, "daemon")?);
        Ok(())
    })
    .await
}

#[tokio::test]
async fn the_watchdog_of_a_nested_lock_survives_a_hangup() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    // The innermost script's grandparent is the outer kvctl, which passes the signal to all processes.
    let line = r#"env --default-signal=HUP kvctl lock outer -- kvctl lock inner -- sh -c '
        trap "exit 0" HUP; sleep 1
        read -r _ _ _ outer _ </proc/$PPID/stat; kill -HUP $outer; while :; do sleep 0.1; done' 2>&1; echo $?"#;
    let output = printed::at(&cluster.members[0], line)?;
    ensure!(output.ends_with("0\n") && !output.contains("watchdog"), "{output}");
    Ok(())
}
