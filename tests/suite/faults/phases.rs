//! The backup runs only while the cluster owns its data. Its command waits for the protocol level.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_client::{Client, PutOptions};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::{http, programs, wait};

const SOON: Duration = Duration::from_secs(60);

fn backed_up_revision(member: &Member) -> Result<i64> {
    let status = http::get(&member.client_address(), "/v1/backup")?.json()?;
    status["newest"]["revision"]
        .as_i64()
        .with_context(|| format!("{status}"))
}

/// Writes a key, and waits until the backup has it. Returns its revision.
async fn write_to_backup(member: &Member) -> Result<i64> {
    let client = Client::builder([member.client_url()]).build()?;
    let revision = put(&client).await?;
    wait::until("an upload", SOON, || async {
        ensure!(backed_up_revision(member)? >= revision);
        Ok(revision)
    })
    .await
}

async fn put(client: &Client) -> Result<i64> {
    let put = client.put("key", "value", PutOptions::new()).await?;
    Ok(put.header.context("a header")?.revision)
}

/// A copy has no leases, so a backup of it would restore locks that never expire.
#[tokio::test(flavor = "multi_thread")]
async fn the_backup_pauses_from_a_give_back_to_the_next_cutover() -> Result<()> {
    let source = Cluster::start(1, &[]).await?;
    let follow = format!("--follow={}", source.members[0].client_url());
    let destination = tempfile::tempdir()?;
    let to = format!("--backup-to=file://{}", destination.path().display());
    let cluster = Cluster::start(1, &[&follow, &to, "--backup-interval=100ms"]).await?;
    let (member, client) = (
        &cluster.members[0],
        Client::builder(cluster.client_urls()).build()?,
    );
    let client = client.with_timeout(SOON);
    let cut_over = || async { Ok(client.take_over(true, false).await?) };
    wait::until("the cutover", SOON, cut_over).await?;
    let before = wait::until("a backup", SOON, || async { backed_up_revision(member) }).await?;

    client.give_back().await?;
    put(&client).await?;
    // A compaction would wait 30 s for a backup that lacks these revisions.
    let impatient = client.with_timeout(Duration::from_secs(20));
    impatient.compact(put(&client).await?, true).await?;
    // The status counts writes for two seconds, which are twenty intervals of the backup.
    ensure!(member.kvctl(&["follow", "status"])?.status.success());
    ensure!(backed_up_revision(member)? == before);

    wait::until("the second cutover", SOON, cut_over).await?;
    write_to_backup(member).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_protocol_level_rises_when_it_is_needed_and_all_members_have_confirmed_it() -> Result<()>
{
    let level = |member: &Member| member.metric("kvd_protocol_level");
    let mut cluster = Cluster::start(3, &[]).await?;
    ensure!(level(&cluster.members[0])? == 0.0);
    let destination = tempfile::tempdir()?;
    let to = format!("--backup-to=file://{}", destination.path().display());
    for member in &mut cluster.members {
        member.kill()?;
        member.add_arguments(&[&to, "--backup-interval=100ms"]);
    }
    let initial_cluster = cluster.initial_cluster().to_owned();
    cluster.members[0].start(&initial_cluster)?;
    cluster.restart(1).await?;
    // The silent member could be of any version.
    for _ in 0..3 {
        write_to_backup(&cluster.members[1]).await?;
    }
    ensure!(level(&cluster.members[1])? == 0.0);

    cluster.restart(2).await?;
    wait::until("level 1", SOON, || async {
        write_to_backup(&cluster.members[2]).await?;
        ensure!(level(&cluster.members[2])? == 1.0);
        Ok(())
    })
    .await?;
    for member in &mut cluster.members {
        member.kill()?;
    }
    cluster.start_all().await?;
    for member in &cluster.members {
        ensure!(level(member)? == 1.0);
    }
    write_to_backup(&cluster.members[0]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs KVD_RELEASED"]
async fn a_released_member_keeps_the_level_down_and_is_refused_once_it_has_risen() -> Result<()> {
    let released = programs::released()?.join("kvd");
    let mut cluster = Cluster::prepare(3, &[])?;
    cluster.members[2].set_program(Some(&released));
    cluster.start_all().await?;
    let client = Client::builder([cluster.members[0].client_url()]).build()?;
    // The cluster follows no other one, but the gate comes first.
    let refusal = || async { client.finish_follow().await.err().context("a refusal") };
    wait::until("the name of the old member", SOON, || async {
        let refusal = refusal().await?.to_string();
        ensure!(
            refusal.contains("member \"m2\" supports level 0"),
            "{refusal}"
        );
        Ok(())
    })
    .await?;

    cluster.members[2].terminate(SOON).await?;
    cluster.members[2].set_program(None);
    cluster.restart(2).await?;
    wait::until("level 1", SOON, || async {
        let refusal = refusal().await?.to_string();
        ensure!(refusal.contains("has not taken over"), "{refusal}");
        Ok(())
    })
    .await?;

    cluster.members[2].terminate(SOON).await?;
    cluster.members[2].set_program(Some(&released));
    let initial_cluster = cluster.initial_cluster().to_owned();
    cluster.members[2].start(&initial_cluster)?;
    let status = cluster.members[2].wait_exit(SOON).await?;
    let log = cluster.members[2].log();
    ensure!(
        !status.success() && log.contains("update this member"),
        "{log}"
    );
    put(&client).await.map(drop)
}
