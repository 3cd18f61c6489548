//! Replays what a Kubernetes control plane sent, at the times at which it sent it.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use hdrhistogram::Histogram;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use kvd_tests::requests;
use tokio::sync::Mutex;
use tokio::task::JoinSet;

use crate::kubernetes::{self, replace};
use crate::secure::Connection;
use crate::servers::Cluster;
use crate::usage::{Measured, Tally, Usage};

/// The recorded calls. Its head describes the format.
const RECORD: &str = include_str!("../control-plane.txt");

/// A line of the record.
#[derive(Clone, Copy)]
struct Call {
    time: Duration,
    resource: &'static str,
    action: Action,
}

#[derive(Clone, Copy)]
enum Action {
    Put { object: u32, size: usize },
    Get { object: u32 },
    Delete { object: u32 },
    List,
}

/// Returns the watched resources and the calls.
fn record() -> Result<(Vec<&'static str>, Vec<Call>)> {
    let mut watched = Vec::new();
    let mut calls = Vec::new();
    for line in RECORD.lines().filter(|line| !line.starts_with('#')) {
        let words: Vec<&str> = line.split(' ').collect();
        if let ["watch", resource] = words[..] {
            watched.push(resource);
            continue;
        }
        let [time, action, target, ..] = words[..] else {
            bail!("`{line}` is no call");
        };
        let (resource, object) = target.split_once('/').unwrap_or((target, "0"));
        let object = object.parse()?;
        let action = match action {
            "put" => Action::Put { object, size: words.get(3).context("a size")?.parse()? },
            "get" => Action::Get { object },
            "delete" => Action::Delete { object },
            "list" => Action::List,
            _ => bail!("`{line}` is no call"),
        };
        calls.push(Call { time: Duration::from_millis(time.parse()?), resource, action });
    }
    Ok((watched, calls))
}

/// A resource of the API server: it has a connection of its own.
struct Resource {
    name: &'static str,
    kv: KvClient<Connection>,
    /// Revisions of the objects that exist.
    revisions: Mutex<HashMap<u32, i64>>,
}

impl Resource {
    fn prefix(&self) -> String {
        format!("key/registry/{}/", self.name)
    }

    fn key(&self, object: u32) -> Bytes {
        Bytes::from(format!("{}default/{object:032}", self.prefix()))
    }

    /// Carries out a call as an API server does: it changes an object only at the revision that it knows.
    async fn call(&self, action: Action) -> Result<()> {
        let mut kv = self.kv.clone();
        let (object, change) = match action {
            Action::List => {
                let range = RangeRequest {
                    limit: 500,
                    ..requests::range(self.prefix(), format!("key/registry/{}0", self.name))
                };
                kv.range(range).await?;
                return Ok(());
            }
            Action::Get { object } => {
                let key = self.key(object);
                kv.range(requests::get(key)).await?;
                return Ok(());
            }
            Action::Put { object, size } => (
                object,
                Op::RequestPut(PutRequest {
                    key: self.key(object),
                    value: Bytes::from(vec![b'v'; size]),
                    ..PutRequest::default()
                }),
            ),
            Action::Delete { object } => (
                object,
                Op::RequestDeleteRange(DeleteRangeRequest {
                    key: self.key(object),
                    ..DeleteRangeRequest::default()
                }),
            ),
        };
        let revision = self.revisions.lock().await.get(&object).copied();
        let request = replace(&self.key(object), revision.unwrap_or(0), change);
        let response = kv.txn(request).await?.into_inner();
        if response.succeeded {
            let revision = response.header.context("a header")?.revision;
            let mut revisions = self.revisions.lock().await;
            match action {
                Action::Delete { .. } => revisions.remove(&object),
                _ => revisions.insert(object, revision),
            };
        }
        Ok(())
    }
}

type Resources = BTreeMap<&'static str, Arc<Resource>>;

/// Measures the whole record.
pub async fn run(cluster: &Cluster) -> Result<Measured> {
    let (watched, calls) = record()?;
    let mut resources = Resources::new();
    for name in watched.iter().copied().chain(calls.iter().map(|call| call.resource)) {
        if !resources.contains_key(name) {
            let kv = KvClient::new(cluster.connect(resources.len()).await?);
            let revisions = Mutex::default();
            resources.insert(name, Arc::new(Resource { name, kv, revisions }));
        }
    }
    // Most objects are older than the record.
    for call in calls.iter().filter(|call| matches!(call.action, Action::Put { .. })) {
        resources[call.resource].call(call.action).await?;
    }
    let mut watchers = JoinSet::new();
    for (number, name) in watched.iter().enumerate() {
        let prefix = resources[name].prefix();
        watchers.spawn(kubernetes::watch(cluster, number, &prefix).await?);
    }
    let length = calls.last().context("the record is empty")?.time;
    let tally = Arc::new(Tally::default());
    let stop = Arc::new(AtomicBool::new(false));
    let player = tokio::spawn(play(resources, calls, Arc::clone(&tally), Arc::clone(&stop)));
    let usage = Usage::measure(cluster, &tally, length).await?;
    stop.store(true, Ordering::Relaxed);
    Ok(usage.by_operation(&player.await??))
}

/// Plays the calls, again and again until told to stop. Returns their latencies.
async fn play(
    resources: Resources,
    calls: Vec<Call>,
    tally: Arc<Tally>,
    stop: Arc<AtomicBool>,
) -> Result<Histogram<u64>> {
    let latencies = Arc::new(Mutex::new(Histogram::new(3)?));
    let mut running = JoinSet::new();
    while !stop.load(Ordering::Relaxed) {
        let start = tokio::time::Instant::now();
        for call in &calls {
            tokio::time::sleep_until(start + call.time).await;
            if stop.load(Ordering::Relaxed) {
                break;
            }
            while let Some(ended) = running.try_join_next() {
                ended??;
            }
            let resource = Arc::clone(&resources[call.resource]);
            let action = call.action;
            let tally = Arc::clone(&tally);
            let latencies = Arc::clone(&latencies);
            running.spawn(async move {
                let sent = Instant::now();
                resource.call(action).await?;
                let micros = u64::try_from(sent.elapsed().as_micros())?;
                tally.add(&mut *latencies.lock().await, micros)
            });
        }
    }
    while let Some(ended) = running.join_next().await {
        ended??;
    }
    let latencies = latencies.lock().await;
    Ok(latencies.clone())
}
