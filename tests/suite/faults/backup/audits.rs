//! The status tells what the destination can restore, and the cluster repairs what it cannot.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::wait::{self, DEADLINE};
use serde_json::Value;

use super::bucket::{Behavior, Bucket};
use super::outages::put_random;
use super::{URL, read, restore, status, wait_fresh, wait_status};

/// Starts one member with a backup in `bucket`.
pub async fn start(bucket: &Bucket, arguments: &[&str]) -> Result<Cluster> {
    let arguments = [&["--backup-to", URL, "--backup-interval=200ms"], arguments].concat();
    let mut cluster = Cluster::prepare(1, &arguments)?;
    bucket.give_to(&mut cluster.members[0]);
    cluster.start_all().await?;
    Ok(cluster)
}

/// Waits until status, metrics and health conditions say that nothing can be restored.
async fn wait_red(member: &Member, cause: &str) -> Result<()> {
    wait::closely_until("a bad condition", DEADLINE, || async {
        let list: Value = http::get(&member.client_address(), "/v1/conditions")?.json()?;
        let mut conditions = list["conditions"].as_array().context("a list")?.iter();
        let condition =
            conditions.find(|it| it["name"] == "backup_restorable").context("the condition")?;
        ensure!(
            condition["state"] == "bad" && condition["cause"].to_string().contains(cause),
            "{condition}"
        );
        Ok(())
    })
    .await?;
    let status = status(member)?;
    ensure!(status["is_complete"] == false && status["restorable_since"].is_null(), "{status}");
    ensure!(
        member.metric("kvd_backup_restorable")? == 0.0
            && member.metric("kvd_backup_age_seconds")? > 0.0
    );
    ensure!(!member.kvctl(&["doctor"])?.status.success());
    Ok(())
}

/// Restores the newest state, and returns the value of `a`.
fn newest_value(cluster: &Cluster, bucket: &Bucket) -> Result<String> {
    let folder = tempfile::tempdir_in(cluster.folder())?;
    restore(URL, &[], &folder.path().join("data"), &bucket.variables())?;
    read(&folder.path().join("data"), "a")?.1.context("the key")
}

#[tokio::test(flavor = "multi_thread")]
async fn an_emptied_bucket_is_red_until_a_full_backup_gets_through() -> Result<()> {
    let bucket = Bucket::start().await?;
    let cluster = start(&bucket, &[]).await?;
    let member = &cluster.members[0];
    put_random(member, 100_000).await?;
    wait_fresh(member).await?;
    bucket.set(Behavior::RefusesAbove(50_000));
    bucket.change(|objects| objects.clear());
    member.put("a", "small").await?;
    wait_red(member, "no usable full backup").await?;
    bucket.set(Behavior::Works);
    wait_fresh(member).await?;
    ensure!(member.metric("kvd_backup_restorable")? == 1.0);
    ensure!(newest_value(&cluster, &bucket)? == "small");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_that_cannot_read_are_red() -> Result<()> {
    let bucket = Bucket::start().await?;
    bucket.set(Behavior::RefusesReads);
    let cluster = start(&bucket, &["--backup-verify-interval=0"]).await?;
    wait_red(&cluster.members[0], "AccessDenied").await?;
    bucket.set(Behavior::Works);
    wait_fresh(&cluster.members[0]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_backup_ahead_of_the_deltas_leaves_no_gap() -> Result<()> {
    let bucket = Bucket::start().await?;
    let flags = ["--backup-verify-interval=0", "--backup-interval=1h"];
    let cluster = start(&bucket, &flags).await?;
    let member = &cluster.members[0];
    wait_fresh(member).await?;
    for number in 0..5 {
        member.put("a", number.to_string()).await?;
    }
    Kvctl::of(member).succeed(&["backup", "now"])?;
    let status = wait_status(member, |status| status["is_checked"] == true).await?;
    ensure!(status["gaps"][0].is_null(), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_delta_is_a_gap_and_fails_a_verification_once() -> Result<()> {
    let bucket = Bucket::start().await?;
    let cluster = start(&bucket, &["--backup-verify-interval=0"]).await?;
    let member = &cluster.members[0];
    let mut revisions = Vec::new();
    for number in 0..5 {
        wait_fresh(member).await?;
        revisions.push(member.put("a", number.to_string()).await?);
    }
    Kvctl::of(member).succeed(&["backup", "now"])?;
    Kvctl::of(member).succeed(&["user", "add", "alice:secret"])?;
    Kvctl::of(member).succeed(&["lease", "grant", "3600"])?;
    ensure!(Kvctl::of(member).succeed(&["backup", "verify"])?.contains(", equal"));
    let lost = format!("-{:016}-{:016}-", revisions[2], revisions[1]);
    bucket.change(|objects| objects.retain(|name, _| !name.contains(&lost)));
    let status = wait_status(member, |status| !status["gaps"][0].is_null()).await?;
    ensure!(status["gaps"][0]["first_revision"] == revisions[2], "{status}");
    ensure!(status["ranges"][1]["first_revision"] == revisions[4], "{status}");
    let output = member.kvctl(&["backup", "verify"])?;
    ensure!(!output.status.success() && String::from_utf8(output.stderr)?.contains("missing"));
    let text = Kvctl::of(member).succeed(&["backup", "verify"])?;
    ensure!(text.contains(", equal") && text.contains("\ngap "), "{text}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_falls_back_from_a_damaged_full_backup() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = start(&bucket, &["--backup-verify-interval=0"]).await?;
    wait_fresh(&cluster.members[0]).await?;
    cluster.members[0].put("a", "1").await?;
    Kvctl::of(&cluster.members[0]).succeed(&["backup", "now"])?;
    let revision = cluster.members[0].put("a", "2").await?;
    wait_fresh(&cluster.members[0]).await?;
    cluster.members[0].kill()?;
    bucket.change(|objects| {
        let newest = objects.iter_mut().rfind(|(name, _)| name.contains("/full/"));
        newest.map(|(_, object)| object.truncate(40)).context("a full backup")
    })?;
    let dir = cluster.folder().join("restored");
    let said = restore(URL, &[], &dir, &bucket.variables())?;
    ensure!(said.contains("is damaged"), "{said}");
    ensure!(read(&dir, "a")? == (revision, Some("2".to_owned())));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cleanup_runs_while_every_upload_fails() -> Result<()> {
    let bucket = Bucket::start().await?;
    let cluster = start(&bucket, &["--backup-keep=8s"]).await?;
    let member = &cluster.members[0];
    wait_fresh(member).await?;
    let first = bucket.names();
    member.put("a", "1").await?;
    Kvctl::of(member).succeed(&["backup", "now"])?;
    bucket.set(Behavior::RefusesAbove(0));
    wait::closely_until("a cleanup", DEADLINE, || async {
        ensure!(!bucket.names().contains(&first[0]));
        Ok(())
    })
    .await?;
    ensure!(newest_value(&cluster, &bucket)? == "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_stops_uploads_its_last_changes_or_warns() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = start(&bucket, &["--backup-interval=1h"]).await?;
    wait_fresh(&cluster.members[0]).await?;
    // The first change is uploaded at once, and the next one waits for the interval.
    cluster.members[0].put("a", "first").await?;
    wait_fresh(&cluster.members[0]).await?;
    cluster.members[0].put("a", "last").await?;
    ensure!(cluster.members[0].terminate(DEADLINE).await?.success());
    ensure!(newest_value(&cluster, &bucket)? == "last");
    bucket.set(Behavior::Silent);
    cluster.start_all().await?;
    cluster.members[0].put("a", "lost").await?;
    ensure!(cluster.members[0].terminate(Duration::from_secs(25)).await?.success());
    ensure!(cluster.members[0].log().contains("before its last changes were backed up"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_with_object_lock_gets_checksums() -> Result<()> {
    let bucket = Bucket::start().await?;
    bucket.set(Behavior::Retains);
    let cluster = start(&bucket, &[]).await?;
    cluster.members[0].put("a", "1").await?;
    wait_fresh(&cluster.members[0]).await?;
    ensure!(newest_value(&cluster, &bucket)? == "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn old_deltas_are_listed_rarely_but_a_lost_new_one_is_found() -> Result<()> {
    audit_long_history(Behavior::Works).await
}

#[tokio::test(flavor = "multi_thread")]
async fn old_deltas_are_listed_rarely_if_the_bucket_ignores_start_after() -> Result<()> {
    audit_long_history(Behavior::IgnoresStart).await
}

fn old_delta_name(history: &str, id: usize) -> String {
    let delta = format!("{0:016}-{0:016}-{0:016}-{0:011}-{1:016x}-{id:016x}", 1, id - 1);
    format!("{history}/part/{delta}.000000.last")
}

async fn audit_long_history(behavior: Behavior) -> Result<()> {
    const OLD: usize = 3000;
    let bucket = Bucket::start().await?;
    bucket.set(behavior);
    let cluster = start(&bucket, &["--backup-verify-interval=0"]).await?;
    let member = &cluster.members[0];
    put_random(member, 100_000).await?;
    wait_fresh(member).await?;
    let names = bucket.names();
    let (history, _) = names.iter().find_map(|it| it.split_once("/full/")).context("a backup")?;
    for id in 1..=OLD {
        bucket.add(old_delta_name(history, id));
    }
    // Each new full backup is audited at once.
    let mut listing_counts = Vec::new();
    for _ in 0..3 {
        member.put("a", "1").await?;
        wait_fresh(member).await?;
        Kvctl::of(member).succeed(&["backup", "now"])?;
        listing_counts.push(bucket.listing_count(&old_delta_name(history, OLD / 2)));
    }
    ensure!(listing_counts[0] > 0 && listing_counts[0] == listing_counts[2], "{listing_counts:?}");
    bucket.expire_tokens();
    Kvctl::of(member).succeed(&["backup", "now"])?;
    ensure!(member.metric("kvd_backup_restorable")? == 1.0);
    // Without a new delta, the member cannot tell whether a token merely replays the last listing.
    let newest_delta = || bucket.names().into_iter().filter(|name| name.contains("/part/")).max();
    let started = std::time::Instant::now();
    let has_listed_all = loop {
        let newest = newest_delta();
        bucket.expire_tokens();
        Kvctl::of(member).succeed(&["backup", "now"])?;
        let listing_count = bucket.listing_count(&old_delta_name(history, OLD / 2));
        Kvctl::of(member).succeed(&["backup", "now"])?;
        if newest_delta() == newest {
            break bucket.listing_count(&old_delta_name(history, OLD / 2)) > listing_count;
        }
        ensure!(started.elapsed() < DEADLINE, "new deltas keep arriving");
    };
    ensure!(has_listed_all == (behavior == Behavior::IgnoresStart));
    bucket.set(Behavior::RefusesAbove(50_000));
    let lost = member.put("a", "2").await?;
    wait_fresh(member).await?;
    member.put("a", "3").await?;
    wait_fresh(member).await?;
    let lost = format!("-{lost:016}-{:016}-", lost - 1);
    bucket.change(|objects| objects.retain(|name, _| !name.contains(&lost)));
    wait::closely_until("the finding", DEADLINE, || async {
        ensure!(member.metric("kvd_backup_restorable")? == 0.0);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn every_audit_of_a_folder_finds_a_lost_old_delta() -> Result<()> {
    let mut cluster =
        Cluster::prepare(1, &["--backup-interval=200ms", "--backup-verify-interval=0"])?;
    let folder = cluster.folder().join("backup");
    std::fs::create_dir(&folder)?;
    cluster.members[0].add_arguments(&[&format!("--backup-to=file://{}", folder.display())]);
    cluster.start_all().await?;
    let member = &cluster.members[0];
    wait_fresh(member).await?;
    let lost = member.put("a", "lost").await?;
    let status = wait_fresh(member).await?;
    let history = status["history"].as_str().context("a history")?;
    for id in 1..=3000 {
        std::fs::write(folder.join(old_delta_name(history, id)), "old")?;
    }
    for _ in 0..3 {
        member.put("a", "later").await?;
        wait_fresh(member).await?;
    }
    Kvctl::of(member).succeed(&["backup", "now"])?;
    ensure!(member.metric("kvd_backup_gaps")? == 0.0);
    for entry in std::fs::read_dir(folder.join(history).join("part"))? {
        let path = entry?.path();
        if path.to_string_lossy().contains(&format!("-{lost:016}-{:016}-", lost - 1)) {
            std::fs::remove_file(path)?;
        }
    }
    Kvctl::of(member).succeed(&["backup", "now"])?;
    wait::closely_until("the gap", DEADLINE, || async {
        ensure!(member.metric("kvd_backup_gaps")? == 1.0);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_age_includes_a_role_that_was_added_during_an_upload() -> Result<()> {
    let bucket = Bucket::start().await?;
    let cluster =
        start(&bucket, &["--backup-verify-interval=0", "--backup-rate-limit=100KiB"]).await?;
    let member = &cluster.members[0];
    let before = member.put("a", "1").await?;
    wait_fresh(member).await?;
    put_random(member, 800_000).await?;
    wait_status(member, |status| status["age_seconds"].as_u64() >= Some(2)).await?;
    Kvctl::of(member).succeed(&["role", "add", "late"])?;
    let added_at = Instant::now();
    bucket.set(Behavior::Slow(Duration::from_secs(2)));
    let status = wait_status(member, |status| status["newest"]["revision"] != before).await?;
    let age = status["age_seconds"].as_u64().context("an age")?;
    ensure!(status["is_complete"] == true || age + 3 >= added_at.elapsed().as_secs(), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_age_of_a_waiting_role_survives_a_restart() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = start(&bucket, &[]).await?;
    let member = &mut cluster.members[0];
    member.put("a", "1").await?;
    wait_fresh(member).await?;
    bucket.set(Behavior::Fails(403, "AccessDenied"));
    Kvctl::of(member).succeed(&["role", "add", "late"])?;
    wait_status(member, |status| status["age_seconds"].as_u64() >= Some(8)).await?;
    member.terminate(DEADLINE).await?;
    cluster.start_all().await?;
    // Until the member has caught up, the age counts from its last upload anyway.
    let started_at = Instant::now();
    let status = wait_status(&cluster.members[0], |_| started_at.elapsed().as_secs() >= 3).await?;
    ensure!(status["age_seconds"].as_u64() >= Some(8), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_age_grows_while_a_new_destination_has_no_backup() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = start(&bucket, &[]).await?;
    cluster.members[0].put("a", "1").await?;
    wait_fresh(&cluster.members[0]).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    bucket.set(Behavior::Fails(403, "AccessDenied"));
    cluster.members[0].add_arguments(&["--backup-to", "s3://bucket/other"]);
    cluster.start_all().await?;
    let member = &cluster.members[0];
    // Until the member has caught up, the age counts from its last upload.
    let started_at = Instant::now();
    wait_status(member, |status| {
        started_at.elapsed().as_secs() >= 3 && status["age_seconds"].as_u64() >= Some(2)
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_warns_if_it_stops_before_the_full_backup_is_complete() -> Result<()> {
    let bucket = Bucket::start().await?;
    bucket.set(Behavior::Fails(503, "SlowDown"));
    let mut cluster = start(&bucket, &[]).await?;
    let member = &mut cluster.members[0];
    put_random(member, 100_000).await?;
    bucket.set(Behavior::RefusesAbove(50_000));
    member.wait_log("starting the continuous backup", DEADLINE).await?;
    member.terminate(DEADLINE).await?;
    member.wait_log("stopping before its last changes were backed up", DEADLINE).await
}
