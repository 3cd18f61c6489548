//! Much of one thing: the time and memory of each key, watcher, lease and connection, at sizes that are
//! ten times apart. Nothing may grow faster than the number of items.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_tests::requests;
use serde::Serialize;

use crate::secure::Connection;
use crate::servers::{Cluster, Kind, Start};
use crate::{load, watch};

/// Bytes of a value.
const VALUE: usize = 256;
/// Time for memory that is no longer needed to be returned.
const SETTLE: Duration = Duration::from_secs(2);

/// Things that a server may have much of.
#[derive(Clone, Copy, Debug)]
enum Item {
    /// Keys, put by 256 clients.
    Put,
    /// Keys, all listed by one client at once.
    List,
    /// Watchers on 100 streams.
    Watcher,
    /// Leases.
    Lease,
    /// Connections with one request each.
    Connection,
}

/// The cases, from small to large.
const CASES: [(Item, &[usize]); 4] = [
    (Item::Put, &[10_000, 100_000, 1_000_000]),
    (Item::Watcher, &[10_000, 100_000]),
    (Item::Lease, &[10_000, 100_000]),
    (Item::Connection, &[200, 2_000]),
];

/// The cost of many items.
#[derive(Clone, Debug, Serialize)]
pub struct Growth {
    /// Name of the server.
    pub server: String,
    /// Name of the item.
    pub item: String,
    /// Number of items.
    pub count: usize,
    /// Server CPU microseconds for each.
    pub cpu_us: f64,
    /// Microseconds for each, until all were there.
    pub wall_us: f64,
    /// Resident bytes that each has added.
    pub bytes: u64,
}

/// Measures all cases with one server of one member.
pub async fn measure(kind: &Kind, start: Start<'_>) -> Result<Vec<Growth>> {
    let mut results = Vec::new();
    for (item, counts) in CASES {
        for &count in counts {
            let cluster = Cluster::start(kind, start).await?;
            results.push(one(&cluster, kind, item, count).await?);
            if matches!(item, Item::Put) {
                results.push(one(&cluster, kind, Item::List, count).await?);
            }
        }
    }
    Ok(results)
}

async fn one(cluster: &Cluster, kind: &Kind, item: Item, count: usize) -> Result<Growth> {
    let memory = cluster.memory()?;
    let cpu = cluster.cpu_seconds()?;
    let begun = Instant::now();
    let mut held = Vec::new();
    let mut bytes = None;
    match item {
        Item::Put => load::fill(cluster, count, VALUE).await?,
        Item::List => list(cluster, count).await?,
        Item::Watcher => bytes = Some(watch::watcher_bytes(cluster, count).await?),
        Item::Lease => bytes = Some(watch::lease_bytes(cluster, count).await?),
        Item::Connection => held = connections(cluster, count).await?,
    }
    let wall = begun.elapsed();
    let cpu = cluster.cpu_seconds()? - cpu;
    tokio::time::sleep(SETTLE).await;
    let added = cluster.memory()?.saturating_sub(memory) / count as u64;
    drop(held);
    let each = |seconds: f64| seconds * 1e6 / count as f64;
    let growth = Growth {
        server: kind.name().to_owned(),
        item: format!("{item:?}").to_lowercase(),
        count,
        cpu_us: each(cpu),
        wall_us: each(wall.as_secs_f64()),
        bytes: bytes.unwrap_or(added),
    };
    eprintln!("{growth:?}");
    Ok(growth)
}

async fn list(cluster: &Cluster, count: usize) -> Result<()> {
    let kv = KvClient::new(cluster.connect(0).await?);
    let request = requests::range("key/", "key0");
    let reply = kv.max_decoding_message_size(usize::MAX).range(request).await?;
    ensure!(reply.get_ref().kvs.len() == count, "the list is not complete");
    Ok(())
}

async fn connections(cluster: &Cluster, count: usize) -> Result<Vec<Connection>> {
    let mut open = Vec::with_capacity(count);
    for number in 0..count {
        let connection = cluster.connect(number).await?;
        let mut kv = KvClient::new(connection.clone());
        kv.range(requests::get("key")).await?;
        open.push(connection);
    }
    Ok(open)
}
