//! Destinations that are away, full or late for a while.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::PutRequest;
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::tmpfs::Tmpfs;
use kvd_tests::wait::{self, DEADLINE};
use rand::Rng;

use super::bucket::{Behavior, Bucket};
use super::destinations::wait_failure;
use super::{URL, open, read, restore, status, wait_fresh};

/// Restores the newest state and compares it with the hash that a member had.
pub async fn compare(cluster: &mut Cluster, url: &str, variables: &[(&str, String)]) -> Result<()> {
    let wanted = cluster.members[0].hash_kv(0).await?;
    cluster.members[0].kill()?;
    let dir = cluster.folder().join("restored");
    restore(url, &[], &dir, variables)?;
    let store = open(&dir)?;
    let hash = store.hash_history(0)?;
    ensure!(hash.revision == wanted.hash_revision && hash.hash == wanted.hash);
    store.close();
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_destination_that_was_silent_or_gone_is_used_again_soon() -> Result<()> {
    let mut bucket = Bucket::start().await?;
    let mut cluster = Cluster::prepare(1, &["--backup-to", URL, "--backup-interval", "300ms"])?;
    bucket.give_to(&mut cluster.members[0]);
    cluster.start_all().await?;
    cluster.members[0].put("a", "0").await?;
    wait_fresh(&cluster.members[0]).await?;
    bucket.set(Behavior::Silent);
    for _ in 0..20 {
        let begin = Instant::now();
        cluster.members[0].put("a", "silent").await?;
        ensure!(begin.elapsed() < Duration::from_secs(5), "a put waited");
    }
    wait_failure(&cluster.members[0], "no answer within").await?;
    // A request that waits does not hold up a stop.
    let ended = cluster.members[0].terminate(Duration::from_secs(25)).await?;
    ensure!(ended.success(), "{ended}");
    bucket.refuse().await;
    cluster.start_all().await?;
    cluster.members[0].put("a", "gone").await?;
    wait_failure(&cluster.members[0], "error sending request").await?;
    bucket.set(Behavior::Works);
    bucket.accept().await?;
    wait_fresh(&cluster.members[0]).await?;
    compare(&mut cluster, URL, &bucket.variables()).await
}

pub async fn put_random(member: &Member, bytes: usize) -> Result<()> {
    let mut value = vec![0; bytes];
    rand::rng().fill_bytes(&mut value);
    let request = PutRequest {
        key: Bytes::from_static(b"large"),
        value: value.into(),
        ..PutRequest::default()
    };
    member.kv().await?.put(request).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_full_folder_is_told_and_goes_on_when_there_is_room() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let disk = Tmpfs::mount(&folder.path().join("small"), 1)?;
    let url = format!("file://{}", folder.path().join("small").display());
    let mut cluster =
        Cluster::start(1, &["--backup-to", &url, "--backup-interval", "200ms"]).await?;
    cluster.members[0].put("a", "1").await?;
    wait_fresh(&cluster.members[0]).await?;
    put_random(&cluster.members[0], 1_200_000).await?;
    wait_failure(&cluster.members[0], "No space left").await?;
    // What was there before is whole.
    let dir = cluster.folder().join("before");
    restore(&url, &[], &dir, &[])?;
    ensure!(read(&dir, "a")?.1.as_deref() == Some("1"));
    disk.resize(32)?;
    wait_fresh(&cluster.members[0]).await?;
    compare(&mut cluster, &url, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bucket_that_lists_late_is_neither_damaged_nor_another_one() -> Result<()> {
    let bucket = Bucket::start().await?;
    bucket.set(Behavior::ListsLate(Duration::from_secs(2)));
    let arguments =
        ["--backup-to", URL, "--backup-interval", "300ms", "--backup-verify-interval", "1s"];
    let mut cluster = Cluster::prepare(3, &arguments)?;
    cluster.members.iter_mut().for_each(|member| bucket.give_to(member));
    cluster.start_all().await?;
    let uploader = super::uploader(&cluster).await?;
    cluster.members[uploader].kill()?;
    let left = (uploader + 1) % 3;
    for number in 0..5 {
        cluster.members[left].put("a", number.to_string()).await?;
    }
    wait_fresh(&cluster.members[left]).await?;
    wait::until("a verification", DEADLINE, || async {
        let status = status(&cluster.members[left])?;
        ensure!(status["proof"]["ok"] == true, "{status}");
        Ok(())
    })
    .await?;
    let names = bucket.names();
    let histories: BTreeSet<_> = names.iter().map(|name| name.split('/').nth(2)).collect();
    ensure!(histories.len() == 1, "{histories:?}");
    Ok(())
}
