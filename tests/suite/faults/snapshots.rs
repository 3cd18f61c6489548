//! Clients that ask for many snapshots, stop reading, or leave.

use std::fs;

use anyhow::{Context, Result, bail, ensure};
use kvd_api::pb::etcdserverpb::{CompactionRequest, PutRequest, SnapshotRequest, SnapshotResponse};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::requests;
use kvd_tests::tmpfs::Tmpfs;
use kvd_tests::wait::{self, DEADLINE};
use rand::Rng;
use tonic::Streaming;

/// Size of the store in MiB. It is more than the buffers between the member and a client hold.
const STORE: u32 = 24;

async fn fill(member: &Member) -> Result<()> {
    for number in 0..STORE {
        put_mebibyte(member, number).await?;
    }
    Ok(())
}

/// Returns the revision of the put.
async fn put_mebibyte(member: &Member, number: u32) -> Result<i64> {
    let mut value = vec![0; 1 << 20];
    rand::rng().fill_bytes(&mut value);
    let put = PutRequest {
        key: format!("k{number}").into(),
        value: value.into(),
        ..PutRequest::default()
    };
    let reply = member.kv().await?.put(put).await?.into_inner();
    Ok(reply.header.context("a header")?.revision)
}

async fn open(member: &Member) -> Result<Streaming<SnapshotResponse>> {
    let mut maintenance = member.maintenance().await?;
    Ok(maintenance.snapshot(SnapshotRequest {}).await?.into_inner())
}

async fn read_to_end(mut snapshot: Streaming<SnapshotResponse>) -> Result<usize> {
    let mut bytes = 0;
    while let Some(message) = snapshot.message().await? {
        bytes += message.blob.len();
    }
    Ok(bytes)
}

/// Compacts, and waits until the records are removed or a slow client holds them.
async fn compact(member: &Member, revision: i64) -> Result<()> {
    let request = CompactionRequest { revision, physical: true };
    tokio::time::timeout(DEADLINE, member.kv().await?.compact(request)).await??;
    Ok(())
}

/// Counts the files that the member has open in its directory for snapshots.
fn copies(member: &Member) -> Result<usize> {
    let open = fs::read_dir(format!("/proc/{}/fd", member.pid().context("it runs")?))?;
    let paths = open.filter_map(|entry| fs::read_link(entry.ok()?.path()).ok());
    let in_snap = paths.filter(|path| path.parent().is_some_and(|dir| dir.ends_with("snap")));
    Ok(in_snap.count())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_pauses_delays_no_other_snapshot_and_no_compaction() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    fill(member).await?;
    let stalled = open(member).await?;
    let next = tokio::time::timeout(DEADLINE, open(member)).await??;
    assert_eq!(copies(member)?, 0);
    ensure!(read_to_end(next).await? > (STORE as usize) << 20);
    compact(member, put_mebibyte(member, 0).await?).await?;
    ensure!(read_to_end(stalled).await? > (STORE as usize) << 20);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_range_stream_outlasts_a_compaction() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    fill(member).await?;
    let range = requests::range("k", "l");
    let mut kv = member.kv().await?.max_decoding_message_size(usize::MAX);
    let mut stalled = kv.range_stream(range).await?.into_inner();
    let revision = put_mebibyte(member, 9).await?;
    compact(member, revision).await?;
    let mut pairs = Vec::new();
    while let Some(chunk) = stalled.message().await? {
        pairs.extend(chunk.range_response.context("a range")?.decode_kvs()?);
    }
    ensure!(pairs.len() == STORE as usize);
    ensure!(pairs.iter().all(|pair| pair.mod_revision < revision));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stalled_snapshot_ends_before_a_write_is_refused() -> Result<()> {
    let flag = format!("--quota-backend-bytes={}", (STORE + 8) << 20);
    let cluster = Cluster::start(1, &[&flag]).await?;
    let member = &cluster.members[0];
    fill(member).await?;
    let stalled = open(member).await?;
    for _ in 0..2 * STORE {
        let request =
            CompactionRequest { revision: put_mebibyte(member, 0).await?, physical: false };
        member.kv().await?.compact(request).await?;
        // Further writes could outrun the rewrites that free the compacted space.
        if member.log().contains("closed a slow client's stream") {
            break;
        }
    }
    let error = read_to_end(stalled).await.err().context("it is cut off")?;
    ensure!(error.to_string().contains("lacks space"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn history_that_a_slow_client_has_held_raises_no_alarm_after_a_restart() -> Result<()> {
    let flag = format!("--quota-backend-bytes={}", (STORE + 8) << 20);
    let mut cluster = Cluster::start(1, &[&flag]).await?;
    let member = &cluster.members[0];
    fill(member).await?;
    let _stalled = open(member).await?;
    for number in 0..STORE {
        compact(member, put_mebibyte(member, number % 2).await?).await?;
    }
    wait::until("the advice", DEADLINE, || async {
        let advice = String::from_utf8(member.kvctl(&["doctor"])?.stdout)?;
        ensure!(advice.contains("is waiting for a slow client"), "{advice}");
        ensure!(!advice.contains("Delete"), "{advice}");
        Ok(())
    })
    .await?;
    cluster.members[0].kill()?;
    cluster.start_all().await?;
    put_mebibyte(&cluster.members[0], 0).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn history_that_waits_for_a_snapshot_does_not_fill_the_quota() -> Result<()> {
    const QUOTA: u32 = STORE + 8;
    let flag = format!("--quota-backend-bytes={}", QUOTA << 20);
    let cluster = Cluster::start(1, &[&flag]).await?;
    let member = &cluster.members[0];
    fill(member).await?;
    let stalled = open(member).await?;
    let mut largest = 0;
    for number in 0..STORE {
        let request =
            CompactionRequest { revision: put_mebibyte(member, number).await?, physical: false };
        member.kv().await?.compact(request).await?;
        largest = largest.max(member.status().await?.db_size);
    }
    ensure!(largest > i64::from(QUOTA << 20), "{largest} bytes");

    // The quota holds for live data, also right after the compaction.
    drop(stalled);
    wait::until("the end of the download", DEADLINE, || async {
        ensure!(member.metric("kvd_client_memory_bytes")? == 0.0);
        Ok(())
    })
    .await?;
    compact(member, put_mebibyte(member, 0).await?).await?;
    for number in STORE..=QUOTA {
        if let Err(error) = put_mebibyte(member, number).await {
            ensure!(error.to_string().contains("space exceeded"), "{error}");
            return Ok(());
        }
    }
    bail!("live data has passed the quota")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_full_member_sends_snapshots_but_lets_none_hold_back_a_compaction() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    let data = cluster.members[0].data_dir();
    let _disk = Tmpfs::mount(&data, 400)?;
    let wal = cluster.folder().join("m0/wal/log").display().to_string();
    cluster.members[0].add_arguments(&["--wal-dir", &wal]);
    cluster.start_all().await?;
    let member = &cluster.members[0];
    fill(member).await?;
    // The reserve is 100 MiB.
    let file_system = rustix::fs::statvfs(&data)?;
    let others = file_system.f_bavail * file_system.f_frsize - (110 << 20);
    let file = fs::File::create(data.join("others"))?;
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, others)?;
    ensure!(read_to_end(open(member).await?).await? > (STORE as usize) << 20);
    // This compaction frees nothing.
    let spared = open(member).await?;
    compact(member, STORE.into()).await?;
    ensure!(read_to_end(spared).await? > (STORE as usize) << 20);
    let slow = open(member).await?;
    compact(member, put_mebibyte(member, 0).await?).await?;
    member.wait_log("closed a slow client's stream", DEADLINE).await?;
    let error = read_to_end(slow).await.err().context("it is cut off")?;
    ensure!(error.to_string().contains("lacks space"), "{error}");
    let put = member.kvctl(&["put", "after", "1"])?;
    ensure!(put.status.success(), "{put:?}");
    Ok(())
}
