//! The load generator.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use hdrhistogram::Histogram;
use kvd_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};
use kvd_tests::requests;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::kubernetes::{self, Objects};
use crate::secure::Connection;
use crate::servers::Cluster;
use crate::usage::{Measured, Tally, Usage};

/// Connections of the generator; clients share them.
const CONNECTIONS: usize = 8;
/// Keys that the loads choose from.
const KEYS: usize = 10_000;
/// Bytes of a value.
pub const VALUE: usize = 256;
/// Time before the measurement. Operations in it are not counted.
pub const WARM_UP: Duration = Duration::from_secs(1);
/// Time in which a new cluster comes to rest.
const SETTLING: Duration = Duration::from_secs(5);

/// The operation that the clients repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Put one key.
    Put,
    /// Get one key, linearizable.
    Range,
    /// Get 1,000 keys, linearizable.
    Range1000,
    /// Compare one key, put it or get it.
    Txn,
    /// In equal parts, transactions that put a key, and those that list the first 10 of all keys.
    Mixed,
    /// Create or update an object as Kubernetes does, with watchers.
    Kubernetes,
}

impl Workload {
    /// Returns the workload called `name`.
    pub fn named(name: &str) -> Result<Workload> {
        Ok(match name {
            "put" => Workload::Put,
            "range" => Workload::Range,
            "range1000" => Workload::Range1000,
            "txn" => Workload::Txn,
            "mixed" => Workload::Mixed,
            "k8s" => Workload::Kubernetes,
            other => bail!("there is no workload {other:?}"),
        })
    }
}

/// Returns one of the keys that [`fill`] writes.
pub fn key(number: usize) -> Bytes {
    Bytes::from(format!("key/{number:08}"))
}

async fn connect(cluster: &Cluster) -> Result<Vec<KvClient<Connection>>> {
    let mut connections = Vec::new();
    for number in 0..CONNECTIONS {
        let kv = KvClient::new(cluster.connect(number).await?);
        connections.push(kv.max_decoding_message_size(usize::MAX));
    }
    Ok(connections)
}

/// Puts `keys` keys with values of `size` bytes.
pub async fn fill(cluster: &Cluster, keys: usize, size: usize) -> Result<()> {
    let connections = connect(cluster).await?;
    let next = Arc::new(AtomicUsize::new(0));
    let mut tasks = Vec::new();
    for client in 0..256 {
        let mut kv = connections[client % CONNECTIONS].clone();
        let next = Arc::clone(&next);
        tasks.push(tokio::spawn(async move {
            let mut random = SmallRng::seed_from_u64(client as u64);
            loop {
                let number = next.fetch_add(1, Ordering::Relaxed);
                if number >= keys {
                    return anyhow::Ok(());
                }
                let mut value = vec![0; size];
                random.fill_bytes(&mut value);
                kv.put(put(number, value.into())).await.context("filling the store")?;
            }
        }));
    }
    for task in tasks {
        task.await??;
    }
    Ok(())
}

/// Reads some keys, because a store may open lazily.
pub async fn touch(cluster: &Cluster, reads: usize) -> Result<()> {
    let mut kv = connect(cluster).await?.remove(0);
    for number in 0..reads {
        kv.range(requests::get(key(number))).await?;
    }
    Ok(())
}

/// Returns a put to such a key.
pub fn put(number: usize, value: Bytes) -> PutRequest {
    PutRequest { key: key(number), value, ..PutRequest::default() }
}

/// Runs `clients` clients for `length` and measures.
///
/// Errors: when an operation fails, because results with failures cannot be compared.
pub async fn run(
    cluster: &Cluster,
    workload: Workload,
    clients: usize,
    length: Duration,
) -> Result<Measured> {
    if !matches!(workload, Workload::Put | Workload::Kubernetes) {
        fill(cluster, KEYS, VALUE).await?;
    }
    let connections = connect(cluster).await?;
    let _watchers = match workload {
        Workload::Kubernetes => Some(kubernetes::watch_all(cluster).await?),
        _ => None,
    };
    let tally = Arc::new(Tally::default());
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = Vec::with_capacity(clients);
    for client in 0..clients {
        let kv = connections[client % CONNECTIONS].clone();
        let tally = Arc::clone(&tally);
        let stop = Arc::clone(&stop);
        tasks.push(tokio::spawn(one_client(kv, workload, client as u64, tally, stop)));
    }
    tokio::time::sleep(WARM_UP).await;
    let usage = Usage::measure(cluster, &tally, length).await?;
    stop.store(true, Ordering::Relaxed);
    let mut latencies = Histogram::<u64>::new(3)?;
    for task in tasks {
        latencies.add(task.await??)?;
    }
    Ok(usage.by_operation(&latencies))
}

/// Measures the CPU time of a second of a member without clients.
pub async fn idle(cluster: &Cluster, members: usize, length: Duration) -> Result<Measured> {
    tokio::time::sleep(SETTLING).await;
    let usage = Usage::measure(cluster, &Tally::default(), length).await?;
    Ok(usage.by_second(members))
}

async fn one_client(
    mut kv: KvClient<Connection>,
    workload: Workload,
    seed: u64,
    tally: Arc<Tally>,
    stop: Arc<AtomicBool>,
) -> Result<Histogram<u64>> {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut latencies = Histogram::new(3)?;
    let mut value = vec![0; VALUE];
    random.fill_bytes(&mut value);
    let value = Bytes::from(value);
    let mut objects = Objects::new(seed);
    while !stop.load(Ordering::Relaxed) {
        let number = random.random_range(0..KEYS);
        let start = Instant::now();
        match workload {
            Workload::Put => {
                kv.put(put(number, value.clone())).await?;
            }
            Workload::Range => {
                let request = requests::get(key(number));
                kv.range(request).await?;
            }
            Workload::Range1000 => {
                let first = number.min(KEYS - 1000);
                let request = requests::range(key(first), key(first + 1000));
                kv.range(request).await?;
            }
            Workload::Mixed if random.random() => {
                kv.txn(first_page()).await?;
            }
            Workload::Txn | Workload::Mixed => {
                kv.txn(txn(number, value.clone())).await?;
            }
            Workload::Kubernetes => objects.update(&mut kv, number).await?,
        }
        tally.add(&mut latencies, u64::try_from(start.elapsed().as_micros())?)?;
    }
    Ok(latencies)
}

fn txn(number: usize, value: Bytes) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Greater as i32,
        target: CompareTarget::Mod as i32,
        key: key(number),
        target_union: Some(TargetUnion::ModRevision(0)),
        ..Compare::default()
    };
    let read = requests::get(key(number));
    TxnRequest {
        compare: vec![compare],
        success: vec![RequestOp { request: Some(Op::RequestPut(put(number, value))) }],
        failure: vec![RequestOp { request: Some(Op::RequestRange(read)) }],
    }
}

fn first_page() -> TxnRequest {
    let page = RangeRequest { limit: 10, ..requests::range(key(0), key(KEYS)) };
    TxnRequest {
        success: vec![RequestOp { request: Some(Op::RequestRange(page)) }],
        ..TxnRequest::default()
    }
}
