//! The disk space of restores and verifications.

use std::fs;

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::printed;
use kvd_tests::tmpfs::Tmpfs;

use super::{kvctl, put, read, restore, wait_fresh, wait_verification};

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_writes_no_compacted_record() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let cluster = Cluster::start(
        1,
        &[&format!("--backup-to={url}"), "--backup-interval=200ms"],
    )
    .await?;
    let member = &cluster.members[0];
    wait_fresh(member).await?;
    put(member, "key", "compacted-value", 0).await?;
    let revision = put(member, "key", "current-value", 0).await?;
    kvctl(member, &["compaction", &revision.to_string()])?;
    kvctl(member, &["backup", "verify"])?;
    let restored = cluster.folder().join("restored");
    restore(&url, &[], &restored, &[])?;
    let mut search = printed::shell("grep -rq current-value . && ! grep -r compacted-value .")?;
    printed::succeed(search.current_dir(&restored))?;
    ensure!(read(&restored, "key")? == (revision, Some("current-value".to_owned())));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_verification_without_room_fails_on_every_member() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let to = format!("--backup-to=file://{}", folder.path().display());
    let mut cluster = Cluster::prepare(2, &[&to, "--backup-verify-interval=0"])?;
    let data_dir = cluster.members[0].data_dir();
    fs::create_dir_all(&data_dir)?;
    let _disk = Tmpfs::mount(&data_dir, 400)?;
    cluster.start_all().await?;
    wait_fresh(&cluster.members[0]).await?;
    // Leaves 190 MiB, which is just below two reserves.
    let mut fill =
        printed::shell("fallocate -l $(($(df -m --output=avail . | tail -1) - 190))M filler")?;
    printed::succeed(fill.current_dir(&data_dir))?;
    ensure!(
        !cluster.members[0]
            .kvctl(&["backup", "verify"])?
            .status
            .success()
    );
    let status = wait_verification(&cluster.members[1], false).await?;
    ensure!(
        status["proof"].to_string().contains("free some space"),
        "{status}"
    );
    put(&cluster.members[0], "key", "1", 0).await?;
    cluster.members[0].kill()
}
