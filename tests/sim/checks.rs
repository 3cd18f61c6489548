//! Checks that members serve, and that they agree.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use kvd_api::pb::etcdserverpb::{HashKvRequest, HashKvResponse, PutRequest};
use kvd_tests::requests;
use kvd_tests::workload::Way;
use tonic::transport::Channel;

/// Longest time until a write succeeds, once a majority of the members can talk.
pub const PROGRESS: Duration = Duration::from_secs(10);
/// Longest time until all members are equal, once all can talk.
pub const AGREEMENT: Duration = Duration::from_secs(30);
/// Longest time until every member answers while nothing fails.
const SERVICE: Duration = Duration::from_secs(2);

/// Connects to a member that may be starting.
pub async fn connect(way: &Way) -> Result<Channel> {
    let end = Instant::now() + AGREEMENT;
    loop {
        match way().await {
            Ok(channel) => return Ok(channel),
            Err(error) if Instant::now() > end => return Err(error),
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    }
}

/// Waits until a write through any of the members succeeds, and returns the time.
pub async fn writes_succeed(ways: &[Way], when: &str) -> Result<Duration> {
    let begun = Instant::now();
    let writes = ways.iter().map(|way| {
        let way = Arc::clone(way);
        Box::pin(async move {
            loop {
                let put =
                    PutRequest { key: Bytes::from_static(b"progress"), ..PutRequest::default() };
                let write = async { anyhow::Ok(KvClient::new(way().await?).put(put).await?) };
                let written = tokio::time::timeout(PROGRESS / 3, write).await;
                if let Ok(Ok(_)) = written {
                    return;
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        })
    });
    let first = futures_util::future::select_all(writes);
    let written = tokio::time::timeout(PROGRESS, first).await;
    ensure!(written.is_ok(), "no write succeeds within {PROGRESS:?} {when}");
    Ok(begun.elapsed())
}

/// Waits until all members have the same data, and returns the revision.
pub async fn same_hashes(ways: &[Way]) -> Result<i64> {
    let end = Instant::now() + AGREEMENT;
    loop {
        let mut hashes: Vec<HashKvResponse> = Vec::new();
        for way in ways {
            let mut maintenance = MaintenanceClient::new(connect(way).await?);
            let hash = maintenance.hash_kv(HashKvRequest { revision: 0 }).await?;
            hashes.push(hash.into_inner());
        }
        let first = hashes.first().context("there are members")?;
        let is_equal = |other: &HashKvResponse| {
            (other.hash_revision, other.compact_revision, other.hash)
                == (first.hash_revision, first.compact_revision, first.hash)
        };
        if hashes.iter().all(is_equal) {
            return Ok(first.hash_revision);
        }
        ensure!(Instant::now() < end, "the members' hashes differ: {hashes:#?}");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Writes and reads through one member.
pub async fn serves(way: &Way) -> Result<()> {
    let put = PutRequest { key: Bytes::from_static(b"progress"), ..PutRequest::default() };
    let get = requests::get(put.key.clone());
    let served = tokio::time::timeout(SERVICE, async {
        let mut kv = KvClient::new(way().await?);
        kv.put(put).await?;
        anyhow::Ok(kv.range(get).await?)
    });
    served.await.context("a put and a get take too long")??;
    Ok(())
}

/// Writes and reads through every member but `victim` for `time`, with a `pause` after each request.
///
/// Errors: a request fails or is slow.
pub async fn others_serve(
    ways: &[Way],
    victim: usize,
    time: Duration,
    pause: Duration,
) -> Result<()> {
    let end = Instant::now() + time;
    // Reads have their own client, so that they do not wait behind a write.
    let others = (0..ways.len()).filter(|one| *one != victim);
    let clients =
        others.flat_map(|one| [(one, true), (one, false)]).map(|(one, writes)| async move {
            let mut kv = KvClient::new(ways[one]().await?);
            while Instant::now() < end {
                let outcome = tokio::time::timeout(SERVICE, async {
                    if writes {
                        kv.put(requests::put("progress", "")).await.map(drop)
                    } else {
                        kv.range(requests::get("progress")).await.map(drop)
                    }
                })
                .await;
                ensure!(
                    matches!(outcome, Ok(Ok(()))),
                    "another member fails a request: {outcome:?}"
                );
                tokio::time::sleep(pause).await;
            }
            anyhow::Ok(())
        });
    futures_util::future::try_join_all(clients).await?;
    Ok(())
}
