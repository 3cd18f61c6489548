//! Measures the calls whose cost is round trips and syncs rather than CPU time. Use it with `--cloud`.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use kvd_client::{Client, GetOptions};
use serde::Serialize;
use tokio::time::sleep;

use crate::load::{VALUE, WARM_UP};
use crate::report::median;
use crate::servers::{Cluster, Kind, Start};

/// The time between two calls of a steady load.
const INTERVAL: Duration = Duration::from_millis(5);
const LARGE_VALUE: usize = 100_000;
const LARGE_WRITERS: usize = 100;

/// The figures of one server. Latencies are medians.
#[derive(Clone, Debug, Serialize)]
pub struct Distance {
    server: &'static str,
    figures: Vec<(&'static str, f64)>,
}

impl fmt::Display for Distance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| distance | {} |\n|---|---|", self.server)?;
        self.figures.iter().try_for_each(|(name, value)| writeln!(f, "| {name} | {value:.1} |"))
    }
}

/// Starts a cluster, and measures each figure for `length`.
pub async fn measure(kind: &Kind, start: Start<'_>, length: Duration) -> Result<Distance> {
    let cluster = Cluster::start(kind, start).await?;
    let urls = cluster.urls();
    let last = urls.len() - 1;
    let leader = &Client::builder([&urls[last]]).build()?;
    let follower = &Client::builder([&urls[0]]).build()?;
    let lease = leader.lease_grant(3600, 0).await?.id;
    let mut figures = vec![
        ("Put at the leader, ms", one_by_one(length, || put(leader, VALUE)).await?),
        ("Put at a follower, ms", one_by_one(length, || put(follower, VALUE)).await?),
        ("Keep-alive at the leader, ms", one_by_one(length, || renew(leader, lease)).await?),
        ("Steady gets at the leader, ms", steadily(length, || get(leader)).await?),
        ("Steady gets at a follower, ms", steadily(length, || get(follower)).await?),
    ];
    let (beside_puts, _) = tokio::try_join!(
        steadily(length, || get(follower)),
        steadily(length, || put(leader, VALUE))
    )?;
    figures.push(("Steady gets at a follower beside puts, ms", beside_puts));
    megabytes_per_second(leader, WARM_UP).await?;
    figures.push(("Puts of 100 kB, MB/s", megabytes_per_second(leader, length).await?));
    ensure!(cluster.is_leader(last).await?, "the leader changed during the measurement");
    Ok(Distance { server: kind.name(), figures })
}

async fn put(client: &Client, bytes: usize) -> Result<()> {
    client.set("distance", vec![b'v'; bytes]).await?;
    Ok(())
}

async fn get(client: &Client) -> Result<()> {
    ensure!(client.get("distance", GetOptions::new()).await?.count == 1, "the key is missing");
    Ok(())
}

async fn renew(client: &Client, lease: i64) -> Result<()> {
    ensure!(client.lease_keep_alive_once(lease).await?.ttl > 0, "the lease has expired");
    Ok(())
}

async fn milliseconds(call: impl Future<Output = Result<()>>) -> Result<f64> {
    let start = Instant::now();
    call.await?;
    Ok(start.elapsed().as_secs_f64() * 1e3)
}

/// Makes one call after another for `length`, and returns their latencies.
async fn repeat<F: Future<Output = Result<()>>>(
    length: Duration,
    call: impl Fn() -> F,
) -> Result<Vec<f64>> {
    let start = Instant::now();
    let mut latencies = Vec::new();
    while start.elapsed() < length {
        latencies.push(milliseconds(call()).await?);
    }
    Ok(latencies)
}

async fn one_by_one<F: Future<Output = Result<()>>>(
    length: Duration,
    call: impl Fn() -> F,
) -> Result<f64> {
    Ok(median(repeat(length, call).await?.into_iter()))
}

/// Starts a call every [`INTERVAL`], without waiting for earlier ones.
async fn steadily<F: Future<Output = Result<()>>>(
    length: Duration,
    call: impl Fn() -> F,
) -> Result<f64> {
    let delays = (0..).map(|number| INTERVAL * number).take_while(|delay| *delay < length);
    let calls = delays.map(async |delay| {
        sleep(delay).await;
        milliseconds(call()).await
    });
    Ok(median(try_join_all(calls).await?.into_iter()))
}

async fn megabytes_per_second(client: &Client, length: Duration) -> Result<f64> {
    let start = Instant::now();
    let writers = (0..LARGE_WRITERS).map(|_| repeat(length, || put(client, LARGE_VALUE)));
    let puts: usize = try_join_all(writers).await?.iter().map(Vec::len).sum();
    Ok((puts * LARGE_VALUE) as f64 / 1e6 / start.elapsed().as_secs_f64())
}
