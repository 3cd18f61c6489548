//! `kvctl mirror` waits for what an operator can cure, and never hides a lost copy or a lost write.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use kvd_client::{Client, PutOptions, WatchOptions, WireError};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::{Member, copy_dir};
use kvd_tests::mirror::{self, restore_etcd};
use kvd_tests::process::Process;
use kvd_tests::wait::{self, LONG_DEADLINE};
use kvd_tests::{printed, requests};
use rustix::process::Signal;

use super::mirror::{
    RESTORE, TTL, caught_up, client, fails_with, put_many, revision, start_mirrored, succeeds,
};
use super::promtool::{Recording, Scrape, scrape};

const RENEWALS: &str = "etcd_debugging_lease_renewed_total";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_copy_that_is_lost_while_etcd_is_down_ends_the_mirror() -> Result<()> {
    let kvd = Cluster::start(1, &[]).await?;
    let source = client(&kvd)?;
    let (mut etcd, mut running) = start_mirrored(&kvd, &[]).await?;
    etcd.members[0].kill()?;
    // The second mirror never learns etcd's revision.
    for _ in 0..2 {
        put_many(&source, "missed", 0, 200).await?;
        source.compact(revision(&source).await?, false).await?;
        fails_with(running, &["kvd has compacted", RESTORE]).await?;
        running = mirror::start(&kvd, &etcd, &["run"])?;
        running.wait_log("Start etcd to find out", LONG_DEADLINE).await?;
        running.wait_log("Waiting for etcd", LONG_DEADLINE).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_full_etcd_keeps_its_leases_until_the_quota_is_raised() -> Result<()> {
    let kvd = Cluster::start(1, &[]).await?;
    let source = client(&kvd)?;
    let (mut etcd, mut running) = start_mirrored(&kvd, &["--quota-backend-bytes=900000"]).await?;
    let lease = source.lease_grant(TTL, 0).await?.id;
    let _renewals = source.lease_keep_alive(lease);
    source.put("lock", "", PutOptions::new().lease(lease)).await?;
    source.set("large", vec![0; 1_000_000]).await?;
    running.wait_log("space exceeded", LONG_DEADLINE).await?;
    tokio::time::sleep(Duration::from_secs(TTL.unsigned_abs() + 2)).await;
    etcd.members[0].kill()?;
    etcd.members[0].add_arguments(&["--quota-backend-bytes=90000000"]);
    etcd.spawn(0)?;
    let copy = client(&etcd)?;
    wait::until("the end of the alarm", LONG_DEADLINE, || async {
        Ok(copy.alarm_disarm_all().await?)
    })
    .await?;
    caught_up(&kvd, &etcd, &running).await?;
    ensure!(copy.value("lock").await?.is_some(), "{}", running.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn a_write_that_passed_the_fence_is_reported_at_equal_revisions() -> Result<()> {
    let kvd = Cluster::start(1, &[]).await?;
    let source = client(&kvd)?;
    put_many(&source, "key", 0, 600).await?;
    let (etcd, mut running) = start_mirrored(&kvd, &[]).await?;
    let copy = client(&etcd)?;
    succeeds(mirror::start(&kvd, &etcd, &["go-back"])?).await?;
    running.wait_log("kvd is fenced", LONG_DEADLINE).await?;
    // After this, the hashes cannot be compared.
    copy.compact(3, true).await?;
    copy.set("key/599", "moved").await?;
    succeeds(mirror::start(&kvd, &etcd, &["go-back"])?).await?;
    running.signal(Signal::STOP)?;
    source.alarm_disarm_all().await?;
    source.set("key/598", "stayed").await?;
    source.compact(3, true).await?;
    running.signal(Signal::CONT)?;
    running.wait_log("raised it again", LONG_DEADLINE).await?;
    drop(running);
    fails_with(mirror::start(&kvd, &etcd, &["go-back"])?, &["lost writes", "key/598"]).await?;
    copy.compact(4, true).await?;
    mirror::start(&kvd, &etcd, &["run"])?.wait_log("key/598", LONG_DEADLINE).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn many_leases_delay_neither_the_shortest_nor_the_fence() -> Result<()> {
    const LEASES: i64 = 5000;
    let kvd = Cluster::start(1, &[]).await?;
    let source = client(&kvd)?;
    let grants = stream::iter(1..=LEASES)
        .map(|id| source.lease_grant(if id == LEASES { 600 } else { 3600 }, id));
    grants.buffer_unordered(64).try_collect::<Vec<_>>().await?;
    let mut etcd = restore_etcd(&kvd, 1, &[])?;
    etcd.start_all().await?;
    let copy = client(&etcd)?;
    let (aged_ttl, asked_at) = wait::closely_until("an aged lease", LONG_DEADLINE, || async {
        let asked_at = Instant::now();
        let ttl = copy.lease_time_to_live(LEASES, false).await?.ttl;
        ensure!(ttl < 595, "{ttl} s are left");
        Ok((ttl, asked_at))
    })
    .await?;
    let mut running = mirror::start(&kvd, &etcd, &["run"])?;
    wait_for_renewals(&etcd, 1000.0).await?;
    let ttl = copy.lease_time_to_live(LEASES, false).await?.ttl;
    // A renewal adds at least 5 s, of which rounding can hide 2.
    let ttl_without_renewal = aged_ttl - i64::try_from(asked_at.elapsed().as_secs())?;
    ensure!(ttl >= ttl_without_renewal + 3, "the shortest lease is not renewed: {ttl} s are left");

    succeeds(mirror::start(&kvd, &etcd, &["go-back"])?).await?;
    running.wait_log("kvd is fenced", LONG_DEADLINE).await?;
    for _ in 0..2 {
        source.alarm_disarm_all().await?;
        // The checks of the leases are 11 s apart.
        wait::closely_until("the fence", Duration::from_secs(10), || async {
            ensure!(!source.alarm_list().await?.alarms.is_empty());
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn wait_for_renewals(etcd: &Cluster, count: f64) -> Result<()> {
    wait::closely_until("renewals", LONG_DEADLINE, || async {
        ensure!(etcd.members[0].metric(RENEWALS)? >= count);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd"]
async fn the_mirror_logs_in_again_at_a_restored_etcd() -> Result<()> {
    let kvd = Cluster::start(1, &[]).await?;
    let mut etcd = restore_etcd(&kvd, 1, &["--bcrypt-cost=4"])?;
    etcd.start_all().await?;
    let users = "kvctl user add root:a:b && kvctl user grant-role root root && kvctl auth enable";
    printed::at(&etcd.members[0], users)?;
    etcd.members[0].kill()?;
    let saved = etcd.folder().join("saved");
    copy_dir(&etcd.members[0].data_dir(), &saved)?;
    etcd.spawn(0)?;
    let root =
        Client::builder(etcd.client_urls()).user("root", "a:b").request_timeout(LONG_DEADLINE);
    // Each call adds a log entry, so the mirror's token gets an index that the saved data does not reach.
    let copy = root.clone().build()?;
    for _ in 0..300 {
        copy.alarm_list().await?;
    }
    let mut command = mirror::command(&kvd, &etcd, &["run"])?;
    command.env("KVCTL_DEST_USER", "root").env("KVCTL_DEST_PASSWORD", "a:b");
    let mut running = Process::start(command, etcd.folder(), "run.log")?;
    running.wait_log("hashes equal", LONG_DEADLINE).await?;
    etcd.members[0].kill()?;
    std::fs::remove_dir_all(etcd.members[0].data_dir())?;
    std::fs::rename(saved, etcd.members[0].data_dir())?;
    etcd.spawn(0)?;
    kvd.members[0].put("after", "").await?;
    let copy = root.build()?;
    wait::until("the copy", LONG_DEADLINE, || async {
        copy.value("after").await?.map(drop).context(running.log())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs etcd, promtool"]
async fn the_manuals_alerts_fire_for_a_mirror_that_lags_or_is_absent() -> Result<()> {
    const ABSENT: [&str; 1] = ["kvdMirrorAbsent//critical"];
    let mut blocks = include_str!("../../../docs/mirror.md").split("```");
    let block = blocks.find(|block| block.contains("alert: kvdMirror")).context("the rules")?;
    let rules = block.trim_start_matches("yaml");
    let kvd = Cluster::start(1, &[]).await?;
    let (mut etcd, mut running) = start_mirrored(&kvd, &["--max-txn-ops=5"]).await?;
    let first = scrape_both(&kvd, &etcd)?;
    wait_for_renewals(&etcd, etcd.members[0].metric(RENEWALS)? + 1.0).await?;
    assert_eq!(Recording::repeating(&first, &scrape_both(&kvd, &etcd)?).alerts(rules)?, [""; 0]);
    // Without the mirror, no counter grows.
    assert_eq!(Recording::repeating(&first, &first).alerts(rules)?, ABSENT);

    put_many(&client(&kvd)?, "many", 0, 6).await?;
    running.wait_log("WARNING", LONG_DEADLINE).await?;
    let alerts = Recording::repeating(&first, &scrape_both(&kvd, &etcd)?).alerts(rules)?;
    assert_eq!(alerts, ["kvdMirrorBehind//critical"]);
    etcd.members[0].kill()?;
    assert_eq!(Recording::repeating(&first, &scrape_both(&kvd, &etcd)?).alerts(rules)?, ABSENT);
    Ok(())
}

fn scrape_both(kvd: &Cluster, etcd: &Cluster) -> Result<Scrape> {
    let mut both = scrape(&kvd.members, r#"job="kvd""#)?;
    both.extend(scrape(&etcd.members, r#"job="mirror""#)?);
    Ok(both)
}

#[tokio::test(flavor = "multi_thread")]
async fn every_stream_of_the_client_avoids_a_learner() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let mut learner = Member::new("late", &cluster.folder().join("late"))?;
    let url = learner.peer_url();
    printed::at(
        &cluster.members[0],
        &format!("kvctl member add late --learner --peer-urls={url}"),
    )?;
    learner.add_arguments(&["--initial-cluster-state=existing"]);
    learner.start(&format!("{},late={url}", cluster.initial_cluster()))?;
    learner.wait_ready(LONG_DEADLINE).await?;
    let both = Client::builder([learner.client_url(), cluster.members[0].client_url()]).build()?;
    let lease = both.lease_grant(600, 0).await?.id;
    // The endpoints take turns, so each call after a successful one starts at the learner.
    for _ in 0..3 {
        let mut watch = both.watch("key", WatchOptions::new()).await?;
        let update = watch.next_update().now_or_never();
        ensure!(update.is_none(), "{update:?}");
        let mut fragments = both.watch_fragments("key", WatchOptions::new()).await?;
        both.set("key", "").await?;
        ensure!(watch.next().await?.events == fragments.next().await?.events);
        both.lease_keep_alive_once(lease).await?;
        ensure!(both.range_streamed(requests::get("key")).await?.count == 1);
    }
    let refusal = both.only(&learner.client_url())?.watch("key", WatchOptions::new()).await.err();
    ensure!(refusal.and_then(|error| error.wire()) == Some(WireError::NotSupportedForLearner));
    Ok(())
}
