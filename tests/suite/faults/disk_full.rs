//! A disk that fills up. Writes are refused early enough, the documented remedy works, and no
//! acknowledged write is lost.

use std::fs::{self, File};
use std::io::Write;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, PutRequest,
};
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::kvctl::Kvctl;
use kvd_tests::requests;
use kvd_tests::tmpfs::Tmpfs;
use kvd_tests::wait;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tonic::{Code, Status};

/// MiB of a small disk for log and store. The log's first segment takes 64 MiB. The rest is enough
/// at first but fills up soon.
const SMALL: u32 = 120;
/// MiB of a disk for the store alone.
const TINY: u32 = 64;
/// MiB of a disk for log and store.
const BOTH: u32 = 300;
const LARGE: u32 = 400;
const VALUE: usize = 1_000_000;
const ADVICE: &str = "nothing acknowledged is lost: free some space and start the member again";
const SOON: Duration = Duration::from_secs(20);

/// Returns a value that no engine can compress.
fn value(number: u64) -> Bytes {
    let mut bytes = vec![0; VALUE];
    StdRng::seed_from_u64(number).fill_bytes(&mut bytes);
    Bytes::from(bytes)
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("k{number:03}"))
}

async fn put(cluster: &Cluster, member: usize, number: u64) -> Result<(), Status> {
    let mut kv = cluster.members[member]
        .kv()
        .await
        .map_err(|error| Status::unavailable(error.to_string()))?;
    let request = PutRequest { key: key(number), value: value(number), ..PutRequest::default() };
    kv.put(request).await.map(drop)
}

async fn has(cluster: &Cluster, member: usize, number: u64) -> Result<()> {
    let request = requests::get(key(number));
    let response = cluster.members[member].kv().await?.range(request).await?;
    let kvs = response.into_inner().decode_kvs()?;
    let pair = kvs.first().with_context(|| format!("k{number} was acknowledged and is gone"))?;
    ensure!(pair.value == value(number), "k{number} has another value than the acknowledged one");
    Ok(())
}

/// Puts until one is refused with NOSPACE. Returns the number of acknowledged puts.
async fn put_until_refused(cluster: &Cluster) -> Result<u64> {
    for number in 0..600 {
        if let Err(status) = put(cluster, 0, number).await {
            println!("after {number} MB: {status}");
            let is_full = status.message().contains("database space exceeded");
            ensure!(is_full, "{status}: {}", cluster.members[0].log());
            assert_eq!(status.code(), Code::ResourceExhausted);
            // The alarm follows the first refusal.
            cluster.members[0].wait_log("raising NOSPACE", SOON).await?;
            return Ok(number);
        }
    }
    bail!("the disk is never full")
}

/// Applies etcd's remedy: delete, compact, defragment, disarm. Keeps the first key.
async fn make_room(cluster: &Cluster) -> Result<()> {
    let mut kv = cluster.members[0].kv().await?;
    let delete =
        DeleteRangeRequest { key: key(1), range_end: "l".into(), ..DeleteRangeRequest::default() };
    let header = kv.delete_range(delete).await?.into_inner().header;
    let compact = CompactionRequest {
        revision: header.context("a header")?.revision,
        ..CompactionRequest::default()
    };
    kv.compact(compact).await?;
    let mut maintenance = cluster.members[0].maintenance().await?;
    maintenance.defragment(DefragmentRequest {}).await?;
    // The log frees its space in the background.
    wait::until("writes go on", SOON, || async {
        Kvctl::of(&cluster.members[0]).succeed(&["alarm", "disarm"])?;
        Ok(put(cluster, 0, 500).await?)
    })
    .await
}

/// Fills the disk of a single member. `mounted` is the folder on that disk, `data` or `wal`; the
/// other one can use all the space of the machine. With `None`, both are on the small disk.
async fn fill(mounted: Option<&str>, mebibytes: u32, arguments: &[&str]) -> Result<()> {
    let mut cluster = Cluster::prepare(1, arguments)?;
    let disk = cluster.folder().join("m0").join(mounted.unwrap_or("data"));
    let disk = Tmpfs::mount(&disk, mebibytes)?;
    if mounted.is_some() {
        let wal = cluster.folder().join("m0/wal/log").display().to_string();
        cluster.members[0].add_arguments(&["--wal-dir", &wal]);
    }
    cluster.start_all().await?;
    let acknowledged = put_until_refused(&cluster).await?;
    ensure!(acknowledged > 0, "nothing was acknowledged");
    for number in 0..acknowledged {
        has(&cluster, 0, number).await?;
    }
    make_room(&cluster).await?;
    has(&cluster, 0, 0).await?;
    cluster.members[0].kill()?;
    drop(disk);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_disk_that_gets_full_stops_puts_and_comes_out_of_it_with_sled() -> Result<()> {
    fill(Some("data"), TINY, &["--storage-engine", "sled"]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_disk_that_gets_full_stops_puts_and_comes_out_of_it_with_redb() -> Result<()> {
    fill(Some("data"), TINY, &["--storage-engine", "redb"]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_disk_with_log_and_store_gets_full_and_comes_out_of_it() -> Result<()> {
    fill(None, BOTH, &[]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn spare_and_old_log_files_raise_no_alarm() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    let disk = Tmpfs::mount(&cluster.members[0].data_dir(), 600)?;
    cluster.start_all().await?;
    for number in 0..60 {
        put(&cluster, 0, number).await?;
    }
    let member = &cluster.members[0];
    // Flushes the store.
    member.maintenance().await?.defragment(DefragmentRequest {}).await?;
    ensure!(
        member
            .data_dir()
            .join("member/wal")
            .read_dir()?
            .flatten()
            .any(|file| file.file_name().to_string_lossy().starts_with("spare-"))
    );
    // The reserve is 150 MiB, and the spare has 64. These puts also need the next segment.
    disk.leave_free(135)?;
    for number in 60..80 {
        put(&cluster, 0, number).await?;
    }
    ensure!(!member.log().contains("NOSPACE"), "{}", member.log());
    Ok(())
}

/// Another file takes all the remaining space while the member is down. The store had flushed
/// nothing, and the log has no spare files that could be removed.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn a_member_on_a_full_disk_starts_says_so_and_comes_out_of_it() -> Result<()> {
    let mut cluster = Cluster::prepare(1, &[])?;
    let disk = Tmpfs::mount(&cluster.members[0].data_dir(), BOTH)?;
    cluster.start_all().await?;
    for number in 0..20 {
        put(&cluster, 0, number).await?;
    }
    let held = cluster.members[0].data_dir().join("member/reserve");
    wait::until("room is held", SOON, || async {
        ensure!(fs::metadata(&held)?.len() > 0);
        Ok(())
    })
    .await?;
    cluster.members[0].kill()?;
    fs::remove_dir_all(cluster.members[0].data_dir().join("member/store"))?;
    for file in fs::read_dir(cluster.members[0].data_dir().join("member/wal"))? {
        let file = file?;
        if file.file_name().to_string_lossy().starts_with("spare-") {
            fs::remove_file(file.path())?;
        }
    }
    let ballast = cluster.members[0].data_dir().join("ballast");
    let mut file = File::create(&ballast)?;
    while file.write_all(&[1; 4096]).is_ok() {}
    drop(file);

    cluster.start_all().await?;
    let log = cluster.members[0].log();
    ensure!(log.contains("the disk is nearly full: the member will start"), "{log}");
    for number in 0..20 {
        has(&cluster, 0, number).await?;
    }
    let refused = put(&cluster, 0, 20).await.err().context("there is no room")?;
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    fs::remove_file(&ballast)?;
    make_room(&cluster).await?;
    has(&cluster, 0, 0).await?;
    cluster.members[0].kill()?;
    drop(disk);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs tmpfs"]
async fn the_cluster_goes_on_when_the_disk_of_a_follower_is_full() -> Result<()> {
    let mut cluster = Cluster::prepare(3, &[LONG_ELECTION_TIMEOUT])?;
    let disk = Tmpfs::mount(&cluster.members[0].data_dir(), SMALL)?;
    cluster.start_all().await?;
    let leader = 1;
    cluster.move_leader(leader).await?;
    let mut number = 0;
    while cluster.members[0].kv().await.is_ok() {
        put(&cluster, leader, number).await?;
        number += 1;
        if number > 200 {
            bail!("the disk is never full");
        }
    }
    let status = cluster.members[0].wait_exit(SOON).await?;
    let log = cluster.members[0].log();
    assert_eq!(status.code(), Some(1), "{log}");
    ensure!(log.contains(ADVICE), "{log}");
    for _ in 0..5 {
        put(&cluster, leader, number).await?;
        number += 1;
    }
    disk.resize(LARGE)?;
    cluster.restart(0).await?;
    cluster.equal_hashes(Duration::from_secs(20)).await?;
    has(&cluster, 0, 0).await?;
    has(&cluster, 0, number - 1).await?;
    cluster.members[0].kill()?;
    drop(disk);
    Ok(())
}
