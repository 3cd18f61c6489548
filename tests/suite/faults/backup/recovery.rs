//! A cluster that has lost all its data comes back by `--restore-from`.

use std::fs;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::wait;

use super::audits::start;
use super::bucket::Bucket;
use super::{SOON, URL, kvctl, put, wait_fresh};

/// Backs up `a`, and loses the cluster. Returns the name of its history.
async fn lose_cluster(bucket: &Bucket) -> Result<String> {
    let mut old = start(bucket, &[]).await?;
    put(&old.members[0], "a", "saved", 0).await?;
    let status = wait_fresh(&old.members[0]).await?;
    old.members[0].kill()?;
    Ok(status["history"].as_str().context("a history")?.to_owned())
}

fn value(cluster: &Cluster, index: usize) -> Result<String> {
    kvctl(&cluster.members[index], &["get", "a", "--print-value-only"])
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_cluster_names_the_flags_that_restore_the_lost_one() -> Result<()> {
    let bucket = Bucket::start().await?;
    let history = lose_cluster(&bucket).await?;
    let mut cluster = start(&bucket, &[]).await?;
    let flags = [
        format!("--restore-from={URL}"),
        format!("--restore-history={history}"),
    ];
    wait::until("the notice", SOON, || async {
        let said = String::from_utf8(cluster.members[0].kvctl(&["doctor"])?.stdout)?;
        ensure!(flags.iter().all(|flag| said.contains(flag)), "{said}");
        ensure!(cluster.members[0].log().contains(&flags.join(" ")));
        Ok(())
    })
    .await?;
    cluster.members[0].kill()?;
    fs::remove_dir_all(cluster.members[0].data_dir())?;
    cluster.members[0].add_arguments(&[&flags[0], &flags[1]]);
    cluster.start_all().await?;
    ensure!(value(&cluster, 0)? == "saved\n");
    ensure!(put(&cluster.members[0], "a", "newer", 0).await? > 1_000_000_000);
    // The flags have no effect on a member with data.
    cluster.members[0].terminate(SOON).await?;
    cluster.start_all().await?;
    ensure!(value(&cluster, 0)? == "newer\n");
    wait_fresh(&cluster.members[0]).await?;
    let said = String::from_utf8(cluster.members[0].kvctl(&["doctor"])?.stdout)?;
    ensure!(!said.contains("--restore-from"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_that_cannot_restore_fails() -> Result<()> {
    let bucket = Bucket::start().await?;
    for (size, reason) in [
        (1, "there is no backup"),
        (3, "only one member may restore"),
    ] {
        let mut cluster = Cluster::prepare(size, &["--restore-from", URL])?;
        let initial_cluster = cluster.initial_cluster().to_owned();
        let member = &mut cluster.members[0];
        bucket.give_to(member);
        member.start(&initial_cluster)?;
        ensure!(!member.wait_exit(SOON).await?.success());
        ensure!(member.log().contains(reason), "{}", member.log());
        ensure!(!member.data_dir().join("member").exists());
    }
    Ok(())
}
