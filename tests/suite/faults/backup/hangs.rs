//! A backup folder whose calls hang, as on an NFS hard mount.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::Member;
use kvd_tests::tmpfs::Tmpfs;
use kvd_tests::wait::{self, DEADLINE};
use kvd_tests::{printed, shim};

use super::destinations::wait_failure;
use super::outages::{compare, put_random};
use super::wait_fresh;

/// Prepares a member with the library in `hang.c`. Returns the URL of its backup, too.
fn prepare(arguments: &[&str]) -> Result<(Cluster, String)> {
    let mut cluster = Cluster::prepare(1, arguments)?;
    let folder = cluster.folder().to_owned();
    let library = shim::compile(&folder, "hang", include_str!("hang.c"))?;
    // Only the file system can tell whether an escape is meant literally.
    fs::create_dir(folder.join("nfs-mount 1"))?;
    let url = format!("file://{}/nfs-mount%201", folder.display());
    let member = &mut cluster.members[0];
    member.set_variable("LD_PRELOAD", library.display());
    member.set_variable("KVD_TEST_HANG", folder.display());
    member.add_arguments(&[
        "--backup-to",
        &url,
        "--backup-interval=300ms",
        "--backup-verify-interval=0",
    ]);
    Ok((cluster, url))
}

async fn put_megabytes(member: &Member, count: usize) -> Result<()> {
    for _ in 0..count {
        put_random(member, 1_000_000).await?;
    }
    Ok(())
}

/// Compacts all history. Returns the time until its records were removed.
async fn compact(member: &Member) -> Result<Duration> {
    let revision = member.put("a", "1").await?.to_string();
    let count = || member.log().matches("finished compaction").count();
    let before = count();
    let start = Instant::now();
    Kvctl::of(member).succeed(&["compaction", &revision])?;
    wait::closely_until("the end of the compaction", DEADLINE, || async {
        ensure!(count() > before, "{}", member.log());
        Ok(start.elapsed())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hung_folder_blocks_no_stop_no_start_and_only_one_compaction() -> Result<()> {
    let (mut cluster, url) = prepare(&["--quota-backend-bytes=12000000"])?;
    cluster.start_all().await?;
    wait_fresh(&cluster.members[0]).await?;
    let trigger = cluster.folder().join("all");
    fs::write(&trigger, "")?;
    // After the restart, this delta has two chunks, and the timeout of the first is 100 s.
    put_megabytes(&cluster.members[0], 10).await?;
    ensure!(cluster.members[0].terminate(DEADLINE).await?.success());
    cluster.start_all().await?;
    let member = &cluster.members[0];
    Kvctl::of(member).succeed(&["compaction", "11"])?;
    put_megabytes(member, 11).await?;
    compact(member).await?;
    for _ in 0..3 {
        put_megabytes(member, 1).await?;
        let took = compact(member).await?;
        ensure!(took < Duration::from_secs(25), "it waited {took:?}");
    }
    wait_failure(member, "no answer within").await?;
    let findings = String::from_utf8(member.kvctl(&["doctor"])?.stdout)?;
    ensure!(findings.contains(&url), "{findings}");
    ensure!(!member.log().contains("raising NOSPACE"));

    fs::remove_file(trigger)?;
    wait_fresh(member).await?;
    Kvctl::of(member).succeed(&["backup", "verify"])?;
    compare(&mut cluster, &url, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn uploads_that_end_after_their_timeout_damage_nothing() -> Result<()> {
    let (mut cluster, url) = prepare(&[])?;
    cluster.start_all().await?;
    let member = &cluster.members[0];
    // A full backup of this has one whole chunk, and a small last one.
    put_megabytes(member, 9).await?;
    wait_fresh(member).await?;
    let trigger = cluster.folder().join("last");
    fs::write(&trigger, "")?;
    member.put("a", "late").await?;
    let error = String::from_utf8(member.kvctl(&["backup", "now"])?.stderr)?;
    ensure!(error.contains("no answer within"), "{error}");
    member.put("a", "newest").await?;
    fs::remove_file(trigger)?;
    wait_fresh(member).await?;
    Kvctl::of(member).succeed(&["backup", "verify"])?;
    let mut count = printed::shell("ls nfs-mount*/*/full | wc -l")?;
    let chunks: u32 = printed::succeed(count.current_dir(cluster.folder()))?.trim().parse()?;
    ensure!(chunks >= 3, "the late full backup has lost a chunk");
    compare(&mut cluster, &url, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_hung_full_backup_gives_up_its_temporary_file_on_a_short_disk() -> Result<()> {
    let (mut cluster, _) = prepare(&[])?;
    let disk = Tmpfs::mount(&cluster.members[0].data_dir(), 400)?;
    fs::write(cluster.folder().join("last"), "")?;
    cluster.start_all().await?;
    let member = &cluster.members[0];
    wait::closely_until("the upload", DEADLINE, || async {
        let mut listing = printed::shell("ls nfs-mount*/*/full/*.unfinished")?;
        printed::succeed(listing.current_dir(cluster.folder()))
    })
    .await?;
    // The reserve is 100 MiB.
    disk.leave_free(120)?;
    wait_failure(member, "no room to keep the temporary file").await
}
