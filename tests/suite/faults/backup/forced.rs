//! The histories before and after `--force-new-cluster`.

use anyhow::{Context, Result, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::printed;
use kvd_tests::wait::{self, DEADLINE};

use super::audits::start;
use super::bucket::Bucket;
use super::{URL, open, read, refused, restore, wait_fresh};

/// Writes a key, and stops the member once the backup has it. Returns the name of the history.
async fn write_and_stop(cluster: &mut Cluster, value: &str) -> Result<String> {
    cluster.members[0].put("a", value).await?;
    let status = wait_fresh(&cluster.members[0]).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    Ok(status["history"].as_str().context("a history")?.to_owned())
}

async fn force(cluster: &mut Cluster) -> Result<()> {
    cluster.members[0].add_arguments(&["--force-new-cluster", "--force-bump-revision=1000"]);
    cluster.start_all().await
}

async fn wait_next_second() -> Result<()> {
    let now = || std::time::UNIX_EPOCH.elapsed().map(|time| time.as_secs());
    let before = now()?;
    wait::closely_until("the next second", DEADLINE, || async {
        ensure!(now()? > before);
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_survivor_starts_a_history_and_dates_its_bump() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = start(&bucket, &[]).await?;
    write_and_stop(&mut cluster, "old").await?;
    wait_next_second().await?;
    force(&mut cluster).await?;
    let history = format!("--history={}", write_and_stop(&mut cluster, "forced").await?);
    wait_next_second().await?;
    let dir = cluster.folder().join("restored");
    ensure!(refused(URL, &[], &dir, &bucket.variables())?.contains(&history));
    restore(
        URL,
        &[&history, "--bump-revision=1000", "--mark-compacted"],
        &dir,
        &bucket.variables(),
    )?;
    ensure!(read(&dir, "a")? == (2003, Some("forced".to_owned())));
    let dated = Vec::from_iter(open(&dir)?.revision_times().map(|it| it.0));
    ensure!(dated.contains(&2003), "{dated:?}");
    // That compaction removes the earlier times.
    let dir = cluster.folder().join("uncompacted");
    restore(URL, &[&history], &dir, &bucket.variables())?;
    ensure!(open(&dir)?.revision_times().any(|(revision, _)| revision == 1002));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_writes_that_a_survivor_lacked_are_reported_and_not_passed_over() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = start(&bucket, &[]).await?;
    let folder = cluster.folder().to_owned();
    let data = cluster.members[0].data_dir();
    let run = |line: &str| {
        printed::succeed(
            printed::shell(line)?.envs(bucket.variables()).env("DATA", &data).current_dir(&folder),
        )
    };
    write_and_stop(&mut cluster, "old").await?;
    run("cp -a \"$DATA\" behind")?;
    cluster.start_all().await?;
    let parent = write_and_stop(&mut cluster, "lost").await?;
    run("rm -r \"$DATA\"; mv behind \"$DATA\"")?;
    force(&mut cluster).await?;
    wait_fresh(&cluster.members[0]).await?;
    let doctor = || anyhow::Ok(String::from_utf8(cluster.members[0].kvctl(&["doctor"])?.stdout)?);
    let findings = wait::until("the finding", DEADLINE, || async {
        let findings = doctor()?;
        ensure!(findings.contains("revisions 3 to 3"), "{findings}");
        Ok(findings)
    })
    .await?;
    ensure!(refused(URL, &[], &folder.join("restored"), &bucket.variables())?.contains(&parent));
    ensure!(run(&format!("! kvd --restore-dry-run --restore-from={URL} 2>&1"))?.contains(&parent));
    run(printed::command(&findings, "kvutl restore")?)?;
    run("kvutl snapshot restore lost.db --data-dir=saved")?;
    ensure!(read(&folder.join("saved"), "a")? == (3, Some("lost".to_owned())));
    run(&format!("{} --force", printed::command(&findings, "kvutl backup delete")?))?;
    wait::until("the end of the finding", DEADLINE, || async {
        ensure!(!doctor()?.contains(&parent));
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_returns_after_a_mistaken_force_tells_how_to_save_its_writes() -> Result<()> {
    let mut cluster = Cluster::start(3, &[]).await?;
    cluster.members[0].terminate(DEADLINE).await?;
    cluster.members[1].put("a", "only copy").await?;
    cluster.members[1].terminate(DEADLINE).await?;
    cluster.members[2].kill()?;
    cluster.members[0].add_arguments(&["--force-new-cluster"]);
    cluster.restart(0).await?;
    // It learns of its removal at the first start, and refuses the second.
    for start in ["first", "second"] {
        cluster.spawn(1)?;
        cluster.members[1].wait_exit(DEADLINE).await?;
        let log = cluster.members[1].log();
        let save = printed::command(&log, "kvutl snapshot save")?;
        let line = format!("{save} && kvutl snapshot restore removed.db --data-dir={start}");
        printed::succeed(printed::shell(&line)?.current_dir(cluster.folder()))?;
        ensure!(read(&cluster.folder().join(start), "a")?.1.as_deref() == Some("only copy"));
    }
    Ok(())
}
