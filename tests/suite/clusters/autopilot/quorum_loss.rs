//! Two of three members are lost, and the runbook keeps the survivor's data.
//!
//! The steps for Kubernetes run with real members and the real `render.sh`. The script `kubectl` beside this
//! file stands in for the cluster.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use kvd_tests::printed;
use kvd_tests::process::Process;
use kvd_tests::wait::{self, DEADLINE};

use super::set::{Set, has, put};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const RUNBOOK: &str = include_str!("../../../../docs/runbooks.md");
const RENDER: &str = include_str!("../../../../deploy/k8s/base/config/render.sh");
const NAMES: [&str; 3] = ["etcd-0", "etcd-1", "etcd-2"];

/// Starts three members with the key `kept`.
async fn start() -> Result<Set> {
    let mut set = Set::new(0, &[])?;
    for name in NAMES {
        set.add(name, name, &[])?;
    }
    set.start_all(3).await?;
    put(&set.members[2], "kept").await?;
    Ok(set)
}

async fn all_have_the_key(set: &Set) -> Result<()> {
    set.wait_members(2, &NAMES).await?;
    for member in &set.members {
        ensure!(has(member, "kept").await?);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_members_join_the_survivor_and_never_act_on_its_flag() -> Result<()> {
    let mut set = start().await?;
    for member in &mut set.members {
        member.kill()?;
        member.add_arguments(&["--force-new-cluster"]);
    }
    for index in [0, 1] {
        fs::remove_dir_all(set.members[index].data_dir())?;
    }
    set.start_all(3).await?;
    all_have_the_key(&set).await?;
    set.members[0].kill()?;
    set.start(0)?;
    set.members[0].wait_ready(DEADLINE).await?;
    ensure!(set.members[0].log().contains("--force-new-cluster is ignored"));
    all_have_the_key(&set).await
}

#[tokio::test(flavor = "multi_thread")]
async fn expelled_members_set_their_data_aside_and_join_the_survivor() -> Result<()> {
    let mut set = start().await?;
    set.members[2].terminate(DEADLINE).await?;
    put(&set.members[0], "discarded").await?;
    for member in &mut set.members[..2] {
        member.kill()?;
    }
    set.members[2].add_arguments(&["--force-new-cluster"]);
    set.start(2)?;
    set.members[2].wait_ready(DEADLINE).await?;
    for index in [0, 1] {
        set.start(index)?;
        set.members[index].wait_exit(DEADLINE).await?;
        set.start(index)?;
    }
    all_have_the_key(&set).await?;
    for member in &set.members {
        ensure!(!has(member, "discarded").await?);
    }
    Ok(())
}

/// Writes the files that the stand-in for kubectl reads.
fn publish_pods(set: &Set) -> Result<()> {
    let folder = set.folder.path();
    let text = folder.display().to_string();
    let render = RENDER.replace("/etc/kvd/*", "/etc/kvd/template");
    let render = render.replace("/etc/kvd", &text).replace("/run/kvd", &text);
    fs::write(folder.join("render.sh"), render)?;
    let template = "force-new-cluster: false\nautopilot-bootstrap-expect: 3\n";
    fs::write(folder.join("template.yaml"), template)?;
    for member in &set.members {
        let file = |kind: &str| folder.join(format!("{}.{kind}", member.name()));
        symlink(member.data_dir(), file("data"))?;
        fs::write(file("url"), member.client_url())?;
    }
    Ok(())
}

/// Restarts a member if its pod was deleted, with the settings that `render.sh` makes.
fn recreate_pod(set: &mut Set, index: usize) -> Result<()> {
    let folder = set.folder.path();
    let file = |kind: &str| folder.join(format!("{}.{kind}", NAMES[index]));
    let deleted = file("deleted");
    let member = &mut set.members[index];
    if !deleted.exists() {
        return Ok(());
    }
    if member.pid().is_some() {
        member.kill()?;
    }
    if fs::remove_file(file("emptied")).is_ok() {
        fs::remove_dir_all(member.data_dir())?;
    }
    let mut render =
        printed::shell("set -a; [ ! -e variables ] || . ./variables; sh render.sh; cat kvd.yaml")?;
    let config = printed::succeed(render.current_dir(folder).env("HOSTNAME", NAMES[index]))?;
    for line in config.lines() {
        member.add_arguments(&[&format!("--{}", line.replace(": ", "="))]);
    }
    set.start(index)?;
    Ok(fs::remove_file(deleted)?)
}

/// Runs a line in the repository, and recreates the pods that it deletes. Returns its output.
async fn run(set: &mut Set, line: &str) -> Result<String> {
    let tools = Path::new(REPOSITORY).join("tests/suite/clusters/autopilot");
    let script = format!(
        "cd '{REPOSITORY}'; PATH='{}':$PATH; {line} && echo 'exit: ok' || echo 'exit: failed'",
        tools.display()
    );
    let mut shell = printed::shell(&script)?;
    shell.env("PODS", set.folder.path());
    let process = Process::start(shell, set.folder.path(), "operator.log")?;
    let ended = wait::closely_until(line, 2 * DEADLINE, || {
        let recreated = (0..3).try_for_each(|index| recreate_pod(set, index));
        let log = process.log();
        async move {
            ensure!(recreated.is_err() || log.contains("exit: "), "{log}");
            Ok(recreated.map(|()| log))
        }
    });
    ended.await?
}

/// Checks what `doctor` says at the survivor, and why an empty member waits.
async fn check_advice(set: &Set, recover: &str) -> Result<()> {
    wait::until("the advice", DEADLINE, || async {
        let findings = printed::at(&set.members[2], "! kvctl doctor 2>&1")?;
        ensure!(printed::command(&findings, "deploy/")? == recover, "{findings}");
        ensure!(findings.matches("only a cluster that has a quorum").count() == 2, "{findings}");
        let waiting = printed::at(&set.members[0], "! kvctl doctor --command-timeout=1s")?;
        ensure!(waiting.contains("is not a member yet: "), "{waiting}");
        let status = printed::at(&set.members[0], printed::command(&waiting, "kvctl")?)?;
        ensure!(status.contains("has no leader"), "{status}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_steps_for_kubernetes_keep_the_data_of_the_last_pod() -> Result<()> {
    let section = RUNBOOK.split_once("### On Kubernetes").context("the section")?.1;
    let block = section.split("```").nth(1).context("commands")?;
    let [_, claims, pods, recover] = block.lines().collect::<Vec<_>>()[..] else {
        anyhow::bail!("other commands: {block}");
    };
    let mut set = start().await?;
    publish_pods(&set)?;
    let refusal = run(&mut set, recover).await?;
    ensure!(refusal.contains("etcd-0 has data") && refusal.contains("exit: failed"), "{refusal}");

    // In the second loss, the survivor still has the flag of the first.
    for is_first in [true, false] {
        // Both are lost at once. Otherwise autopilot would replace the first.
        set.members[0].kill()?;
        set.members[1].kill()?;
        let output = run(&mut set, &format!("{claims} && {pods}")).await?;
        ensure!(output.contains("exit: ok"), "{output}");
        if is_first {
            check_advice(&set, recover).await?;
        }
        let refusal = run(&mut set, &recover.replace("etcd-2", "etcd-0")).await?;
        ensure!(refusal.contains("etcd-0 has no data"), "{refusal}");
        let output = run(&mut set, recover).await?;
        ensure!(output.contains("exit: ok"), "{output}");
        ensure!(!set.folder.path().join("variables").exists());
        all_have_the_key(&set).await?;
    }
    Ok(())
}
