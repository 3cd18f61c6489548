//! The disaster drills of the manual, as it prints them, on a cluster as in production.

use std::fs;

use anyhow::{Context, Result, ensure};
use kvd_api::pb::etcdserverpb::CompactionRequest;
use kvd_tests::member::Member;
use kvd_tests::printed;
use kvd_tests::production::{Production, ROOT_PASSWORD};
use kvd_tests::wait::{self, DEADLINE};
use serde_json::Value;

const RUNBOOKS: &str = include_str!("../../../../docs/runbooks.md");
const MIGRATION: &str = include_str!("../../../../docs/migration.md");
const QUORUM_LOSS: &str = "Two of three members are lost";
const ADD_OTHERS: &str = "Add the other members";
const BUMP: i64 = 1_000_000_000;

/// Returns the commands of kvctl below a heading.
fn commands<const N: usize>(page: &'static str, heading: &str) -> Result<[&'static str; N]> {
    let (_, rest) = page.split_once(&format!("# {heading}\n")).context("the heading")?;
    let lines = rest.lines().take_while(|line| !line.starts_with('#')).map(str::trim);
    let commands: Vec<&str> = lines.filter(|line| line.starts_with("kvctl ")).collect();
    commands[..].try_into().with_context(|| format!("{commands:?}"))
}

fn run(production: &Production, member: &Member, line: &str) -> Result<String> {
    printed::succeed(production.shell(line)?.env("KVCTL_ENDPOINTS", member.client_url()))
}

/// Runs `line` until it succeeds and prints `text`.
async fn wait_for(
    production: &Production,
    member: &Member,
    line: &str,
    text: &str,
) -> Result<String> {
    wait::until(line, DEADLINE, || async {
        let output = run(production, member, line)?;
        ensure!(output.contains(text), "{output}");
        Ok(output)
    })
    .await
}

/// Writes the store's data 30 times, and compacts as it goes.
async fn overwrite(production: &Production) -> Result<()> {
    let member = &production.cluster.members[0];
    write_to_backup(production, 0, "old").await?;
    for _ in 0..30 {
        wait::until("an overwrite", DEADLINE, || async {
            let revision = member.put("large", "x".repeat(20_000)).await?;
            let compaction = CompactionRequest { revision, physical: false };
            Ok(member.kv().await?.compact(compaction).await?)
        })
        .await?;
    }
    Ok(())
}

/// Sets the key `last` through a member, and waits until the backup has it.
async fn write_to_backup(production: &Production, index: usize, value: &str) -> Result<()> {
    let member = &production.cluster.members[index];
    let revision = wait::until("a put", DEADLINE, || member.put("last", value)).await?;
    wait::until("the upload", DEADLINE, || async {
        let status: Value =
            serde_json::from_str(&run(production, member, "kvctl backup status -w json")?)?;
        let is_uploaded = status["newest"]["revision"].as_i64() >= Some(revision);
        ensure!(is_uploaded && status["is_checked"] == true, "{status}");
        Ok(())
    })
    .await
}

fn lose(members: &mut [Member]) -> Result<()> {
    for member in members {
        member.kill()?;
        fs::remove_dir_all(member.data_dir())?;
    }
    Ok(())
}

async fn add_others(production: &mut Production, lines: [&str; 2]) -> Result<()> {
    for (index, line) in (1..).zip(lines) {
        let members = &production.cluster.members;
        let line =
            line.replace(&format!("http://10.0.0.{}:2380", index + 1), &members[index].peer_url());
        let settings = wait_for(production, &members[0], &line, "").await?;
        printed::add_settings(&mut production.cluster.members[index], &settings);
        production.cluster.restart(index).await?;
    }
    Ok(())
}

/// Starts the first member with `flags`, and adds the others.
async fn restore(production: &mut Production, flags: &[&str]) -> Result<()> {
    production.cluster.members[0].add_arguments(flags);
    production.cluster.restart(0).await?;
    add_others(production, commands(RUNBOOKS, ADD_OTHERS)?).await
}

/// Checks the newest write, the users, the bump and the health.
async fn check_recovered(production: &Production, member: &Member, value: &str) -> Result<()> {
    let get = format!("kvctl get last --print-value-only --user=root:{ROOT_PASSWORD}");
    ensure!(run(production, member, &get)?.trim() == value);
    ensure!(run(production, member, "kvctl auth status")?.contains("true"));
    ensure!(wait::until("a put", DEADLINE, || member.put("after", "1")).await? > BUMP);
    wait_for(production, member, "kvctl doctor 2>&1", "nothing was found").await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn two_members_are_lost_and_later_all() -> Result<()> {
    let mut production = Production::start(&[]).await?;
    overwrite(&production).await?;
    wait_for(&production, &production.cluster.members[0], "kvctl backup status", ", equal").await?;
    // No upload can be ahead of the leader.
    let write = "kvctl move-leader m0; kvctl put last survivor";
    wait_for(&production, &production.cluster.members[0], write, "OK").await?;
    lose(&mut production.cluster.members[1..])?;
    let [doctor] = commands(RUNBOOKS, QUORUM_LOSS)?;
    let [first, second] = commands(RUNBOOKS, ADD_OTHERS)?;
    let survivor = &production.cluster.members[0];
    wait_for(&production, survivor, &format!("! {doctor}"), "The newest copy is member m0").await?;
    production.cluster.members[0].kill()?;
    for setting in RUNBOOKS.lines().map(str::trim).filter(|line| line.starts_with("force-")) {
        production.cluster.members[0]
            .add_arguments(&[&format!("--{}", setting.replace(": ", "="))]);
    }
    production.cluster.restart(0).await?;
    production.cluster.members[0].add_arguments(&["--force-new-cluster=false"]);
    add_others(&mut production, [first, second]).await?;
    check_recovered(&production, &production.cluster.members[2], "survivor").await?;
    wait::until("a verification of the new history", DEADLINE, || async {
        let status: Value = serde_json::from_str(&production.run("kvctl backup status -w json")?)?;
        ensure!(status["proof"]["revision"].as_i64() > Some(BUMP), "{status}");
        Ok(())
    })
    .await?;

    production.run("kvctl backup now")?;
    overwrite(&production).await?;
    write_to_backup(&production, 0, "backup").await?;
    let status: Value = serde_json::from_str(&production.run("kvctl backup status -w json")?)?;
    let history = format!("--restore-history={}", status["history"].as_str().context("a history")?);
    lose(&mut production.cluster.members)?;
    let flag = format!("--restore-from={}", production.backup_url());
    restore(&mut production, &[&flag, &history]).await?;
    check_recovered(&production, &production.cluster.members[2], "backup").await
}

#[tokio::test(flavor = "multi_thread")]
async fn two_members_are_lost_and_the_backup_is_ahead_of_the_survivor() -> Result<()> {
    let mut production = Production::start(&[]).await?;
    overwrite(&production).await?;
    production.cluster.members[0].kill()?;
    write_to_backup(&production, 1, "backup").await?;
    lose(&mut production.cluster.members[1..])?;
    production.cluster.spawn(0)?;
    let survivor = &production.cluster.members[0];
    let verdict = "The newest copy is the backup";
    // A login needs a quorum.
    let with_password = format!("! kvctl doctor --user=root:{ROOT_PASSWORD} --command-timeout=1s");
    wait_for(&production, survivor, &with_password, verdict).await?;
    let save = format!("! kvctl snapshot save saved.db --user=root:{ROOT_PASSWORD} 2>&1");
    wait_for(&production, survivor, &save, "kvutl snapshot save").await?;
    let findings = wait_for(&production, survivor, "! kvctl doctor", "--restore-from=file").await?;
    ensure!(!findings.contains("--force-new-cluster"), "{findings}");
    lose(&mut production.cluster.members[..1])?;
    restore(&mut production, &[printed::command(&findings, "--restore-from")?]).await?;
    check_recovered(&production, &production.cluster.members[2], "backup").await
}

/// Starts a standby, and loses all members of its source.
async fn standby_of_lost_source() -> Result<(Production, Member)> {
    let mut production = Production::start(&[]).await?;
    let mut standby = production.prepare_member("standby")?;
    production.run("mkdir standby-backup")?;
    let folder = production.cluster.folder().display();
    standby.add_arguments(&[
        "--follow-read-only",
        &format!("--follow={}", production.cluster.client_urls().join(",")),
        &format!("--follow-cacert={folder}/certs/ca.crt"),
        &format!("--follow-cert={folder}/certs/root.crt"),
        &format!("--follow-key={folder}/certs/root.key"),
        &format!("--backup-to=file://{folder}/standby-backup"),
    ]);
    standby.start(&format!("standby={}", standby.peer_url()))?;
    wait_for(&production, &standby, "kvctl get last", "").await?;
    overwrite(&production).await?;
    production.run("kvctl put last standby --lease=$(kvctl lease grant 900 | cut -d' ' -f2)")?;
    wait_for(&production, &standby, "kvctl get last", "standby").await?;
    production.stop_traffic();
    lose(&mut production.cluster.members)?;
    Ok((production, standby))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_source_of_a_standby_is_lost() -> Result<()> {
    let (production, standby) = standby_of_lost_source().await?;
    for line in commands::<2>(MIGRATION, "The source is lost")? {
        run(&production, &standby, line)?;
    }
    check_recovered(&production, &standby, "standby").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_source_of_a_standby_returns_empty() -> Result<()> {
    let (mut production, standby) = standby_of_lost_source().await?;
    production.cluster.start_all().await?;
    let lines = commands::<3>(MIGRATION, "The source has another history")?;
    let status = wait_for(&production, &standby, "! kvctl follow status", " of 1\n").await?;
    ensure!(status.contains(lines[1]), "{status}");
    for line in lines {
        run(&production, &standby, line)?;
    }
    let lease = run(&production, &standby, "kvctl lease timetolive $(kvctl lease list | tail -1)")?;
    ensure!(lease.contains("TTL(900s)"), "{lease}");
    check_recovered(&production, &standby, "standby").await
}
