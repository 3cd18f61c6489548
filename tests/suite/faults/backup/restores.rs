//! Restores that could return another state than the wanted one.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use kvd_mvcc::Table;
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::copy_dir;
use kvd_tests::wait::DEADLINE;

use super::audits::start;
use super::bucket::{Behavior, Bucket};
use super::{URL, names, open, read, refused, restore, restore_member, wait_fresh};

/// Returns `--at` for a second in which nothing is written.
pub async fn quiet_moment() -> Result<String> {
    tokio::time::sleep(Duration::from_millis(2_100)).await;
    let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs();
    tokio::time::sleep(Duration::from_millis(1_100)).await;
    Ok(format!("--at=@{now}"))
}

/// Grants a lease. Returns its ID.
fn grant(cluster: &Cluster) -> Result<i64> {
    let said = Kvctl::of(&cluster.members[0]).succeed(&["lease", "grant", "3600"])?;
    Ok(i64::from_str_radix(said.split(' ').nth(1).context("an ID")?, 16)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moment_before_the_end_of_a_lease_has_its_key() -> Result<()> {
    let bucket = Bucket::start().await?;
    let cluster = start(&bucket, &[]).await?;
    let member = &cluster.members[0];
    let lease = grant(&cluster)?;
    wait_fresh(member).await?;
    let revision = member.put_with_lease("leader", "me", lease).await?;
    let at = quiet_moment().await?;
    Kvctl::of(member).succeed(&["lease", "revoke", &format!("{lease:x}")])?;
    wait_fresh(member).await?;
    let dir = cluster.folder().join("restored");
    restore(URL, &[&at], &dir, &bucket.variables())?;
    ensure!(read(&dir, "leader")? == (revision, Some("me".to_owned())));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_from_before_a_restart_has_its_lease() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = start(&bucket, &[]).await?;
    wait_fresh(&cluster.members[0]).await?;
    bucket.set(Behavior::Fails(403, "AccessDenied"));
    let lease = grant(&cluster)?;
    let revision = cluster.members[0].put_with_lease("lock", "held", lease).await?;
    Kvctl::of(&cluster.members[0]).succeed(&["lease", "revoke", &format!("{lease:x}")])?;
    cluster.members[0].terminate(DEADLINE).await?;
    bucket.set(Behavior::Works);
    cluster.start_all().await?;
    wait_fresh(&cluster.members[0]).await?;
    let dir = cluster.folder().join("restored");
    let said = restore(URL, &[&format!("--revision={revision}")], &dir, &bucket.variables())?;
    ensure!(read(&dir, "lock")?.1.is_some() && said.contains("granted again"), "{said}");
    let store = open(&dir)?;
    ensure!(names(&store, Table::Lease) == [&lease.to_be_bytes()[..]]);
    store.close();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_branch_of_a_cloned_member_has_its_own_data() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = start(&bucket, &[]).await?;
    cluster.members[0].put("a", "common").await?;
    wait_fresh(&cluster.members[0]).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    let data = cluster.members[0].data_dir();
    let image = cluster.folder().join("image");
    copy_dir(&data, &image)?;
    let mut ends = Vec::new();
    for (value, writes) in [("production", 2), ("clone", 4)] {
        std::fs::remove_dir_all(&data)?;
        copy_dir(&image, &data)?;
        cluster.start_all().await?;
        let mut revision = 0;
        for _ in 0..writes {
            revision = cluster.members[0].put("a", value).await?;
            wait_fresh(&cluster.members[0]).await?;
        }
        ends.push((revision, value));
        if value == "clone" {
            Kvctl::of(&cluster.members[0]).succeed(&["backup", "now"])?;
        }
        cluster.members[0].kill()?;
    }
    let question = refused(URL, &[], &cluster.folder().join("none"), &bucket.variables())?;
    for (revision, value) in ends {
        let (before, _) = question
            .split_once(&format!(" with revision {revision} "))
            .context(question.clone())?;
        let branch = before.rsplit(' ').next().context("an ID")?;
        let dir = cluster.folder().join(value);
        restore(URL, &["--branch", branch], &dir, &bucket.variables())?;
        ensure!(read(&dir, "a")? == (revision, Some(value.to_owned())));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_were_restored_from_another_state_or_started_empty_stay_outside() -> Result<()>
{
    let bucket = Bucket::start().await?;
    let old = start(&bucket, &[]).await?;
    let earlier = format!("--revision={}", old.members[0].put("a", "1").await?);
    old.members[0].put("a", "2").await?;
    wait_fresh(&old.members[0]).await?;
    let mut cluster = Cluster::prepare(5, &[])?;
    let variables = bucket.variables();
    let said = restore_member(&cluster, 0, URL, &[], &variables)?;
    let (_, same) = said.split_once("the other members with ").context(said.clone())?;
    let same: Vec<&str> = same.split_whitespace().collect();
    // The source goes on, and the revision stays.
    grant(&old)?;
    wait_fresh(&old.members[0]).await?;
    for (index, point) in [(1, &same[..]), (2, &same), (3, &[&earlier])] {
        restore_member(&cluster, index, URL, point, &variables)?;
    }
    // An older kvutl writes no such file.
    for member in &cluster.members[2..4] {
        std::fs::remove_file(member.data_dir().join("member/origin"))?;
    }
    // The empty member is first. Otherwise it would learn that the cluster has begun, and exit.
    let initial_cluster = cluster.initial_cluster().to_owned();
    cluster.members[4].start(&initial_cluster)?;
    cluster.members[4].wait_log("starting a member", DEADLINE).await?;
    for member in &mut cluster.members[..4] {
        member.start(&initial_cluster)?;
    }
    cluster.members[2].wait_ready(DEADLINE).await?;
    ensure!(Kvctl::of(&cluster.members[2]).succeed(&["get", "a", "--print-value-only"])? == "2\n");
    for member in &cluster.members[3..] {
        member.wait_log("restored from a different state", DEADLINE).await?;
        ensure!(!member.kvctl(&["--command-timeout=1s", "get", "a"])?.status.success());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_has_the_quotas_and_rate_limits_of_its_revision() -> Result<()> {
    let bucket = Bucket::start().await?;
    let cluster = start(&bucket, &[]).await?;
    let member = &cluster.members[0];
    wait_fresh(member).await?;
    Kvctl::of(member).succeed(&["quota", "set", "a/", "--keys=1"])?;
    Kvctl::of(member).succeed(&["limit", "set", "--user=batch", "--requests=5"])?;
    let revision = member.put("a/1", "x").await?;
    member.put("b", "x").await?;
    Kvctl::of(member).succeed(&["quota", "delete", "a/"])?;
    wait_fresh(member).await?;
    Kvctl::of(member).succeed(&["backup", "verify"])?;
    let mut restored = Cluster::prepare(1, &[])?;
    let point = format!("--revision={revision}");
    restore_member(&restored, 0, URL, &[&point], &bucket.variables())?;
    restored.start_all().await?;
    let member = &restored.members[0];
    ensure!(Kvctl::of(member).succeed(&["quota", "list"])? == "a/  1 of 1 keys\n");
    ensure!(Kvctl::of(member).succeed(&["limit", "list"])? == "user batch: 5 requests a second\n");
    ensure!(member.put("a/2", "x").await.is_err());
    Ok(())
}
