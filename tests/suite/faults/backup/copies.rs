//! A quiet cluster keeps its backup beside a clone, and beside a restored copy.

use std::collections::HashSet;

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::kvctl::Kvctl;
use kvd_tests::member::copy_dir;
use kvd_tests::wait::{self, DEADLINE};

use super::audits::start;
use super::bucket::Bucket;
use super::owners::wait_doctor;
use super::{URL, read, refused, restore, restore_member, wait_fresh, wait_status};

#[tokio::test(flavor = "multi_thread")]
async fn a_clone_that_alone_takes_writes_is_reported_and_gets_a_branch() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut production = start(&bucket, &[]).await?;
    production.members[0].put("a", "production").await?;
    wait_fresh(&production.members[0]).await?;
    production.members[0].terminate(DEADLINE).await?;
    let mut clone = Cluster::prepare(1, &["--backup-to", URL, "--backup-interval=200ms"])?;
    copy_dir(&production.members[0].data_dir(), &clone.members[0].data_dir())?;
    bucket.give_to(&mut clone.members[0]);
    clone.start_all().await?;
    for _ in 0..3 {
        clone.members[0].put("a", "clone").await?;
        wait_fresh(&clone.members[0]).await?;
    }
    production.start_all().await?;
    let dir = production.folder().join("restored");
    wait::until("a question", DEADLINE, || async {
        let scratch = tempfile::tempdir()?;
        let question = refused(URL, &[], scratch.path(), &bucket.variables())?;
        ensure!(question.contains("--branch"), "{question}");
        Ok(())
    })
    .await?;
    for (cluster, value) in [(&production, "production"), (&clone, "clone")] {
        let member = &cluster.members[0];
        let status = wait_status(member, |status| status["branch"].is_string()).await?;
        wait_doctor(member, 1, "a clone of this cluster is writing").await?;
        ensure!(Kvctl::of(member).succeed(&["backup", "status"])?.contains("--branch "));
        let branch = status["branch"].as_str().context("an ID")?;
        let dir = dir.join(value);
        restore(URL, &["--branch", branch], &dir, &bucket.variables())?;
        ensure!(read(&dir, "a")?.1.as_deref() == Some(value));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restored_copy_leaves_the_history_of_a_quiet_cluster() -> Result<()> {
    let bucket = Bucket::start().await?;
    let live = start(&bucket, &[]).await?;
    live.members[0].put("a", "1").await?;
    let status = wait_fresh(&live.members[0]).await?;
    let history = format!("/{}/", status["history"].as_str().context("a history")?);
    let objects = || {
        HashSet::<String>::from_iter(
            bucket.names().into_iter().filter(|name| name.contains(&history)),
        )
    };
    let before = objects();
    let flags = ["--backup-to", URL, "--backup-interval=200ms", "--backup-keep=1s"];
    let mut copy = Cluster::prepare(1, &flags)?;
    restore_member(&copy, 0, URL, &[], &bucket.variables())?;
    bucket.give_to(&mut copy.members[0]);
    copy.start_all().await?;
    wait::closely_until("an answer to the notice", DEADLINE, || async {
        ensure!(objects().len() > before.len());
        Ok(())
    })
    .await?;
    ensure!(objects().is_superset(&before));
    Ok(())
}
