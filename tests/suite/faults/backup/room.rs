//! The disk space and the memory of restores and verifications.

use anyhow::{Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::printed;

use super::{read, restore, wait_fresh, wait_verification};

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_writes_no_compacted_record() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let url = format!("file://{}", folder.path().display());
    let cluster =
        Cluster::start(1, &[&format!("--backup-to={url}"), "--backup-interval=200ms"]).await?;
    let member = &cluster.members[0];
    wait_fresh(member).await?;
    member.put("key", "compacted-value").await?;
    let revision = member.put("key", "current-value").await?;
    Kvctl::of(member).succeed(&["compaction", &revision.to_string()])?;
    Kvctl::of(member).succeed(&["backup", "verify"])?;
    let restored = cluster.folder().join("restored");
    restore(&url, &[], &restored, &[])?;
    let mut search = printed::shell("grep -rq current-value . && ! grep -r compacted-value .")?;
    printed::succeed(search.current_dir(&restored))?;
    ensure!(read(&restored, "key")? == (revision, Some("current-value".to_owned())));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_without_memory_fails_on_every_member() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let to = format!("--backup-to=file://{}", folder.path().display());
    let mut cluster = Cluster::prepare(2, &[&to, "--backup-verify-interval=0"])?;
    cluster.members[0].add_arguments(&["--memory-limit=1000000"]);
    cluster.start_all().await?;
    wait_fresh(&cluster.members[1]).await?;
    let output = cluster.members[0].kvctl(&["backup", "verify"])?;
    let error = String::from_utf8(output.stderr)?;
    ensure!(!output.status.success() && error.contains("more memory"), "{error}");
    ensure!(!error.contains("credentials"), "{error}");
    let status = wait_verification(&cluster.members[1], false).await?;
    ensure!(status["proof"].to_string().contains("more memory"), "{status}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_verification_agrees_with_the_store_around_compactions() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let to = format!("--backup-to=file://{}", folder.path().display());
    let cluster = Cluster::start(1, &[&to, "--backup-interval=200ms"]).await?;
    let member = &cluster.members[0];
    wait_fresh(member).await?;
    let steps = "put a 1,put b 1,put a 2,compaction 4,put b 2,del a,compaction 6,backup now,del b,\
                 compaction 7,put a 3";
    for step in steps.split(',') {
        Kvctl::of(member).succeed(&Vec::from_iter(step.split(' ')))?;
        Kvctl::of(member).succeed(&["backup", "verify"])?;
    }
    Ok(())
}
