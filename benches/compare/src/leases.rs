//! Every key has a lease of its own. The leader is killed, and then all leases run out at the same moment.
//!
//! Both servers revoke at most 1,000 leases per second, so `--seconds` limits how long the expiry is watched.

use std::cell::Cell;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, TryStreamExt, stream};
use kvd_client::{Client, GetOptions, Op, PutOptions, Txn};
use rustix::process::{Signal, kill_process};
use serde::Serialize;
use tokio::time::sleep;

use crate::failover::{roles, write};
use crate::servers::{Cluster, Kind, Start};
use crate::usage::percentile_ms;

const PREFIX: &str = "/sessions/";
/// Keys per transaction, and transactions in flight.
const BATCH: usize = 100;
const BATCHES: usize = 5;
/// The leases last as long as granting them takes at this rate per second, plus the time for the failover.
const GRANT_RATE_MIN: u64 = 4000;
const FAILOVER_TIME: Duration = Duration::from_secs(60);
/// Time for which a client writes after the leader is killed. The new leader sets all deadlines in it.
const AFTERMATH: Duration = Duration::from_secs(10);
/// Pause between the puts whose latency is measured.
const PUT_PAUSE: Duration = Duration::from_millis(10);
/// Time between two progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(60);

/// The figures of one run.
#[derive(Clone, Debug, Serialize)]
pub struct ManyLeases {
    server: &'static str,
    leases: usize,
    /// The highest resident memory of any member: when empty, when filled, and at the end.
    peak_mib: [u64; 3],
    /// The longest time between two acknowledged puts in the failover.
    write_pause: Duration,
    /// The time from the kill until a lease was renewed.
    renewal_pause: Duration,
    expired: usize,
    expiry_time: Duration,
    /// The p99 of puts before the leases expire, and while they do.
    p99_ms: [f64; 2],
}

impl fmt::Display for ManyLeases {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ManyLeases { server, leases, write_pause, renewal_pause, expiry_time, .. } = self;
        let [empty, filled, last] = self.peak_mib;
        let [before, during] = self.p99_ms;
        write!(
            f,
            "{leases} leases, {server}: peak {empty} MiB empty, {filled} MiB filled, {last} MiB after the \
             failover and expiry; a failover pauses writes for {write_pause:.0?} and renewals for \
             {renewal_pause:.1?}; {} expire in {expiry_time:.0?}, with a put p99 of {during:.1} ms \
             ({before:.1} ms before)",
            self.expired
        )
    }
}

/// Runs the workload on a new cluster.
///
/// Errors: a request fails, or the leases expire before the failover is over.
pub async fn measure(
    kind: &Kind,
    start: Start<'_>,
    leases: usize,
    length: Duration,
) -> Result<ManyLeases> {
    let mut cluster = Cluster::start(kind, start).await?;
    let empty_bytes = cluster.peak_memory()?;
    let deadline =
        Instant::now() + FAILOVER_TIME + Duration::from_secs(leases as u64 / GRANT_RATE_MIN);
    let (_, followers) = roles(&cluster).await?;
    fill(&followers[0], leases, deadline).await?;
    let filled_bytes = cluster.peak_memory()?;
    eprintln!("{leases} leases are granted: peak {} MiB", filled_bytes >> 20);

    let (leader, followers) = roles(&cluster).await?;
    let client = &followers[0];
    let id = client.lease_grant(60, 0).await?.id;
    kill_process(leader, Signal::KILL)?;
    let killed = Instant::now();
    let end = Cell::new(Some(killed + AFTERMATH));
    let renewal = async { client.lease_renew(id).await.map(|_| killed.elapsed()) };
    let ((write_pause, _), renewal_pause) = tokio::join!(write(client, &end), renewal);
    let renewal_pause = renewal_pause.context("renewing a lease in the failover")?;
    eprintln!("writes paused for {write_pause:.0?}, and renewals for {renewal_pause:.1?}");
    let process = leader.as_raw_pid().cast_unsigned();
    let number =
        cluster.process_ids().iter().position(|it| *it == process).context("the leader")?;
    cluster.revive_member(number).await?;

    let before = put_p99_until(client, leases - 1, Duration::MAX).await?;
    let first_expiry = Instant::now();
    let during = put_p99_until(client, 0, length).await?;
    Ok(ManyLeases {
        server: kind.name(),
        leases,
        peak_mib: [empty_bytes, filled_bytes, filled_bytes.max(cluster.peak_memory()?)]
            .map(|bytes| bytes >> 20),
        write_pause,
        renewal_pause,
        expired: leases - count_keys(client).await?,
        expiry_time: first_expiry.elapsed(),
        p99_ms: [before, during],
    })
}

async fn fill(client: &Client, leases: usize, deadline: Instant) -> Result<()> {
    ensure!(leases >= 5000, "fewer than 5,000 leases expire too quickly to measure: raise --keys");
    let batches = stream::iter((0..leases).step_by(BATCH)).map(Ok);
    batches
        .try_for_each_concurrent(BATCHES, |first| async move {
            let ttl = deadline.saturating_duration_since(Instant::now()).as_secs().cast_signed();
            let puts = (first..leases.min(first + BATCH)).map(|number| async move {
                let options = PutOptions::new().lease(client.lease_grant(ttl, 0).await?.id);
                anyhow::Ok(Op::put(format!("{PREFIX}{number:034}"), [b'v'; 20], options))
            });
            client
                .txn(Txn::new().and_then(futures_util::future::try_join_all(puts).await?))
                .await?;
            Ok(())
        })
        .await
}

async fn count_keys(client: &Client) -> Result<usize> {
    Ok(client.get(PREFIX, GetOptions::new().prefix().count_only()).await?.count.try_into()?)
}

/// Puts a key until at most `keys_left` leased keys exist, or for `length`. Returns the p99 in milliseconds.
async fn put_p99_until(client: &Client, keys_left: usize, length: Duration) -> Result<f64> {
    let mut latencies = Vec::new();
    let begun = Instant::now();
    let mut last_report = begun;
    let mut reported = 0;
    while begun.elapsed() < length && count_keys(client).await? > keys_left {
        for _ in 0..100 {
            let started = Instant::now();
            client.set("other", "value").await?;
            latencies.push(started.elapsed());
            sleep(PUT_PAUSE).await;
        }
        if last_report.elapsed() >= PROGRESS_INTERVAL {
            let p99 = percentile_ms(&mut latencies[reported..], 99);
            eprintln!("{} leases are left: put p99 {p99:.1} ms", count_keys(client).await?);
            last_report = Instant::now();
            reported = latencies.len();
        }
    }
    ensure!(!latencies.is_empty(), "the leases expired too early, because granting them was slow");
    Ok(percentile_ms(&mut latencies, 99))
}
