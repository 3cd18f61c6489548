//! One member goes on where another one has stopped.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvd_api::pb::etcdserverpb::CompactionRequest;
use kvd_tests::cluster::Cluster;

use super::bucket::{Behavior, Bucket};
use super::{URL, read, restore, wait_fresh};

/// The test allows a busy machine one more interval, so this must be longer than its pauses.
const INTERVAL: Duration = Duration::from_secs(4);

#[tokio::test(flavor = "multi_thread")]
async fn the_loss_of_the_uploading_member_and_then_of_all_costs_one_interval() -> Result<()> {
    let destination = tempfile::tempdir()?;
    let url = format!("file://{}", destination.path().display());
    let mut cluster = Cluster::start(3, &["--backup-to", &url, "--backup-interval", "4s"]).await?;
    cluster.members[0].put("a", "0").await?;
    wait_fresh(&cluster.members[0]).await?;
    let uploader = super::uploader(&cluster).await?;
    let left = (uploader + 1) % 3;
    cluster.members[uploader].kill()?;
    let begin = Instant::now();
    let mut written = Vec::new();
    // A member that waits for its turn would not upload in this time.
    while begin.elapsed() < INTERVAL * 5 / 2 {
        // There may be no leader for a moment.
        let value = format!("{:?}", begin.elapsed());
        if let Ok(revision) = cluster.members[left].put("a", &value).await {
            written.push((revision, Instant::now(), value));
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let end = Instant::now();
    for member in &mut cluster.members {
        if member.pid().is_some() {
            member.kill()?;
        }
    }
    let dir = cluster.folder().join("restored");
    restore(&url, &[], &dir, &[])?;
    let (restored, value) = read(&dir, "a")?;
    // A put whose answer was lost is not among them.
    if let Some((_, _, wanted)) = written.iter().find(|(revision, ..)| *revision == restored) {
        ensure!(value.as_ref() == Some(wanted), "{value:?} instead of {wanted}");
    }
    ensure!(value.is_some(), "the key is missing");
    let lost = written.iter().find(|(revision, ..)| *revision > restored);
    let lost = lost.map_or(Duration::ZERO, |(_, time, _)| end - *time);
    println!("{lost:?} of {:?} are lost", end - begin);
    // A busy machine may need some time more.
    ensure!(lost < INTERVAL * 2, "{lost:?} are lost");
    Ok(())
}

/// All members stop while a compaction waits for the backup.
#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_waits_for_the_backup_also_after_a_restart_of_all() -> Result<()> {
    let bucket = Bucket::start().await?;
    let mut cluster = Cluster::prepare(3, &["--backup-to", URL, "--backup-interval", "200ms"])?;
    for member in &mut cluster.members {
        bucket.give_to(member);
    }
    cluster.start_all().await?;
    cluster.members[0].put("a", "0").await?;
    wait_fresh(&cluster.members[0]).await?;
    let mut revisions = Vec::new();
    for is_killed in [false, true] {
        bucket.set(Behavior::Fails(403, "AccessDenied"));
        let value = format!("compacted, killed: {is_killed}");
        revisions.push((cluster.members[0].put("a", &value).await?, value));
        let request = CompactionRequest {
            revision: cluster.members[0].put("a", "kept").await?,
            physical: false,
        };
        cluster.members[0].kv().await?.compact(request).await?;
        for member in &mut cluster.members {
            if is_killed {
                member.kill()?
            } else {
                member.terminate(Duration::from_secs(20)).await?;
            }
        }
        bucket.set(Behavior::Works);
        cluster.start_all().await?;
        wait_fresh(&cluster.members[0]).await?;
    }
    for member in &mut cluster.members {
        member.kill()?;
    }
    for (revision, value) in revisions {
        let dir = cluster.folder().join(revision.to_string());
        restore(URL, &["--revision", &revision.to_string()], &dir, &bucket.variables())?;
        ensure!(read(&dir, "a")? == (revision, Some(value)));
    }
    Ok(())
}
