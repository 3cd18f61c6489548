//! The backup also runs while the cluster follows another one. Its command waits for the protocol level.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvd_client::{Client, PutOptions};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::{Member, binary};
use kvd_tests::panics::CheckedOutput;
use kvd_tests::wait::{self, DEADLINE};

fn backed_up_revision(member: &Member) -> Result<i64> {
    let status = http::get(&member.client_address(), "/v1/backup")?.json()?;
    status["newest"]["revision"].as_i64().with_context(|| format!("{status}"))
}

/// Writes a key, and waits until the backup has it. Returns its revision.
async fn write_to_backup(member: &Member) -> Result<i64> {
    let client = Client::builder([member.client_url()]).build()?;
    let revision = put(&client).await?;
    wait::until("an upload", DEADLINE, || async {
        ensure!(backed_up_revision(member)? >= revision);
        Ok(revision)
    })
    .await
}

async fn put(client: &Client) -> Result<i64> {
    let put = client.put("key", "value", PutOptions::new()).await?;
    Ok(put.header.context("a header")?.revision)
}

/// Restores with kvutl into a new member, and returns the TTL of the lease 7 there.
async fn restored_ttl(command: &[&str]) -> Result<i64> {
    let mut cluster = Cluster::prepare(1, &[])?;
    let member = &cluster.members[0];
    let output = Command::new(binary("kvutl")?)
        .args(command)
        .args(["--name", member.name(), "--initial-cluster", cluster.initial_cluster()])
        .args(["--initial-advertise-peer-urls", &member.peer_url(), "--data-dir"])
        .arg(member.data_dir())
        .checked_output()?;
    ensure!(output.status.success(), "{output:?}");
    cluster.start_all().await?;
    let client = Client::builder(cluster.client_urls()).build()?.with_timeout(DEADLINE);
    let lease = client.lease_time_to_live(7, true).await?;
    ensure!(lease.keys == ["lock"], "{lease:?}");
    Ok(lease.granted_ttl)
}

#[tokio::test(flavor = "multi_thread")]
async fn backups_and_snapshots_of_a_copy_have_its_leases() -> Result<()> {
    let source = Cluster::start(1, &[]).await?;
    let follow = format!("--follow={}", source.members[0].client_url());
    let destination = tempfile::tempdir()?;
    let url = format!("file://{}", destination.path().display());
    let to = format!("--backup-to={url}");
    let mut cluster = Cluster::start(1, &[&follow, &to, "--backup-interval=100ms"]).await?;
    let client = Client::builder(cluster.client_urls()).build()?.with_timeout(DEADLINE);
    wait::until("a backup", DEADLINE, || write_to_backup(&cluster.members[0])).await?;
    client.lease_grant(3600, 7).await?;
    client.put("lock", "", PutOptions::new().lease(7)).await?;
    write_to_backup(&cluster.members[0]).await?;
    ensure!(!client.revision_times().await?.is_empty(), "a restore by time needs them");

    // The copy misses revisions that are compacted, and so does its backup.
    cluster.members[0].kill()?;
    let old = Client::builder(source.client_urls()).build()?;
    let missed = put(&old).await?;
    put(&old).await?;
    old.compact(put(&old).await?, true).await?;
    cluster.restart(0).await?;
    let member = &cluster.members[0];
    wait::until("a backup", DEADLINE, || write_to_backup(member)).await?;
    client.backup_now().await?;
    let file = cluster.folder().join("snapshot.db").display().to_string();
    let gap = Command::new(binary("kvutl")?)
        .args(["restore", &url, "--to-file", &file, "--revision", &missed.to_string()])
        .checked_output()?;
    ensure!(
        String::from_utf8_lossy(&gap.stderr).contains(&missed.to_string()) && !gap.status.success(),
        "{gap:?}"
    );

    wait::until("the cutover", DEADLINE, || async { Ok(client.take_over(true, false).await?) })
        .await?;
    client.give_back().await?;
    write_to_backup(member).await?;
    client.verify_backup().await?;
    ensure!(member.kvctl(&["snapshot", "save", &file])?.status.success());
    ensure!(restored_ttl(&["restore", &url]).await? == 3600);
    ensure!(restored_ttl(&["snapshot", "restore", &file]).await? == 3600);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_protocol_level_rises_as_soon_as_all_members_have_confirmed_it() -> Result<()> {
    let level = |member: &Member| member.metric("kvd_protocol_level");
    let mut cluster = Cluster::prepare(3, &[])?;
    cluster.spawn(0)?;
    cluster.restart(1).await?;
    // The third founder starts after the first has gone, so none hears from all.
    cluster.members[0].kill()?;
    cluster.restart(2).await?;
    ensure!(level(&cluster.members[1])? == 0.0);
    let destination = tempfile::tempdir()?;
    let to = format!("--backup-to=file://{}", destination.path().display());
    cluster.members[1].kill()?;
    cluster.members[2].kill()?;
    for member in &mut cluster.members {
        member.add_arguments(&[&to, "--backup-interval=100ms"]);
    }
    cluster.spawn(0)?;
    cluster.restart(1).await?;
    // The silent member could be of any version.
    for _ in 0..3 {
        write_to_backup(&cluster.members[1]).await?;
    }
    let refusal = Kvctl::patient(&cluster.members[1]).fail("quota set a/ --keys=0")?;
    ensure!(refusal.contains("member \"m2\" did not answer; start or remove it"), "{refusal}");
    ensure!(level(&cluster.members[1])? == 0.0);

    cluster.restart(2).await?;
    let released_level = f64::from(kvd_api::PREVIOUS_PROTOCOL_LEVEL);
    wait::until("the last release's level", DEADLINE, || async {
        write_to_backup(&cluster.members[2]).await?;
        ensure!(level(&cluster.members[2])? >= released_level);
        Ok(())
    })
    .await?;
    for member in &mut cluster.members {
        member.kill()?;
    }
    cluster.start_all().await?;
    for member in &cluster.members {
        ensure!(level(member)? >= released_level);
    }
    write_to_backup(&cluster.members[0]).await.map(drop)
}
