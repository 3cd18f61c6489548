//! The size of a store that holds the objects of a Kubernetes cluster, which changes and compacts them.

use std::fmt;

use anyhow::Result;
use futures_util::future::try_join_all;
use kvd_client::Client;
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{Rng, RngExt, SeedableRng};
use serde::Serialize;

use crate::servers::{Cluster, Kind, Start};

/// Each resource of a cluster with 300 nodes: its objects, their mean size, and its changes between two
/// compactions.
const RESOURCES: [(&str, usize, usize, usize); 4] = [
    ("leases", 300, 550, 9_000),
    ("nodes", 300, 3_500, 300),
    ("pods", 1_500, 3_000, 2_000),
    ("events", 3_000, 700, 2_000),
];
const COMPACTIONS: usize = 8;
const WRITERS: u64 = 20;

/// The size of a store in bytes, as the quota counts it.
#[derive(Clone, Debug, Serialize)]
pub struct Disk {
    server: &'static str,
    compacted: i64,
    defragmented: i64,
}

impl fmt::Display for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [compacted, defragmented] =
            [self.compacted, self.defragmented].map(|bytes| bytes as f64 / 1e6);
        write!(
            f,
            "disk, {}: {compacted:.1} MB after compactions, {defragmented:.1} MB after defrag",
            self.server
        )
    }
}

/// Changes the objects. Like an API server, it compacts to the revision that it saw the time before.
pub async fn measure(kind: &Kind, start: Start<'_>) -> Result<Disk> {
    let cluster = Cluster::start(kind, start).await?;
    let client = Client::builder(cluster.urls()).build()?;
    let url = &cluster.urls()[0];
    let mut randoms: Vec<SmallRng> = (0..WRITERS).map(SmallRng::seed_from_u64).collect();
    for _ in 0..COMPACTIONS {
        let before = client.status(url).await?.header.unwrap_or_default();
        try_join_all(randoms.iter_mut().map(|random| change(&client, random))).await?;
        client.compact(before.revision, true).await?;
    }
    let compacted = client.status(url).await?.db_size;
    client.defragment(url).await?;
    let defragmented = client.status(url).await?.db_size;
    Ok(Disk { server: kind.name(), compacted, defragmented })
}

/// Makes one writer's share of the changes between two compactions.
async fn change(client: &Client, random: &mut SmallRng) -> Result<()> {
    let changes: usize = RESOURCES.iter().map(|(.., changes)| changes).sum();
    for _ in 0..changes / WRITERS as usize {
        let (name, objects, size, _) =
            *RESOURCES.choose_weighted(random, |(.., changes)| *changes)?;
        let key = format!("/registry/{name}/default/{:032}", random.random_range(0..objects));
        let mut value = vec![0; random.random_range(size / 2..size * 3 / 2)];
        random.fill_bytes(&mut value);
        client.set(key, value).await?;
    }
    Ok(())
}
