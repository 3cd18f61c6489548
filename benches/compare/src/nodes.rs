//! The load of a large Kubernetes cluster, and the most nodes that a server carries.
//!
//! Three API servers use one member each, with a connection and a `prev_kv` watch for each resource. The loop
//! is open: writes are due at random times, whether or not earlier ones have ended. The latency of a write
//! and of its events counts from that time, which the value carries in its first bytes.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{Buf, Bytes};
use futures_util::future::{join_all, try_join_all};
use futures_util::{StreamExt, TryStreamExt, stream};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};
use kvd_api::pb::mvccpb::Event;
use kvd_api::wire::WatchResponse;
use prost::Message;
use rand::rngs::SmallRng;
use rand::{Rng, RngCore, SeedableRng};
use serde::Serialize;
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tonic::Streaming;

use crate::kubernetes::{open_watch, replace};
use crate::secure::Connection;
use crate::servers::{Cluster, Kind, Start};

const API_SERVERS: usize = 3;
/// Writes of one node in a second.
const WRITES_PER_NODE: f64 = 0.25;
const COMPACTION_INTERVAL: Duration = Duration::from_secs(10);
/// Time after the last write was due. Answers and events that come later are errors.
const GRACE: Duration = Duration::from_secs(30);
/// The p99 below which a server carries a load.
const P99_MS_MAX: f64 = 100.0;

/// The result of one run.
#[derive(Clone, Debug, Serialize)]
pub struct NodeLoad {
    server: String,
    nodes: usize,
    cpu_us: f64,
    /// The part of the leader's thread of consensus. `None` for etcd, and if the leader has clients.
    consensus_us: Option<f64>,
    write_p99_ms: f64,
    event_p99_ms: f64,
    /// Failed writes and compactions, and missing events.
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
    let cloud = if start.cloud { " +cloud" } else { "" };
    format!(
        "{} x{}{}{cloud}",
        kind.name(),
        start.members,
        start.security.suffix()
    )
}

/// Returns true if `server` has carried so many `nodes` in most of its runs.
pub fn carries(loads: &[NodeLoad], server: &str, nodes: usize) -> bool {
    let runs = loads
        .iter()
        .filter(|it| it.server == server && it.nodes == nodes);
    2 * runs.clone().filter(|it| it.is_carried()).count() > runs.count()
}

/// The objects of one kind, and the connections of the API servers to them.
struct Resource {
    prefix: String,
    value: Vec<u8>,
    writes: usize,
    /// The revision of each object, or 0 before it is created.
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
        let objects = if existing == 0 { writes } else { existing };
        let resource = Resource {
            prefix: format!("key/registry/{name}/"),
            value,
            writes,
            revisions: (0..objects).map(|_| Mutex::new(0)).collect(),
            clients: connections.into_iter().map(KvClient::new).collect(),
        };
        resource.fill(existing).await?;
        Ok(Arc::new(resource))
    }

    /// Makes `count` writes that are not measured.
    async fn fill(&self, count: usize) -> Result<()> {
        stream::iter((0..self.revisions.len()).cycle().take(count))
            .map(Ok)
            .try_for_each_concurrent(64, |object| self.write(object, Duration::ZERO))
            .await
    }

    async fn write(&self, object: usize, due: Duration) -> Result<()> {
        let mut revision = self.revisions[object].lock().await;
        let key = Bytes::from(format!("{}default/{object:032}", self.prefix));
        let mut value = self.value.clone();
        value[..8].copy_from_slice(&due.as_secs_f64().to_be_bytes());
        let put = PutRequest {
            key: key.clone(),
            value: value.into(),
            ..PutRequest::default()
        };
        let request = replace(&key, *revision, Op::RequestPut(put));
        let mut kv = self.clients[object % API_SERVERS].clone();
        let reply = kv.txn(request).await?.into_inner();
        ensure!(reply.succeeded, "{key:?} has another revision");
        *revision = reply.header.context("a header")?.revision;
        Ok(())
    }

    /// Makes all writes. Returns the latencies of those that succeeded.
    async fn play(self: Arc<Self>, begin: Instant, length: Duration) -> Vec<Duration> {
        let mut random = SmallRng::seed_from_u64(self.value.len() as u64);
        let mut times: Vec<Duration> = (0..self.writes)
            .map(|_| length.mul_f64(random.random()))
            .collect();
        times.sort();
        let mut writes = JoinSet::new();
        for due in times {
            sleep_until(begin + due).await;
            let object = random.random_range(0..self.revisions.len());
            let resource = Arc::clone(&self);
            writes.spawn(async move {
                let written = timeout_at(begin + length + GRACE, resource.write(object, due)).await;
                matches!(written, Ok(Ok(()))).then(|| (begin + due).elapsed())
            });
        }
        writes.join_all().await.into_iter().flatten().collect()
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
        for mut pair in response
            .events
            .into_iter()
            .filter_map(|event| Event::decode(event).ok()?.kv)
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
async fn compact(mut kv: KvClient<Connection>) -> Result<std::convert::Infallible> {
    let mut compacted = 0;
    loop {
        let read = RangeRequest {
            key: Bytes::from_static(b"key/"),
            ..RangeRequest::default()
        };
        let header = kv.range(read).await?.into_inner().header;
        let revision = header.context("a header")?.revision;
        sleep(COMPACTION_INTERVAL).await;
        if revision > compacted {
            kv.compact(CompactionRequest {
                revision,
                physical: false,
            })
            .await?;
            compacted = revision;
        }
    }
}

/// Runs `work`, and returns the CPU seconds of the leader's consensus with its result. Looks each second,
/// because consensus may move to another thread, and the earlier one then ends.
async fn with_consensus_seconds<T>(
    cluster: &Cluster,
    work: impl Future<Output = T>,
) -> Result<(T, f64)> {
    let mut threads = cluster.consensus_seconds()?;
    let before: f64 = threads.values().sum();
    let mut work = std::pin::pin!(work);
    loop {
        let outcome = timeout(Duration::from_secs(1), &mut work).await;
        threads.extend(cluster.consensus_seconds()?);
        if let Ok(output) = outcome {
            return Ok((output, threads.values().sum::<f64>() - before));
        }
    }
}

fn p99_ms(mut latencies: Vec<Duration>) -> f64 {
    latencies.sort();
    let p99 = latencies.get(latencies.len() * 99 / 100);
    p99.map_or(f64::INFINITY, |it| it.as_secs_f64() * 1e3)
}

/// Measures the load of `nodes` nodes on a new cluster.
///
/// # Errors
/// When the cluster cannot be started and filled, or a member exits.
pub async fn measure(
    kind: &Kind,
    start: Start<'_>,
    nodes: usize,
    length: Duration,
    followers_only: bool,
) -> Result<NodeLoad> {
    let cluster = Cluster::start(kind, start).await?;
    // The leader is the last member.
    let members = if followers_only { [0, 1, 0] } else { [0, 1, 2] };
    let node_seconds = nodes * usize::try_from(length.as_secs())?;
    let resources = [
        Resource::create(&cluster, members, "leases", 500, nodes, node_seconds / 10).await?,
        Resource::create(&cluster, members, "pods", 10_000, 10_000, node_seconds / 10).await?,
        Resource::create(&cluster, members, "events", 600, 0, node_seconds / 20).await?,
    ];
    // The first compaction removes the updates of one interval, as all later ones do.
    for resource in &resources[..2] {
        resource
            .fill(nodes * usize::try_from(COMPACTION_INTERVAL.as_secs())? / 10)
            .await?;
    }
    let mut watches = Vec::new();
    for resource in &resources {
        for number in members {
            watches.push((
                open_watch(&cluster, number, &resource.prefix).await?,
                resource.writes,
            ));
        }
    }
    let mut compactor = JoinSet::new();
    compactor.spawn(compact(resources[0].clients[0].clone()));
    // The members finish the work of the filling.
    sleep(Duration::from_secs(3)).await;
    let cpu_before = cluster.cpu_seconds()?;
    let begin = Instant::now();
    let watchers: JoinSet<_> = watches
        .into_iter()
        .map(|(responses, count)| receive(responses, count, begin, length))
        .collect();
    let due: usize = resources.iter().map(|it| it.writes).sum();
    let playing = join_all(resources.map(|it| it.play(begin, length)));
    let (writes, consensus_seconds) = with_consensus_seconds(&cluster, playing).await?;
    let writes = writes.concat();
    let events = watchers.join_all().await.concat();
    let missing = (due * (1 + API_SERVERS)).abs_diff(writes.len() + events.len());
    let failure = compactor.try_join_next();
    if let Some(Ok(Err(error))) = &failure {
        eprintln!("a compaction failed: {error:#}");
    }
    Ok(NodeLoad {
        server: label(kind, start),
        nodes,
        cpu_us: (cluster.cpu_seconds()? - cpu_before) * 1e6 / writes.len() as f64,
        consensus_us: (followers_only && consensus_seconds > 0.0)
            .then(|| consensus_seconds * 1e6 / due as f64),
        errors: missing + usize::from(failure.is_some()),
        write_p99_ms: p99_ms(writes),
        event_p99_ms: p99_ms(events),
    })
}

/// Returns a table with a row for each run.
pub fn markdown(loads: &[NodeLoad]) -> String {
    if loads.is_empty() {
        return String::new();
    }
    let mut text =
        "\n| nodes | server | CPU us/write | p99 ms of writes | of events | errors | carried |\n"
            .to_owned();
    text.push_str("|---|---|---|---|---|---|---|\n");
    for load in loads {
        let NodeLoad {
            server,
            nodes,
            cpu_us,
            write_p99_ms,
            event_p99_ms,
            errors,
            ..
        } = load;
        let carried = if load.is_carried() { "yes" } else { "no" };
        text.push_str(&format!(
            "| {nodes} | {server} | {cpu_us:.0} | {write_p99_ms:.1} | {event_p99_ms:.1} | {errors} | {carried} |\n"));
    }
    for server in BTreeSet::from_iter(loads.iter().map(|it| &it.server)) {
        text.push_str(&summary(loads, server));
    }
    text
}

/// Names the most nodes that `server` carries, and the limit of its consensus that follows from those runs.
fn summary(loads: &[NodeLoad], server: &str) -> String {
    let sizes = loads.iter().map(|it| it.nodes);
    let Some(most) = sizes.filter(|&nodes| carries(loads, server, nodes)).max() else {
        return format!("\n{server} carries none of these loads.\n");
    };
    let mut text = format!("\n{server} carries {most} nodes.\n");
    let runs = loads
        .iter()
        .filter(|it| it.server == server && it.nodes == most);
    for micros in runs.filter_map(|it| it.consensus_us) {
        let limit = 1e6 / micros / WRITES_PER_NODE;
        text.push_str(&format!(
            "Its leader's consensus takes {micros:.0} us a write. Computed: {limit:.0} nodes fill a core.\n"
        ));
    }
    text
}
