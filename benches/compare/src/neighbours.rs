//! A quiet client alone, and beside a neighbour that does one thing at full speed.
//!
//! Both use the same member, a follower if there is one, except in [`Noise::PutsElsewhere`]. Each has
//! connections and threads of its own. The report has the times and errors of both.

use std::collections::BTreeMap;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::stream::{self, StreamExt};
use hdrhistogram::Histogram;
use kvd_api::pb::etcdserverpb::auth_client::AuthClient;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    AuthenticateRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use kvd_api::pb::kvdpb::Quota;
use kvd_api::pb::kvdpb::operations_client::OperationsClient;
use kvd_tests::requests;
use serde::Serialize;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::load;
use crate::secure::{Auth, Connection, PASSWORD, Security, USER};
use crate::servers::{Cluster, Kind, Start};

/// Time between two requests of the quiet client, and after a refusal of the neighbour.
const PAUSE: Duration = Duration::from_millis(10);
/// Number of pairs in a page.
const PAGE: i64 = 500;
/// Time for the disk to finish the writes of the start. They would raise the p99 alone.
const SETTLE: Duration = Duration::from_millis(1_500);
/// Time for the neighbour to reach its full speed. The quiet client goes on, and only its errors count.
const RAMP_UP: Duration = Duration::from_millis(500);
/// The quiet client's key. The user of the loads may write it.
const QUIET_KEY: &str = "watched/quiet";
/// Number and size of the values that the neighbour lists.
const LISTED: (usize, usize) = (6_000, 8_000);

/// The things that a neighbour does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Noise {
    /// Keeps 1,000 puts of 100 kB in flight.
    Puts,
    /// Does the same at the leader, which is another member in a cluster.
    PutsElsewhere,
    /// Lists 48 MB in a loop.
    Lists,
    /// Does the same in a transaction with a put.
    TxnLists,
    /// Asks for 200 pages of 4 MB, and reads none.
    UnreadLists,
    /// Keeps 20 puts of 100 kB in flight, beyond a quota of 20 MB. etcd has no quotas, and takes them.
    Quota,
    /// Has 10,000 watchers of the quiet client's key, and reads no events.
    Watches,
    /// Keeps 50 logins in flight.
    Logins,
}

impl Noise {
    const ALL: [Noise; 8] = [
        Noise::Puts,
        Noise::PutsElsewhere,
        Noise::Lists,
        Noise::TxnLists,
        Noise::UnreadLists,
        Noise::Quota,
        Noise::Watches,
        Noise::Logins,
    ];

    /// Returns the number of connections, and of loops on each.
    fn loops(self) -> (usize, usize) {
        match self {
            Noise::Puts | Noise::PutsElsewhere => (10, 100),
            Noise::Lists | Noise::TxnLists => (1, 1),
            Noise::UnreadLists => (1, 200),
            Noise::Quota => (10, 2),
            Noise::Watches => (10, 10),
            Noise::Logins => (1, 50),
        }
    }

    /// Returns the requests that the quiet client takes turns with.
    fn probes(self) -> &'static [Probe] {
        match self {
            Noise::Logins => &[Probe::Put, Probe::Get, Probe::Login],
            Noise::UnreadLists => &[Probe::Put, Probe::Get, Probe::Page],
            _ => &[Probe::Put, Probe::Get],
        }
    }
}

/// A request of the quiet client.
#[derive(Clone, Copy, Debug)]
enum Probe {
    Put,
    Get,
    Page,
    Login,
}

/// The duration and the result of a request.
type Outcome = (Duration, Result<(), tonic::Status>);

/// The requests of one client in one phase.
#[derive(Clone, Debug, Serialize)]
struct Phase {
    p50_us: u64,
    p99_us: u64,
    /// Successful requests a second.
    per_second: f64,
    /// The number of errors with each text.
    errors: BTreeMap<String, u64>,
}

impl Phase {
    fn of(outcomes: impl IntoIterator<Item = Outcome>, length: Duration) -> Result<Phase> {
        let mut times = Histogram::<u64>::new(3)?;
        let mut errors = BTreeMap::new();
        for (took, result) in outcomes {
            times.record(u64::try_from(took.as_micros())?)?;
            if let Err(status) = result {
                *errors.entry(status.message().to_owned()).or_default() += 1;
            }
        }
        let successes = times.len() - errors.values().sum::<u64>();
        Ok(Phase {
            p50_us: times.value_at_quantile(0.5),
            p99_us: times.value_at_quantile(0.99),
            per_second: successes as f64 / length.as_secs_f64(),
            errors,
        })
    }

    /// Returns the cells for p99, throughput and errors.
    fn cells(&self) -> String {
        let errors = self.errors.iter().map(|(text, count)| format!("{count} × {text}"));
        let errors = errors.collect::<Vec<_>>().join("; ");
        format!("{} | {:.1} | {errors}", self.p99_us, self.per_second)
    }
}

/// The effect of one neighbour on one request to one server.
#[derive(Clone, Debug, Serialize)]
pub struct Neighbour {
    noise: String,
    request: String,
    server: String,
    members: usize,
    alone: Phase,
    beside: Phase,
    /// The neighbour's own requests. It has none if it reads no answers.
    noisy: Phase,
    /// Resident bytes of all members at the end.
    memory: u64,
}

/// Measures each kind of neighbour with a cluster of its own, for `length` alone and `length` beside it.
pub async fn measure(kind: &Kind, start: Start<'_>, length: Duration) -> Result<Vec<Neighbour>> {
    let mut results = Vec::new();
    for noise in Noise::ALL {
        // On shared threads, the quiet client would wait for the neighbour's tasks.
        let threads = tokio::runtime::Runtime::new()?;
        let measured = measure_one(kind, start, length, noise, threads.handle()).await;
        threads.shutdown_background();
        results.extend(measured.with_context(|| format!("{} beside {noise:?}", kind.name()))?);
    }
    Ok(results)
}

async fn measure_one(
    kind: &Kind,
    start: Start<'_>,
    length: Duration,
    noise: Noise,
    threads: &Handle,
) -> Result<Vec<Neighbour>> {
    let auth = if noise == Noise::Logins { Auth::Simple } else { Auth::None };
    let security = Security { auth, tls: false };
    let cluster = Cluster::start(kind, Start { security, ..start }).await?;
    let connection = cluster.connect(0).await?;
    if matches!(noise, Noise::Lists | Noise::TxnLists | Noise::UnreadLists) {
        load::fill(&cluster, LISTED.0, LISTED.1).await?;
    }
    if noise == Noise::Quota && !matches!(kind, Kind::Etcd(_)) {
        let quota =
            Quota { prefix: "noisy".into(), history_bytes: Some(20_000_000), ..Quota::default() };
        let mut operations = OperationsClient::new(connection.clone());
        operations.set_quota(quota).await?;
    }
    tokio::time::sleep(SETTLE).await;
    let alone = quiet(&connection, noise, length).await?;
    let (outcomes, noisy_outcomes) = mpsc::channel();
    let began = Instant::now();
    let (mut loops, (connections, each)) = (JoinSet::new(), noise.loops());
    for _ in 0..connections {
        let _entered = threads.enter();
        let place = match noise {
            Noise::PutsElsewhere => start.members - 1,
            _ => 0,
        };
        let connection = cluster.connect(place).await?;
        for _ in 0..each {
            loops.spawn(noisy(connection.clone(), noise, outcomes.clone()));
        }
    }
    let rising = quiet(&connection, noise, RAMP_UP).await?;
    let mut beside = quiet(&connection, noise, length).await?;
    for (phase, earlier) in beside.iter_mut().zip(rising) {
        for (error, count) in earlier.errors {
            *phase.errors.entry(error).or_default() += count;
        }
    }
    let noisy = Phase::of(noisy_outcomes.try_iter(), began.elapsed())?;
    let memory = cluster.memory()?;
    // A neighbour that has ended has not been measured.
    if let Some(ended) = loops.try_join_next() {
        ended??;
    }
    loops.shutdown().await;
    let phases = noise.probes().iter().zip(alone).zip(beside);
    let results = phases.map(|((probe, alone), beside)| Neighbour {
        noise: format!("{noise:?}").to_lowercase(),
        request: format!("{probe:?}").to_lowercase(),
        server: kind.name().to_owned(),
        members: start.members,
        alone,
        beside,
        noisy: noisy.clone(),
        memory,
    });
    Ok(results.inspect(|result| eprintln!("{result:?}")).collect())
}

fn put(key: &'static str, value: Bytes) -> PutRequest {
    PutRequest { key: key.into(), value, ..PutRequest::default() }
}

fn page() -> RangeRequest {
    RangeRequest { limit: PAGE, ..requests::range("key/", "key0") }
}

async fn log_in(connection: &Connection) -> Result<(), tonic::Status> {
    let name = USER.to_owned();
    let password = PASSWORD.to_owned();
    let mut auth = AuthClient::new(connection.clone());
    auth.authenticate(AuthenticateRequest { name, password }).await.map(drop)
}

/// Returns the times of each of the [probes](Noise::probes).
async fn quiet(connection: &Connection, noise: Noise, length: Duration) -> Result<Vec<Phase>> {
    let mut kv = KvClient::new(connection.clone()).max_decoding_message_size(usize::MAX);
    let mut tallies = vec![Vec::new(); noise.probes().len()];
    let start = Instant::now();
    while start.elapsed() < length {
        for (probe, outcomes) in noise.probes().iter().zip(&mut tallies) {
            let began = Instant::now();
            let result = match probe {
                Probe::Put => kv.put(put(QUIET_KEY, "value".into())).await.map(drop),
                Probe::Get => kv.range(requests::get(QUIET_KEY)).await.map(drop),
                Probe::Page => kv.range(page()).await.map(drop),
                Probe::Login => log_in(connection).await,
            };
            outcomes.push((began.elapsed(), result));
            tokio::time::sleep(PAUSE).await;
        }
    }
    tallies.into_iter().map(|outcomes| Phase::of(outcomes, start.elapsed())).collect()
}

/// Makes noise until it is aborted. It repeats requests that the server refuses.
async fn noisy(
    connection: Connection,
    noise: Noise,
    outcomes: mpsc::Sender<Outcome>,
) -> Result<()> {
    let mut kv = KvClient::new(connection.clone()).max_decoding_message_size(usize::MAX);
    let value = Bytes::from(vec![7; 100_000]);
    let ops = [
        Op::RequestPut(put("noisy", Bytes::new())),
        Op::RequestRange(requests::range("key/", "key0")),
    ];
    let txn = TxnRequest {
        success: ops.map(|op| RequestOp { request: Some(op) }).into(),
        ..TxnRequest::default()
    };
    loop {
        let began = Instant::now();
        let result = match noise {
            Noise::Puts | Noise::PutsElsewhere | Noise::Quota => {
                kv.put(put("noisy", value.clone())).await.map(drop)
            }
            Noise::Lists => kv.range(requests::range("key/", "key0")).await.map(drop),
            Noise::TxnLists => kv.txn(txn.clone()).await.map(drop),
            Noise::Logins => log_in(&connection).await,
            Noise::UnreadLists => {
                // The first poll sends the request.
                let mut call = Box::pin(kv.range(page()));
                (&mut call).now_or_never().transpose()?;
                std::future::pending().await
            }
            Noise::Watches => return watch_without_reading(connection).await,
        };
        let has_failed = result.is_err();
        outcomes.send((began.elapsed(), result))?;
        if has_failed {
            tokio::time::sleep(PAUSE).await;
        }
    }
}

async fn watch_without_reading(connection: Connection) -> Result<()> {
    let create = WatchCreateRequest { key: QUIET_KEY.into(), ..WatchCreateRequest::default() };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let requests = stream::repeat(WatchRequest { request_union }).take(100);
    let mut watches = WatchClient::new(connection);
    let _unread = watches.watch(requests.chain(stream::pending())).await?;
    std::future::pending().await
}

/// Returns the table of the results, or nothing if there are none.
pub fn markdown(results: &[Neighbour]) -> String {
    if results.is_empty() {
        return String::new();
    }
    let mut text = format!(
        "\n| neighbour | request | members | server | alone p99 us | op/s | errors | beside p99 us | op/s | \
         errors | neighbour's p99 us | op/s | errors | MiB |\n{}|\n",
        "|---".repeat(14)
    );
    let mut rows: Vec<_> = results.iter().collect();
    rows.sort_by_key(|one| (one.members, &one.noise, &one.request));
    for row in rows {
        let phases = [&row.alone, &row.beside, &row.noisy].map(Phase::cells).join(" | ");
        text.push_str(&format!(
            "| {} | {} | {} | {} | {phases} | {} |\n",
            row.noise,
            row.request,
            row.members,
            row.server,
            row.memory >> 20
        ));
    }
    text
}
