//! Clients write through the followers while the leader is killed, falls silent, or is stopped in order.

use std::cell::Cell;
use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::future::join_all;
use kvd_client::Client;
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use tokio::time::sleep;

use crate::servers::{Cluster, Kind, Start};

/// The ways in which a leader ends.
pub const FAULTS: [(&str, Signal); 3] = [
    ("is killed", Signal::KILL),
    ("falls silent", Signal::STOP),
    ("is stopped in order", Signal::TERM),
];
const WRITERS: usize = 4;
/// Time for which the clients write before the fault, and after it.
const MARGIN: Duration = Duration::from_secs(1);
/// Longer than etcd's own time limit.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// Pause of a client after an error.
const RETRY: Duration = Duration::from_millis(20);

/// The figures of several failovers.
#[derive(Clone, Debug, Serialize)]
pub struct Failover {
    server: &'static str,
    members: usize,
    fault: &'static str,
    /// The longest time between two acknowledged puts of a client in each round, in ascending order.
    pauses: Vec<Duration>,
    /// Number of puts that failed in all rounds.
    failed: usize,
}

impl fmt::Display for Failover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rounds = self.pauses.len();
        let median = self.pauses.get(rounds / 2).map_or(0, Duration::as_millis);
        let longest = self.pauses.last().map_or(0, Duration::as_millis);
        write!(
            f,
            "failover, {}, {} members, the leader {}: pause {median} ms, at most {longest} ms; {} puts \
             failed in {rounds} rounds",
            self.server, self.members, self.fault, self.failed
        )
    }
}

/// Sends `signal` to the leaders of `rounds` new clusters.
pub async fn measure(
    kind: &Kind,
    start: Start<'_>,
    (fault, signal): (&'static str, Signal),
    rounds: usize,
) -> Result<Failover> {
    let mut pauses = Vec::new();
    let mut failed = 0;
    for _ in 0..rounds {
        let cluster = Cluster::start(kind, start).await?;
        let (leader, followers) = roles(&cluster).await?;
        let end = Cell::new(None);
        let writers = (followers.iter().cycle().take(WRITERS)).map(|client| write(client, &end));
        let striking = async {
            sleep(MARGIN).await;
            end.set(Some(Instant::now() + MARGIN));
            kill_process(leader, signal)
        };
        let (results, struck) = tokio::join!(join_all(writers), striking);
        struck?;
        pauses.extend(results.iter().map(|(pause, _)| *pause).max());
        failed += results.iter().map(|(_, failed)| failed).sum::<usize>();
    }
    pauses.sort();
    Ok(Failover { server: kind.name(), members: start.members, fault, pauses, failed })
}

/// Returns the leader's process, and a client of each follower.
pub async fn roles(cluster: &Cluster) -> Result<(Pid, Vec<Client>)> {
    let mut leader = None;
    let mut followers = Vec::new();
    for (url, process) in cluster.urls().into_iter().zip(cluster.process_ids()) {
        let client = Client::builder([url]).request_timeout(REQUEST_TIMEOUT).build()?;
        let status = client.any_status().await?;
        if status.header.context("a header")?.member_id == status.leader {
            leader = Pid::from_raw(i32::try_from(process)?);
        } else {
            followers.push(client)
        }
    }
    Ok((leader.context("a leader")?, followers))
}

/// Writes until a put after `end` is acknowledged. Returns the longest pause, and the number of errors.
pub async fn write(client: &Client, end: &Cell<Option<Instant>>) -> (Duration, usize) {
    let mut last = Instant::now();
    let mut pause = Duration::ZERO;
    let mut failed = 0;
    while end.get().is_none_or(|end| last < end) && pause < 2 * REQUEST_TIMEOUT {
        let is_acknowledged = client.set("failover", "value").await.is_ok();
        pause = pause.max(last.elapsed());
        if is_acknowledged {
            last = Instant::now();
        } else {
            failed += 1;
            sleep(RETRY).await;
        }
    }
    (pause, failed)
}
