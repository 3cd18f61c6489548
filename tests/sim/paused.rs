//! Reads from a leader that was paused with answers on their way to it.
//!
//! ```text
//!   leader      ── entries ──▶ ╳ paused ............. ╳ finds reads, then answers
//!   followers   ◀─ answers ──    elect another leader, which takes a write
//! ```
//! The followers' answers are older than the reads. The old leader must not take them for a proof that
//! it still leads.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::join_all;
use kvd_api::pb::etcdserverpb::PutRequest;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_tests::requests;
use kvd_tests::workload::Way;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::task::JoinSet;
use tokio::time::{sleep, sleep_until, timeout};

use crate::checks;
use crate::damage::Run;
use crate::net::Link;

/// Number of clients that write through the leader until it is paused.
const WRITERS: usize = 4;
/// Number of reads that wait for the paused leader.
const READS: usize = 10;
/// Longest time for an answer.
const ANSWER: Duration = Duration::from_secs(8);
/// Number of pauses in a run. The old answers must come between the question and its own answers, so some
/// pauses would show nothing.
const TIMES: usize = 3;
/// Length of the pause. Another member leads after at most 1.6 s, and the connections still live.
const PAUSE: Duration = Duration::from_millis(1_900);
/// Time from the leader to its followers.
const NEAR: Duration = Duration::from_millis(5);
/// Time from the followers to the leader. Answers from just before the pause come just after it.
const LATE: Duration = PAUSE.saturating_add(Duration::from_millis(30));

/// Pauses the leader several times, and returns the summary.
///
/// Errors: a stale read.
pub async fn play(random: StdRng) -> Result<String> {
    let mut run = Run::start(random).await?;
    for _ in 0..TIMES {
        pause_busy_leader(&mut run).await?;
        checks::writes_succeed(&run.ways, "after the leader was paused").await?;
    }
    run.cluster.check_logs()
}

async fn pause_busy_leader(run: &mut Run) -> Result<()> {
    let leader = run.cluster.leader().context("a write has succeeded")?;
    let places = run.cluster.places();
    let net = &run.cluster.world.net;
    let link = |latency| Link { latency, ..Link::default() };
    let others = places.iter().filter(|place| **place != places[leader]);
    for other in others.clone() {
        net.set((places[leader], *other), link(NEAR));
    }
    let writers = write(&run.ways[leader]);
    sleep(Duration::from_millis(run.random.random_range(200..400))).await;
    for other in others {
        net.set((*other, places[leader]), link(LATE));
    }
    let end = Instant::now() + PAUSE;
    run.cluster.machines[leader].pause(PAUSE)?;
    let mut elsewhere = run.ways.clone();
    elsewhere.remove(leader);
    let revision = write_elsewhere(&elsewhere).await?;
    sleep_until((end - NEAR).into()).await;
    read_at_once(&run.ways[leader], revision).await?;
    drop(writers);
    net.heal(&places);
    Ok(())
}

fn put(key: &'static [u8]) -> PutRequest {
    PutRequest { key: Bytes::from_static(key), ..PutRequest::default() }
}

/// Starts clients that write through `way` until the set is dropped.
fn write(way: &Way) -> JoinSet<()> {
    let mut writers = JoinSet::new();
    for _ in 0..WRITERS {
        let way = way.clone();
        writers.spawn(async move {
            loop {
                if let Ok(Ok(channel)) = timeout(ANSWER, way()).await {
                    let mut kv = KvClient::new(channel);
                    while let Ok(Ok(_)) = timeout(ANSWER, kv.put(put(b"busy"))).await {}
                }
                sleep(Duration::from_millis(50)).await;
            }
        });
    }
    writers
}

/// Writes through one of `others` and returns the revision.
///
/// Errors: no write succeeds.
async fn write_elsewhere(others: &[Way]) -> Result<i64> {
    for way in others.iter().cycle().take(200) {
        let written = async { anyhow::Ok(KvClient::new(way().await?).put(put(b"new")).await?) };
        if let Ok(Ok(answer)) = timeout(Duration::from_secs(1), written).await {
            return Ok(answer.into_inner().header.context("a header")?.revision);
        }
        sleep(Duration::from_millis(20)).await;
    }
    anyhow::bail!("no other member takes a write while the leader is paused")
}

/// Reads through `way`, which leads to the paused member.
///
/// Errors: an answer from before `revision`.
async fn read_at_once(way: &Way, revision: i64) -> Result<()> {
    let reads = (0..READS).map(|_| async {
        let read = async {
            let request = requests::get("new");
            anyhow::Ok(KvClient::new(way().await?).range(request).await?)
        };
        let answer = timeout(ANSWER, read).await.ok()?.ok()?;
        answer.into_inner().header.map(|header| header.revision)
    });
    let stale = join_all(reads).await.into_iter().flatten().find(|read| *read < revision);
    ensure!(
        stale.is_none(),
        "a leader that was paused answered at revision {stale:?}, although {revision} was known"
    );
    Ok(())
}
