//! The most requests that a cluster can serve, and their cost.
//!
//! The workload `peak` has the parameters of etcd's published benchmark: 1,000 clients on 100 connections,
//! 8-byte keys and 256-byte values. The workload `http` compares the HTTP routes for a put, with one client
//! on each connection.
//!
//! A client library would take more CPU time than the servers do, so [`grpc`] and [`http`] write the
//! protocols themselves. They check every response.

mod grpc;
mod http;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use hdrhistogram::Histogram;
use kvd_api::pb::etcdserverpb::PutRequest;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout};

use crate::load::{VALUE, WARM_UP};
use crate::report::median;
use crate::servers::{Cluster, Kind, Start};
use crate::usage::with_cpu_usage;

const CONNECTIONS: usize = 100;
/// How long the last requests may take after the end of a run.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// The key that all gets read.
const READ_KEY: &[u8] = b"key/read";
static VALUE_BYTES: [u8; VALUE] = [b'v'; VALUE];

/// The request that the clients repeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    /// A put of a new key.
    Put,
    /// A put of a new key at a follower, so that the leader does only the work that it cannot share.
    PutAtFollower,
    /// A linearizable get.
    Get,
    Http(http::Route),
}

impl Case {
    pub const PEAK: [Case; 3] = [Case::Put, Case::PutAtFollower, Case::Get];
    pub const HTTP: [Case; 3] = [
        Case::Http(http::Route::Json),
        Case::Http(http::Route::Rest),
        Case::Http(http::Route::RestWithTtl),
    ];

    /// Returns false if a cluster of `members` servers of this kind cannot serve the case.
    pub fn applies_to(self, kind: &Kind, members: usize) -> bool {
        match self {
            Case::PutAtFollower => members > 1,
            Case::Put | Case::Get | Case::Http(http::Route::Json) => true,
            Case::Http(_) => !matches!(kind, Kind::Etcd(_)),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Case::Put => "put",
            Case::PutAtFollower => "put at a follower",
            Case::Get => "get",
            Case::Http(http::Route::Json) => "POST /v3/kv/put",
            Case::Http(http::Route::Rest) => "PUT /v1/kv",
            Case::Http(http::Route::RestWithTtl) => "PUT /v1/kv?ttl",
        }
    }
}

/// The result of one run.
#[derive(Clone, Debug, Serialize)]
pub struct Peak {
    case: String,
    members: usize,
    server: &'static str,
    per_second: f64,
    p99_ms: f64,
    /// CPU microseconds per operation, over all members.
    cpu_us: f64,
    /// CPU microseconds per operation of the leader's busiest thread.
    busiest_thread_us: f64,
    /// The generator's share of the CPU time that it and the members used.
    generator_percent: f64,
    /// The most resident memory that any member has had.
    peak_mib: f64,
}

/// The measured time and the key counter, which all connections share.
struct Run {
    begin: Instant,
    end: Instant,
    next_key: AtomicU32,
    /// The number of requests that were answered between `begin` and `end`.
    answered_in_time: AtomicU64,
}

impl Run {
    /// Returns a key that no client has used. As in etcd's benchmark, the lowest byte of the counter comes
    /// first, so consecutive keys are far apart.
    fn new_key(&self) -> [u8; 8] {
        let mut key = *b"key/....";
        key[4..].copy_from_slice(&self.next_key.fetch_add(1, Ordering::Relaxed).to_le_bytes());
        key
    }

    /// Records the latency of a request, unless it was answered during the warm-up. Requests that are
    /// answered after the end count too, so that a final stall shows.
    fn record(
        &self,
        latencies: &mut Histogram<u64>,
        sent: Instant,
        answered: Instant,
    ) -> Result<()> {
        if (self.begin..self.end).contains(&answered) {
            self.answered_in_time.fetch_add(1, Ordering::Relaxed);
        }
        if answered >= self.begin {
            latencies.record(u64::try_from((answered - sent).as_micros())?)?;
        }
        Ok(())
    }
}

/// Starts a cluster, and loads it for `length`.
///
/// Errors: when a request fails or the leader changes, because such results cannot be compared.
pub async fn measure(kind: &Kind, start: Start<'_>, case: Case, length: Duration) -> Result<Peak> {
    let mut cluster = Cluster::start(kind, start).await?;
    let pair =
        PutRequest { key: READ_KEY.into(), value: VALUE_BYTES[..].into(), ..Default::default() };
    KvClient::new(cluster.connect(0).await?).put(pair).await?;
    // The leader is the last member.
    let leader = start.members - 1;
    let serving_members = if case == Case::PutAtFollower { leader } else { start.members };
    let protocol = if matches!(case, Case::Http(_)) { "http/1.1" } else { "h2" };
    let sockets = (0..CONNECTIONS).map(|number| cluster.open(number % serving_members, protocol));
    let sockets = try_join_all(sockets).await?;

    let begin = Instant::now() + WARM_UP;
    let run = Arc::new(Run {
        begin,
        end: begin + length,
        next_key: AtomicU32::new(0),
        answered_in_time: AtomicU64::new(0),
    });
    let mut clients = JoinSet::new();
    for socket in sockets {
        let run = Arc::clone(&run);
        match case {
            Case::Put | Case::PutAtFollower => {
                clients.spawn(grpc::load(socket, grpc::Rpc::Put, run))
            }
            Case::Get => clients.spawn(grpc::load(socket, grpc::Rpc::Range, run)),
            Case::Http(route) => clients.spawn(http::load(socket, route, run)),
        };
    }
    sleep_until(run.begin).await;
    let cpu_before = cluster.cpu_seconds()?;
    let ((), usage) = with_cpu_usage(cluster.process_ids()[leader], sleep_until(run.end)).await?;
    let cpu_seconds = cluster.cpu_seconds()? - cpu_before;
    let mut latencies = Histogram::<u64>::new(3)?;
    let describe = || format!("{} on {}", case.name(), kind.name());
    let outcomes = timeout(ANSWER_TIMEOUT, clients.join_all()).await;
    cluster.check_running()?;
    for outcome in outcomes.context("a request was never answered").with_context(describe)? {
        latencies.add(outcome.with_context(describe)?)?;
    }
    ensure!(cluster.is_leader(leader).await?, "the leader has changed under the load");

    let operations = run.answered_in_time.load(Ordering::Relaxed) as f64;
    ensure!(operations > 0.0, "no request was answered in the measured time");
    Ok(Peak {
        case: format!("{}{}", case.name(), start.security.suffix()),
        members: start.members,
        server: kind.name(),
        per_second: operations / length.as_secs_f64(),
        p99_ms: latencies.value_at_quantile(0.99) as f64 / 1e3,
        cpu_us: cpu_seconds * 1e6 / operations,
        busiest_thread_us: usage.busiest_thread_seconds * 1e6 / operations,
        generator_percent: 100.0 * usage.generator_seconds
            / (usage.generator_seconds + cpu_seconds),
        peak_mib: (cluster.peak_memory()? >> 20) as f64,
    })
}

/// Returns a table with the medians over the rounds.
pub fn markdown(peaks: &[Peak]) -> String {
    if peaks.is_empty() {
        return String::new();
    }
    let mut text = "\n| request | members | server | op/s | p99 ms | CPU us/op \
        | leader's busiest thread us/op | generator % of CPU time | peak MiB |\n\
        |---|---|---|---|---|---|---|---|---|\n"
        .to_owned();
    let mut printed = Vec::new();
    for peak in peaks {
        let row = (&peak.case, peak.members, peak.server);
        if printed.contains(&row) {
            continue;
        }
        printed.push(row);
        let rounds = peaks.iter().filter(|it| (&it.case, it.members, it.server) == row);
        let middle = |figure: fn(&Peak) -> f64| median(rounds.clone().map(figure));
        text.push_str(&format!(
            "| {} | {} | {} | {:.0} | {:.1} | {:.1} | {:.1} | {:.0} | {:.0} |\n",
            peak.case,
            peak.members,
            peak.server,
            middle(|it| it.per_second),
            middle(|it| it.p99_ms),
            middle(|it| it.cpu_us),
            middle(|it| it.busiest_thread_us),
            middle(|it| it.generator_percent),
            middle(|it| it.peak_mib),
        ));
    }
    text
}
