//! Watchers and leases: the time of events to many watchers, the renewal of leases, and the memory
//! of each watcher and lease.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use bytes::{BufMut, Bytes, BytesMut};
use hdrhistogram::Histogram;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, WatchCreateRequest, WatchRequest,
};
use kvd_api::wire::WatchResponse;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt;
use tonic::Streaming;

use crate::secure::Connection;
use crate::servers::Cluster;
use crate::usage::{Measured, Tally, Usage};

/// Connections of the watchers; their streams share them.
const CONNECTIONS: usize = 8;
/// Clients that put as fast as they can.
const PUTTERS: usize = 16;
/// Bytes of a value. The first eight hold the time of the put.
const VALUE: usize = 256;
/// Time before the measurement. Events in it are not counted.
const WARM_UP: Duration = Duration::from_secs(1);
/// Longest time that the last events may take to arrive.
const LINGER: Duration = Duration::from_secs(10);

/// Watchers and their streams.
#[derive(Clone, Copy, Debug)]
pub struct Audience {
    /// Streams.
    pub streams: usize,
    /// Watchers of each stream.
    pub watchers: usize,
    /// Gives every watcher a key of its own; otherwise all watch the same key.
    pub distinct: bool,
}

impl Audience {
    /// 1,000 clients that watch one key.
    pub const ONE_KEY: Audience = Audience { streams: 1_000, watchers: 1, distinct: false };
    /// One client that watches one key.
    pub const ONE_CLIENT: Audience = Audience { streams: 1, watchers: 1, distinct: false };
    /// 10,000 watchers on 100 clients, each with its own key.
    pub const OWN_KEYS: Audience = Audience { streams: 100, watchers: 100, distinct: true };

    fn keys(self) -> usize {
        if self.distinct { self.streams * self.watchers } else { 1 }
    }
}

/// The clock and the events of a measurement. All its tasks share it.
struct Course {
    start: Instant,
    tally: Tally,
}

impl Course {
    fn new() -> Arc<Course> {
        Arc::new(Course { start: Instant::now(), tally: Tally::default() })
    }

    fn now(&self) -> u64 {
        u64::try_from(self.start.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }
}

fn key(number: usize) -> Bytes {
    Bytes::from(format!("watched/{number:08}"))
}

async fn channels(cluster: &Cluster) -> Result<Vec<Connection>> {
    let mut channels = Vec::new();
    for number in 0..CONNECTIONS {
        channels.push(cluster.connect(number).await?);
    }
    Ok(channels)
}

/// Opens one stream and waits until all of its watchers are made.
async fn open(
    channel: Connection,
    audience: Audience,
    stream: usize,
) -> Result<Streaming<WatchResponse>> {
    let create = move |watcher| {
        let number = stream * audience.watchers + watcher;
        WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: key(if audience.distinct { number } else { 0 }),
                ..WatchCreateRequest::default()
            })),
        }
    };
    let creates = tokio_stream::iter((0..audience.watchers).map(create));
    let requests = creates.chain(tokio_stream::pending());
    let client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut responses = { client }.watch(requests).await?.into_inner();
    for _ in 0..audience.watchers {
        let made = responses.message().await?.context("the stream ended")?;
        if !made.created || made.canceled {
            bail!("a watcher was not made: {made:?}");
        }
    }
    Ok(responses)
}

async fn open_all(
    channels: &[Connection],
    audience: Audience,
) -> Result<Vec<Streaming<WatchResponse>>> {
    let mut streams = Vec::with_capacity(audience.streams);
    for stream in 0..audience.streams {
        let channel = channels[stream % CONNECTIONS].clone();
        streams.push(open(channel, audience, stream).await?);
    }
    Ok(streams)
}

/// Receives events until told to stop. Returns the latencies of the events that counted.
async fn listen(
    mut responses: Streaming<WatchResponse>,
    course: Arc<Course>,
    mut stop: watch::Receiver<bool>,
) -> Result<Histogram<u64>> {
    let mut latencies = Histogram::new(3)?;
    loop {
        let response = tokio::select! {
            response = responses.message() => response?.context("the stream ended")?,
            _ = stop.wait_for(|stop| *stop) => return Ok(latencies),
        };
        let now = course.now();
        for event in response.decode_events()? {
            let value = event.kv.context("a pair")?.value;
            let sent = value.first_chunk().context("a value")?;
            let took = now.saturating_sub(u64::from_be_bytes(*sent));
            course.tally.add(&mut latencies, took / 1_000)?;
        }
    }
}

/// Puts watched keys until told to stop: `rate` a second, or one after the other without a pause.
async fn put(
    channel: Connection,
    keys: usize,
    interval: Option<Duration>,
    seed: u64,
    course: Arc<Course>,
    stop: watch::Receiver<bool>,
) -> Result<()> {
    let mut kv = KvClient::new(channel);
    let mut random = SmallRng::seed_from_u64(seed);
    let mut ticks = interval.map(tokio::time::interval);
    while !*stop.borrow() {
        if let Some(ticks) = &mut ticks {
            ticks.tick().await;
        }
        let mut value = BytesMut::with_capacity(VALUE);
        value.put_u64(course.now());
        value.resize(VALUE, b'v');
        let request = PutRequest {
            key: key(random.random_range(0..keys)),
            value: value.freeze(),
            ..PutRequest::default()
        };
        kv.put(request).await?;
    }
    Ok(())
}

/// Measures events to `audience` while clients put keys, `rate` a second or as fast as possible. An
/// operation is an event that arrived. Its latency is the time from before the put until the
/// watcher has the event.
pub async fn fan_out(
    cluster: &Cluster,
    audience: Audience,
    rate: Option<u32>,
    length: Duration,
) -> Result<Measured> {
    let watching = channels(cluster).await?;
    let streams = open_all(&watching, audience).await?;
    let course = Course::new();
    let (stop_puts, puts_stopped) = watch::channel(false);
    let (stop, stopped) = watch::channel(false);
    let listen = |responses| listen(responses, Arc::clone(&course), stopped.clone());
    let listeners: Vec<JoinHandle<_>> =
        streams.into_iter().map(|responses| tokio::spawn(listen(responses))).collect();
    let putting = channels(cluster).await?;
    let interval = rate.map(|rate| Duration::from_secs(1) / rate);
    let count = if rate.is_some() { 1 } else { PUTTERS };
    let putters: Vec<JoinHandle<_>> = (0..count)
        .map(|seed| {
            let channel = putting[seed % CONNECTIONS].clone();
            let course = Arc::clone(&course);
            let stop = puts_stopped.clone();
            let keys = audience.keys();
            tokio::spawn(put(channel, keys, interval, seed as u64, course, stop))
        })
        .collect();
    tokio::time::sleep(WARM_UP).await;
    let usage = Usage::measure(cluster, &course.tally, length).await?;
    stop_puts.send_replace(true);
    for putter in putters {
        tokio::time::timeout(LINGER, putter).await???;
    }
    stop.send_replace(true);
    let mut latencies = Histogram::<u64>::new(3)?;
    for listener in listeners {
        latencies.add(tokio::time::timeout(LINGER, listener).await???)?;
    }
    Ok(usage.by_operation(&latencies))
}

/// Measures `clients` streams that each keep a lease alive, one renewal after the other.
pub async fn keep_alive(cluster: &Cluster, clients: usize, length: Duration) -> Result<Measured> {
    let channels = channels(cluster).await?;
    let course = Course::new();
    let (stop, stopped) = watch::channel(false);
    let mut keepers = Vec::with_capacity(clients);
    for client in 0..clients {
        let mut leases = LeaseClient::new(channels[client % CONNECTIONS].clone());
        let grant = LeaseGrantRequest { ttl: 600, id: 0 };
        let id = leases.lease_grant(grant).await?.into_inner().id;
        let course = Arc::clone(&course);
        let stopped = stopped.clone();
        keepers.push(tokio::spawn(keep(leases, id, course, stopped)));
    }
    tokio::time::sleep(WARM_UP).await;
    let usage = Usage::measure(cluster, &course.tally, length).await?;
    stop.send_replace(true);
    let mut latencies = Histogram::<u64>::new(3)?;
    for keeper in keepers {
        latencies.add(tokio::time::timeout(LINGER, keeper).await???)?;
    }
    Ok(usage.by_operation(&latencies))
}

async fn keep(
    mut leases: LeaseClient<Connection>,
    id: i64,
    course: Arc<Course>,
    stop: watch::Receiver<bool>,
) -> Result<Histogram<u64>> {
    let mut latencies = Histogram::new(3)?;
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let requests = tokio_stream::wrappers::ReceiverStream::new(receiver);
    sender.send(LeaseKeepAliveRequest { id }).await?;
    let mut replies = leases.lease_keep_alive(requests).await?.into_inner();
    replies.message().await?.context("the stream ended")?;
    while !*stop.borrow() {
        let start = Instant::now();
        sender.send(LeaseKeepAliveRequest { id }).await?;
        let reply = replies.message().await?.context("the stream ended")?;
        if reply.ttl == 0 {
            bail!("lease {id} is gone");
        }
        let micros = u64::try_from(start.elapsed().as_micros())?;
        course.tally.add(&mut latencies, micros)?;
    }
    Ok(latencies)
}

/// Returns the resident bytes that each of `count` watchers adds. Each has its own key; they share
/// 100 streams.
pub async fn watcher_bytes(cluster: &Cluster, count: usize) -> Result<u64> {
    let audience = Audience { streams: 100, watchers: count / 100, distinct: true };
    let before = cluster.memory()?;
    let channels = channels(cluster).await?;
    let streams = open_all(&channels, audience).await?;
    let after = cluster.memory()?;
    drop(streams);
    Ok(after.saturating_sub(before) / count as u64)
}

/// Returns the resident bytes that each of `count` leases adds.
pub async fn lease_bytes(cluster: &Cluster, count: usize) -> Result<u64> {
    let before = cluster.memory()?;
    let channels = channels(cluster).await?;
    let mut tasks = Vec::new();
    for client in 0..PUTTERS {
        let mut leases = LeaseClient::new(channels[client % CONNECTIONS].clone());
        tasks.push(tokio::spawn(async move {
            for _ in 0..count / PUTTERS {
                let grant = LeaseGrantRequest { ttl: 3_600, id: 0 };
                leases.lease_grant(grant).await?;
            }
            anyhow::Ok(())
        }));
    }
    for task in tasks {
        task.await??;
    }
    Ok(cluster.memory()?.saturating_sub(before) / count as u64)
}
