//! The load of a large Kubernetes cluster, and the most nodes that a server carries.
//!
//! Three API servers use one member each, with a connection and a `prev_kv` watch for each resource. The loop
//! is open: writes are due at random times, whether or not earlier ones have ended. The latency of a write
//! and of its events counts from that time, which the value carries in its first bytes.
//!
//! Those latencies include the generator's own delays, so a run also reports the generator's CPU share and
//! its lag: the time from when a write is due until its task runs. Timer resolution causes up to 2 ms of lag.

use std::collections::BTreeSet;
use std::num::{NonZeroU32, NonZeroUsize};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Buf;
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{CompactionRequest, PutRequest, RequestOp, TxnRequest};
use kvd_api::pb::mvccpb::Event;
use kvd_api::wire::WatchResponse;
use kvd_tests::requests;
use prost::Message;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tonic::Streaming;

use crate::disk_speed;
use crate::kubernetes::{open_watch, replace};
use crate::limits::Limits;
use crate::relist::{Lister, Relist};
use crate::secure::Connection;
use crate::servers::{Cluster, Kind, Start};
use crate::usage::{percentile_ms, with_cpu_usage};

const API_SERVERS: usize = 3;
const RESOURCES: [&str; 4] = ["leases", "pods", "events", "others"];
/// Most puts and bytes per transaction while filling. etcd accepts 128 operations.
const BATCH_PUTS: usize = 128;
const BATCH_BYTES: usize = 256 << 10;
/// Time after the last write was due. Answers, events, lists and restarts that come later are errors.
const GRACE: Duration = Duration::from_secs(30);
/// The p99 below which a server carries a load.
const P99_MS_MAX: f64 = 100.0;

/// The contents of the store, and what happens beside the writes.
#[derive(Clone, Debug, Serialize, clap::Args)]
pub struct Scenario {
    /// Keeps the clients off the leader, to measure its consensus thread alone.
    #[arg(long)]
    followers_only: bool,
    /// Pods in the store, 10 kB each.
    #[arg(long, default_value = "10000")]
    pods: NonZeroUsize,
    /// Keys that never change, 500 bytes each.
    #[arg(long, default_value_t = 0)]
    other_keys: usize,
    /// Compaction interval; Kubernetes uses 300. The store starts with the history of one interval.
    #[arg(long, value_name = "SECONDS", default_value = "10")]
    compact_every: NonZeroU32,
    /// Lists everything from a follower at this interval, as a restarting API server does. A list that
    /// takes longer than --compact-every may fail.
    #[arg(long, value_name = "SECONDS")]
    list_every: Option<NonZeroU32>,
    /// Resources to list, comma-separated.
    #[arg(long, requires = "list_every", value_delimiter = ',')]
    #[arg(value_parser = RESOURCES, default_values = RESOURCES)]
    list_resources: Vec<String>,
    /// Keys per page of a list.
    #[arg(long, requires = "list_every", default_value = "10000")]
    page_size: NonZeroU32,
    /// Restarts a follower halfway through the run. The API servers use the other members.
    #[arg(long)]
    restart_member: bool,
    /// The limits of each member.
    #[command(flatten)]
    pub limits: Limits,
}

impl Scenario {
    /// Returns the member of each API server. The leader is the last member, and the first may restart.
    fn members(&self) -> [usize; API_SERVERS] {
        match (self.restart_member, self.followers_only) {
            (false, false) => [0, 1, 2],
            (false, true) => [0, 1, 0],
            (true, false) => [1, 1, 2],
            (true, true) => [1, 1, 1],
        }
    }

    /// Connects the API server that lists. Returns `None` if there are no lists.
    async fn connect_lister(&self, cluster: &Cluster) -> Result<Option<Lister>> {
        let Some(seconds) = self.list_every else {
            return Ok(None);
        };
        let mut resources = Vec::new();
        for name in &self.list_resources {
            resources.push((prefix(name), cluster.connect(self.members()[0]).await?));
        }
        Ok(Some(Lister {
            resources,
            page_size: self.page_size.get().into(),
            interval: Duration::from_secs(seconds.get().into()),
        }))
    }
}

/// The result of one run.
#[derive(Clone, Debug, Serialize)]
pub struct NodeLoad {
    server: String,
    nodes: usize,
    scenario: Scenario,
    /// The members' CPU time per write, including lists and the restart.
    cpu_us: f64,
    /// The part of the leader's thread of consensus. `None` for etcd, and if the leader has clients.
    consensus_us: Option<f64>,
    write_p50_ms: f64,
    write_p99_ms: f64,
    event_p99_ms: f64,
    /// A bare sync loop on the same disk, during the load.
    sync_p99_ms: f64,
    /// Peak resident memory of one member, including the fill. `None` if a member has exited.
    peak_mib: Option<u64>,
    /// The generator's CPU time while it writes. One core is 100.
    generator_cpu_percent: f64,
    generator_lag_p99_ms: f64,
    relists: Vec<Relist>,
    /// Time from SIGTERM until the member serves again. `None` without a successful restart.
    restart_seconds: Option<f64>,
    /// Failed writes, compactions, lists and restarts, missing events, and a member's exit.
    errors: usize,
}

impl NodeLoad {
    /// Returns true if writes and events were quick, and none failed.
    fn is_carried(&self) -> bool {
        self.errors == 0 && self.write_p99_ms.max(self.event_p99_ms) < P99_MS_MAX
    }
}

/// Returns the name of a server with the settings of its runs.
pub fn label(kind: &Kind, start: Start<'_>) -> String {
    let cloud = if start.cloud.is_some() { " +cloud" } else { "" };
    let memory = start.limits.memory_mib.map_or(String::new(), |mib| format!(" {mib} MiB"));
    let is_cold = start.limits.cold_reads && !matches!(kind, Kind::Etcd(_));
    let cold = if is_cold { " +cold" } else { "" };
    format!("{} x{}{}{cloud}{memory}{cold}", kind.name(), start.members, start.security.suffix())
}

/// Returns true if `server` has carried so many `nodes` in most of its runs.
pub fn carries(loads: &[NodeLoad], server: &str, nodes: usize) -> bool {
    let runs = loads.iter().filter(|it| it.server == server && it.nodes == nodes);
    2 * runs.clone().filter(|it| it.is_carried()).count() > runs.count()
}

fn prefix(resource: &str) -> String {
    format!("key/registry/{resource}/")
}

/// The delays of one write, from the time when it was due.
struct WriteTiming {
    lag: Duration,
    /// `None` if the write failed.
    latency: Option<Duration>,
}

/// The objects of one kind, and the connections of the API servers to them.
struct Resource {
    prefix: String,
    value: Vec<u8>,
    writes: usize,
    /// The revision of each object, or 0 before it is created. Empty for a resource without writes.
    revisions: Vec<Mutex<i64>>,
    clients: Vec<KvClient<Connection>>,
}

impl Resource {
    /// Creates the `existing` objects. Without any, most writes create one.
    async fn create(
        cluster: &Cluster,
        members: [usize; API_SERVERS],
        name: &str,
        bytes: usize,
        existing: usize,
        writes: usize,
    ) -> Result<Arc<Resource>> {
        let mut value = vec![0; bytes];
        SmallRng::seed_from_u64(1).fill_bytes(&mut value);
        let connections = try_join_all(members.map(|it| cluster.connect(it))).await?;
        let objects = if existing == 0 || writes == 0 { writes } else { existing };
        let resource = Resource {
            prefix: prefix(name),
            value,
            writes,
            revisions: (0..objects).map(|_| Mutex::new(0)).collect(),
            clients: connections.into_iter().map(KvClient::new).collect(),
        };
        let batch = BATCH_PUTS.min(BATCH_BYTES / bytes);
        stream::iter((0..existing).step_by(batch))
            .map(Ok)
            .try_for_each_concurrent(4, |first| resource.insert(first..existing.min(first + batch)))
            .await?;
        Ok(Arc::new(resource))
    }

    /// Creates `objects` in one transaction.
    async fn insert(&self, objects: Range<usize>) -> Result<()> {
        let puts = objects.clone().map(|object| RequestOp {
            request: Some(Op::RequestPut(self.put(object, Duration::ZERO))),
        });
        let request = TxnRequest { success: puts.collect(), ..TxnRequest::default() };
        let mut kv = self.clients[objects.start % API_SERVERS].clone();
        let header = kv.txn(request).await?.into_inner().header.context("a header")?;
        for revision in self.revisions.get(objects).unwrap_or_default() {
            *revision.lock().await = header.revision;
        }
        Ok(())
    }

    /// Makes `count` writes that are not measured.
    async fn fill(&self, count: usize) -> Result<()> {
        stream::iter((0..self.revisions.len()).cycle().take(count))
            .map(Ok)
            .try_for_each_concurrent(64, |object| self.write(object, Duration::ZERO))
            .await
    }

    fn put(&self, object: usize, due: Duration) -> PutRequest {
        // Key order differs from creation order, as in a real store. Otherwise a list would read the disk
        // sequentially. An odd factor keeps the names distinct.
        let name = (object as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut value = self.value.clone();
        value[..8].copy_from_slice(&due.as_secs_f64().to_be_bytes());
        PutRequest {
            key: format!("{}default/{name:032}", self.prefix).into(),
            value: value.into(),
            ..PutRequest::default()
        }
    }

    async fn write(&self, object: usize, due: Duration) -> Result<()> {
        let mut revision = self.revisions[object].lock().await;
        let put = self.put(object, due);
        let key = put.key.clone();
        let request = replace(&key, *revision, Op::RequestPut(put));
        let mut kv = self.clients[object % API_SERVERS].clone();
        let reply = kv.txn(request).await?.into_inner();
        ensure!(reply.succeeded, "{key:?} has another revision");
        *revision = reply.header.context("a header")?.revision;
        Ok(())
    }

    /// Makes all writes.
    async fn play(self: Arc<Self>, begin: Instant, length: Duration) -> Vec<WriteTiming> {
        let mut random = SmallRng::seed_from_u64(self.value.len() as u64);
        let mut times: Vec<Duration> =
            (0..self.writes).map(|_| length.mul_f64(random.random())).collect();
        times.sort();
        let mut writes = JoinSet::new();
        for due in times {
            sleep_until(begin + due).await;
            let object = random.random_range(0..self.revisions.len());
            let resource = Arc::clone(&self);
            writes.spawn(async move {
                let lag = (begin + due).elapsed();
                let written = timeout_at(begin + length + GRACE, resource.write(object, due)).await;
                let latency = matches!(written, Ok(Ok(()))).then(|| (begin + due).elapsed());
                WriteTiming { lag, latency }
            });
        }
        writes.join_all().await
    }
}

/// Returns the latencies of `count` events, or of fewer if the watch fails or is late.
async fn receive(
    mut responses: Streaming<WatchResponse>,
    count: usize,
    begin: Instant,
    length: Duration,
) -> Vec<Duration> {
    let mut latencies = Vec::new();
    while latencies.len() < count
        && let Ok(Ok(Some(response))) =
            timeout_at(begin + length + GRACE, responses.message()).await
    {
        for mut pair in
            response.events.into_iter().filter_map(|event| Event::decode(event).ok()?.kv)
        {
            let due = Duration::from_secs_f64(pair.value.get_f64());
            // A follower may deliver the creation of an object after the watch has begun.
            if !due.is_zero() {
                latencies.push((begin + due).elapsed());
            }
        }
    }
    latencies
}

/// Compacts at the revision of one interval ago, as an API server does. Ends only with an error.
async fn compact(
    mut kv: KvClient<Connection>,
    interval: Duration,
) -> Result<std::convert::Infallible> {
    let mut compacted = 0;
    loop {
        let read = requests::get("key/");
        let header = kv.range(read).await?.into_inner().header;
        let revision = header.context("a header")?.revision;
        sleep(interval).await;
        if revision > compacted {
            kv.compact(CompactionRequest { revision, physical: false }).await?;
            compacted = revision;
        }
    }
}

/// Fills the store, and returns the resources that change.
async fn populate(
    cluster: &Cluster,
    nodes: usize,
    length: Duration,
    scenario: &Scenario,
) -> Result<[Arc<Resource>; 3]> {
    let members = scenario.members();
    let pods = scenario.pods.get();
    let node_seconds = nodes * usize::try_from(length.as_secs())?;
    Resource::create(cluster, members, "others", 500, scenario.other_keys, 0).await?;
    let resources = [
        Resource::create(cluster, members, "leases", 500, nodes, node_seconds / 10).await?,
        Resource::create(cluster, members, "pods", 10_000, pods, node_seconds / 10).await?,
        Resource::create(cluster, members, "events", 600, 0, node_seconds / 20).await?,
    ];
    // The first compaction removes the updates of one interval, as all later ones do.
    let updates = nodes * usize::try_from(scenario.compact_every.get())? / 10;
    for resource in &resources[..2] {
        resource.fill(updates).await?;
    }
    disk_speed::settle(cluster.folder()).await?;
    Ok(resources)
}

/// Restarts the first member halfway through the run, and returns the seconds that it was unavailable.
/// Returns `None` if the scenario has no restart.
async fn restart(
    cluster: &mut Cluster,
    length: Duration,
    scenario: &Scenario,
) -> Result<Option<f64>> {
    if !scenario.restart_member {
        return Ok(None);
    }
    sleep(length / 2).await;
    let downtime = timeout(length / 2 + GRACE, cluster.restart_member(0)).await??;
    Ok(Some(downtime.as_secs_f64()))
}

/// Prints the error of a step, if any, and returns the number of errors.
fn count_failure<T>(step: &str, outcome: &Result<T>) -> usize {
    if let Err(error) = outcome {
        eprintln!("{step} failed: {error:#}");
    }
    usize::from(outcome.is_err())
}

/// Measures the load of `nodes` nodes on a new cluster.
///
/// # Errors
/// When the cluster cannot be started and filled.
pub async fn measure(
    kind: &Kind,
    start: Start<'_>,
    nodes: usize,
    length: Duration,
    scenario: &Scenario,
) -> Result<NodeLoad> {
    let mut cluster = Cluster::start(kind, start).await?;
    let resources = populate(&cluster, nodes, length, scenario).await;
    // A member that ran out of memory explains more than the request that failed.
    cluster.check_running()?;
    let resources = resources.context("filling the store")?;
    let mut watches = Vec::new();
    for resource in &resources {
        for number in scenario.members() {
            let responses = open_watch(&cluster, number, &resource.prefix).await?;
            watches.push((responses, resource.writes));
        }
    }
    let lister = scenario.connect_lister(&cluster).await?;
    let interval = Duration::from_secs(scenario.compact_every.get().into());
    let mut compactor = JoinSet::new();
    compactor.spawn(compact(resources[0].clients[0].clone(), interval));
    // The members finish the work of the filling.
    sleep(Duration::from_secs(3)).await;
    let leader = cluster.process_ids().pop().context("a leader")?;
    let cpu_before = cluster.cpu_seconds()?;
    let begin = Instant::now();
    let watchers: JoinSet<_> = watches
        .into_iter()
        .map(|(responses, count)| receive(responses, count, begin, length))
        .collect();
    let lists = JoinSet::from_iter(lister.map(|it| it.run(begin + length, begin + length + GRACE)));
    let syncs = tokio::spawn(disk_speed::probe(cluster.folder().into(), length));
    let playing = with_cpu_usage(leader, join_all(resources.map(|it| it.play(begin, length))));
    let (outcome, downtime) = tokio::join!(playing, restart(&mut cluster, length, scenario));
    let (timings, usage) = outcome?;
    let mut events = watchers.join_all().await.concat();
    let relists = lists.join_all().await.concat();
    // A member that has exited may have no CPU time. It is counted as an error below.
    let cpu_seconds = cluster.cpu_seconds().unwrap_or(f64::NAN) - cpu_before;
    let mut lags = Vec::from_iter(timings.iter().flatten().map(|it| it.lag));
    let mut writes = Vec::from_iter(timings.iter().flatten().filter_map(|it| it.latency));
    let compaction = compactor.try_join_next().transpose()?.transpose();
    let due = lags.len();
    Ok(NodeLoad {
        server: label(kind, start),
        nodes,
        scenario: scenario.clone(),
        cpu_us: cpu_seconds * 1e6 / writes.len() as f64,
        consensus_us: (scenario.followers_only && usage.consensus_seconds > 0.0)
            .then(|| usage.consensus_seconds * 1e6 / due as f64),
        errors: (due * (1 + API_SERVERS)).abs_diff(writes.len() + events.len())
            + relists.iter().filter(|it| it.error.is_some()).count()
            + count_failure("a compaction", &compaction)
            + count_failure("the restart", &downtime)
            + count_failure("a member", &cluster.check_running()),
        write_p50_ms: percentile_ms(&mut writes, 50),
        write_p99_ms: percentile_ms(&mut writes, 99),
        event_p99_ms: percentile_ms(&mut events, 99),
        sync_p99_ms: syncs.await??,
        peak_mib: cluster.peak_memory().ok().map(|bytes| bytes >> 20),
        generator_cpu_percent: 100.0 * usage.generator_seconds / usage.elapsed.as_secs_f64(),
        generator_lag_p99_ms: percentile_ms(&mut lags, 99),
        relists,
        restart_seconds: downtime.unwrap_or_default(),
    })
}

/// Returns a table with a row for each run, and another for lists and restarts.
pub fn markdown(loads: &[NodeLoad]) -> String {
    let Some(NodeLoad { scenario, .. }) = loads.first() else {
        return String::new();
    };
    let mut text = format!(
        "\n{} pods, {} other keys, a compaction every {} s\n\n\
         | nodes | server | CPU us/write | write p50 ms | write p99 ms | event p99 ms \
         | bare sync p99 ms \
         | peak MiB | generator % of a core | generator lag p99 ms | errors | carried |\n\
         |---|---|---|---|---|---|---|---|---|---|---|---|\n",
        scenario.pods, scenario.other_keys, scenario.compact_every
    );
    for load in loads {
        text.push_str(&format!(
            "| {} | {} | {:.0} | {:.1} | {:.1} | {:.1} | {:.1} | {} | {:.0} | {:.1} | {} | {} |\n",
            load.nodes,
            load.server,
            load.cpu_us,
            load.write_p50_ms,
            load.write_p99_ms,
            load.event_p99_ms,
            load.sync_p99_ms,
            load.peak_mib.map_or(String::new(), |mib| mib.to_string()),
            load.generator_cpu_percent,
            load.generator_lag_p99_ms,
            load.errors,
            if load.is_carried() { "yes" } else { "no" },
        ));
    }
    if scenario.list_every.is_some() || scenario.restart_member {
        text.push_str("\n| nodes | server | operation | seconds |\n|---|---|---|---|\n");
        text.extend(loads.iter().map(operation_rows));
    }
    for server in BTreeSet::from_iter(loads.iter().map(|it| &it.server)) {
        text.push_str(&summary(loads, server));
    }
    text
}

/// Returns a row for each list and restart of a run.
fn operation_rows(load: &NodeLoad) -> String {
    let run = format!("| {} | {}", load.nodes, load.server);
    let mut text = String::new();
    for relist in &load.relists {
        let operation = match &relist.error {
            Some(error) => format!("list failed: {error}"),
            None => format!("list of {} keys", relist.keys),
        };
        text.push_str(&format!("{run} | {operation} | {:.2} |\n", relist.seconds));
    }
    if let Some(seconds) = load.restart_seconds {
        text.push_str(&format!("{run} | member restart | {seconds:.2} |\n"));
    } else if load.scenario.restart_member {
        text.push_str(&format!("{run} | member restart failed | |\n"));
    }
    text
}

/// Reports the most nodes that `server` carries, and the cost of its consensus in those runs.
fn summary(loads: &[NodeLoad], server: &str) -> String {
    let sizes = loads.iter().map(|it| it.nodes);
    let Some(most) = sizes.filter(|&nodes| carries(loads, server, nodes)).max() else {
        return format!("\n{server} carries none of these loads.\n");
    };
    let mut text = format!("\n{server} carries {most} nodes.\n");
    let runs = loads.iter().filter(|it| it.server == server && it.nodes == most);
    for micros in runs.filter_map(|it| it.consensus_us) {
        text.push_str(&format!("Its leader's consensus takes {micros:.0} us per write.\n"));
    }
    text
}
