//! A cluster of kvd copies a large one that takes writes all the time, and then takes over from it.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use kvd_client::Client;
use serde::Serialize;

use crate::load;
use crate::servers::{Cluster, Kind, Start};

/// Puts in a second, and the clients that share them.
const RATE: u32 = 2_000;
const WRITERS: u32 = 100;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The figures of a take-over.
#[derive(Clone, Debug, Serialize)]
pub struct TakeOver {
    members: usize,
    keys: usize,
    /// Time from the start until all members serve.
    copy: Duration,
    /// Longest time of a linearizable read afterwards, which waits for the copy.
    behind: Duration,
    /// Puts in a second that the old cluster took in these two times.
    rate: f64,
    /// Time of the command, with the comparison of both histories.
    command: Duration,
    /// Longest put through kvd in that time.
    longest_put: Duration,
}

impl fmt::Display for TakeOver {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TakeOver { members, keys, copy, behind, rate, command, longest_put } = self;
        write!(
            f,
            "take-over, {members} members, {keys} keys, {rate:.0} puts a second: copied in {copy:.1?}, then at \
             most {behind:.0?} behind; the command took {command:.1?}, the longest put {longest_put:.0?}"
        )
    }
}

/// Returns `kvd` with the flag that follows `old`.
pub fn following(kvd: &std::path::Path, old: &Cluster) -> Kind {
    Kind::Kvd(kvd.to_owned(), format!("--follow={}", old.urls().join(",")))
}

/// Fills `old` with `keys` keys, follows it for `length`, and takes over.
pub async fn measure(
    old: &Cluster,
    kvd: &Kind,
    start: Start<'_>,
    keys: usize,
    length: Duration,
) -> Result<TakeOver> {
    load::fill(old, keys, load::VALUE).await?;
    let started = Instant::now();
    let ((new, copy, behind), direct_puts) = while_writing(old, async {
        let new = Cluster::start(kvd, start).await?;
        let copy = started.elapsed();
        let reader = client(&new)?;
        let mut behind = Duration::ZERO;
        while started.elapsed() < copy + length {
            tokio::time::sleep(Duration::from_millis(50)).await;
            let asked_at = Instant::now();
            reader.value("none").await?;
            behind = behind.max(asked_at.elapsed());
        }
        Ok((new, copy, behind))
    })
    .await?;
    let rate = direct_puts.len() as f64 / started.elapsed().as_secs_f64();
    let (command, passed_puts) = while_writing(&new, async {
        let asked_at = Instant::now();
        let (status, answer) = client(&new)?.user_post("/v1/follow/take-over?quiet-for=0s").await?;
        ensure!(status.is_success(), "{}", String::from_utf8_lossy(&answer));
        Ok(asked_at.elapsed())
    })
    .await?;
    let longest_put = passed_puts.into_iter().max().unwrap_or_default();
    Ok(TakeOver { members: start.members, keys, copy, behind, rate, command, longest_put })
}

fn client(cluster: &Cluster) -> Result<Client> {
    Ok(Client::builder(cluster.urls()).request_timeout(REQUEST_TIMEOUT).build()?)
}

/// Puts at the [`RATE`] until `work` is done. Returns its result, and the time of each put.
async fn while_writing<T>(
    cluster: &Cluster,
    work: impl Future<Output = Result<T>>,
) -> Result<(T, Vec<Duration>)> {
    let client = &client(cluster)?;
    let is_done = &std::cell::Cell::new(false);
    let writers = (0..WRITERS).map(|writer| async move {
        let spacing = Duration::from_secs(1) / RATE;
        let first = Instant::now() + spacing * writer;
        let mut turns = tokio::time::interval_at(first.into(), spacing * WRITERS);
        let mut latencies = Vec::new();
        while !is_done.get() {
            turns.tick().await;
            let sent_at = Instant::now();
            client.set(format!("writer/{writer}"), [0; load::VALUE]).await?;
            latencies.push(sent_at.elapsed());
        }
        anyhow::Ok(latencies)
    });
    let working = async { work.await.inspect(|_| is_done.set(true)) };
    let (result, latencies) = tokio::try_join!(working, try_join_all(writers))?;
    Ok((result, latencies.concat()))
}
