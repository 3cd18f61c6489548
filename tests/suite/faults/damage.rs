//! Damaged stores: no client, member or backup gets the damage, and the member repairs itself.

mod outvoted;
mod random;
mod records;
mod refusals;
mod repairs;
mod replaced;
mod salvage;
mod settings;
mod stores;
mod transfers;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_api::wire::RangeResponse;
use kvd_client::{Client, Op, PutOptions, Txn};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::requests;
use kvd_tests::wait::{self, LONG_DEADLINE};
use prost::Message;

/// With these flags the log soon lacks the first entries, and reads go to the engine.
const FLAGS: [&str; 3] =
    ["--snapshot-count=10", "--snapshot-catchup-entries=5", "--storage-cache-bytes=1"];
const KEYS: usize = 1000;
/// The beginning of a value in the middle.
const NEEDLE: &[u8] = b"value-00500-";

fn key(number: usize) -> String {
    format!("key{number:05}")
}

fn value(number: usize) -> String {
    format!("value-{number:05}-{}", "x".repeat(number % 300))
}

async fn fill(cluster: &Cluster) -> Result<()> {
    let client = Client::builder(cluster.client_urls()).build()?;
    for first in (0..KEYS).step_by(50) {
        let puts = (first..first + 50).map(|it| Op::put(key(it), value(it), PutOptions::new()));
        let txn = Txn::new().and_then(puts);
        wait::until("a write", LONG_DEADLINE, || async { Ok(client.txn(txn.clone()).await?) })
            .await?;
    }
    cluster.equal_hashes(LONG_DEADLINE).await.map(drop)
}

/// Starts a cluster and writes all keys.
async fn filled(size: usize, flags: &[&str]) -> Result<Cluster> {
    let cluster = Cluster::start(size, &[&FLAGS, flags].concat()).await?;
    fill(&cluster).await?;
    Ok(cluster)
}

fn store_dir(member: &Member) -> PathBuf {
    member.data_dir().join("member").join("store")
}

/// Writes `mebibytes` more. Five fill a segment, so that the next start does not read it.
async fn pad(cluster: &Cluster, mebibytes: usize) -> Result<()> {
    let client = Client::builder(cluster.client_urls()).request_timeout(LONG_DEADLINE).build()?;
    for number in 0..4 * mebibytes {
        wait::until("a write", LONG_DEADLINE, || async {
            Ok(client.set(format!("pad{number}"), "x".repeat(256 << 10)).await?)
        })
        .await?;
    }
    cluster.equal_hashes(LONG_DEADLINE).await.map(drop)
}

/// Damages a store so that no single record repairs it.
fn break_structure(member: &Member) -> Result<()> {
    Ok(std::fs::write(store_dir(member).join("CURRENT"), "damage")?)
}

/// Counts the stores that the members have sent for repairs since their starts.
fn transfers(cluster: &Cluster) -> usize {
    let logs = cluster.members.iter().map(Member::log);
    logs.map(|log| log.matches("sending the store").count()).sum()
}

async fn stop_all(cluster: &mut Cluster) -> Result<()> {
    for member in &mut cluster.members {
        member.terminate(LONG_DEADLINE).await?;
    }
    Ok(())
}

fn decode(answer: RangeResponse) -> Result<Vec<KeyValue>> {
    Ok(answer.kvs.into_iter().map(KeyValue::decode).collect::<Result<_, _>>()?)
}

/// Reads all keys at a member, linearizably. Returns the member's refusal, or `Ok` for a right answer.
///
/// Panics at a wrong answer.
async fn read_all(member: &Member) -> Result<()> {
    let request = requests::range("key", "kez");
    let reading = async { anyhow::Ok(member.kv().await?.range(request).await?) };
    let answer = tokio::time::timeout(Duration::from_secs(5), reading).await??;
    let pairs = decode(answer.into_inner())?;
    let right = pairs.iter().enumerate();
    let right =
        right.filter(|(number, pair)| pair.key == key(*number) && pair.value == value(*number));
    assert_eq!((pairs.len(), right.count()), (KEYS, KEYS), "a wrong answer");
    Ok(())
}

/// Waits until a member has repaired itself `count` times, and has all keys.
async fn until_repaired(member: &Member, count: u32) -> Result<()> {
    let repaired = wait::until("the repair", LONG_DEADLINE, || async {
        ensure!(member.metric("kvd_repairs_total")? == f64::from(count));
        read_all(member).await
    });
    repaired.await.map_err(|error| error.context(member.log()))
}
