//! Watchers that stop reading, during a [large deletion](super::large_deletes) or while they catch up, cost
//! little memory and block no other watcher.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::try_join_all;
use futures_util::{StreamExt, stream};
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    DeleteRangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchRequest,
};
use kvd_api::pb::mvccpb::Event;
use kvd_api::wire::WatchResponse;
use kvd_tests::cluster::Cluster;
use kvd_tests::json_stream::{JsonStream, Protocol};
use kvd_tests::member::Member;
use kvd_tests::requests::put;
use kvd_tests::wait::{DEADLINE, until};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::Streaming;
use tonic::transport::Endpoint;

const KEYS: usize = 1500;
/// Number of stalled watchers of each kind.
const STALLED: usize = 6;
/// The HTTP/2 window of a gRPC watcher, in bytes.
const WINDOW: u32 = 65_535;
/// Memory that all watchers of a test may add. It does not allow 4 MiB for each of them.
const GROWTH_MAX: u64 = 100 << 20;
/// The `--memory-limit` of a member with many paused JSON clients.
const MEMORY_LIMIT: u64 = 192 << 20;
const LEADER_VALUE_BYTES: usize = 1_400_000;

fn key(number: usize) -> String {
    format!("big/{number:08000}")
}

/// A few values are larger than a piece of a response.
fn value(number: usize) -> String {
    "v".repeat(if number % 200 == 7 { 300_000 } else { 10 })
}

struct Watcher {
    responses: Streaming<WatchResponse>,
    fragment: bool,
    prev_kv: bool,
}

impl Watcher {
    async fn open(member: &Member, options: WatchCreateRequest) -> Result<Watcher> {
        let WatchCreateRequest { fragment, prev_kv, .. } = options;
        let create = WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
                key: "big/".into(),
                range_end: "big0".into(),
                ..options
            })),
        };
        let endpoint = Endpoint::from_shared(member.client_url())?;
        let channel = endpoint.initial_stream_window_size(WINDOW).connect().await?;
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let requests = stream::iter([create]).chain(stream::pending());
        let mut responses = client.watch(requests).await?.into_inner();
        ensure!(responses.message().await?.context("a response")?.created);
        Ok(Watcher { responses, fragment, prev_kv })
    }

    async fn next(&mut self) -> Result<WatchResponse> {
        timeout(DEADLINE, self.responses.message()).await??.context("the stream has ended")
    }

    async fn expect_deletions(&mut self) -> Result<()> {
        let mut count = 0;
        while count < KEYS {
            let response = self.next().await?;
            for event in response.events {
                let event = Event::decode(event)?;
                ensure!(event.kv.context("a pair")?.key == key(count));
                let previous = event.prev_kv.map(|pair| pair.value);
                ensure!(previous == self.prev_kv.then(|| value(count).into()));
                count += 1;
            }
            ensure!(response.fragment == (count < KEYS), "after {count} events");
            ensure!(self.fragment || !response.fragment);
        }
        Ok(())
    }
}

/// Opens a watch through a gateway, and reads until `created` appears.
async fn watch_over_http(
    member: &Member,
    target: &str,
    body: &str,
    created: &str,
) -> Result<TcpStream> {
    let address = member.client_address();
    let mut connection = TcpStream::connect(&address).await?;
    let length = body.len();
    let request =
        format!("{target} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {length}\r\n\r\n{body}");
    connection.write_all(request.as_bytes()).await?;
    let mut reply = Vec::new();
    while !String::from_utf8_lossy(&reply).contains(created) {
        let bytes = timeout(DEADLINE, connection.read_buf(&mut reply)).await??;
        ensure!(bytes > 0, "{}", String::from_utf8_lossy(&reply));
    }
    Ok(connection)
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_that_do_not_read_a_large_deletion_take_little_memory() -> Result<()> {
    let cluster = Cluster::start(1, &["--memory-limit=256000000"]).await?;
    let member = &cluster.members[0];
    let mut kv = member.kv().await?;
    for first in (0..KEYS).step_by(100) {
        let puts = (first..first + 100).map(|number| RequestOp {
            request: Some(Op::RequestPut(put(&key(number), value(number)))),
        });
        kv.txn(TxnRequest { success: puts.collect(), ..TxnRequest::default() }).await?;
    }
    // The keys are `big/` and `big0` in Base64.
    let create = r#"{"create_request":{"key":"YmlnLw==","range_end":"YmlnMA==","prev_kv":true}}"#;
    let mut watchers = Vec::new();
    let mut connections = Vec::new();
    for _ in 0..STALLED {
        for (fragment, prev_kv) in [(false, false), (false, true), (true, false), (true, true)] {
            let options = WatchCreateRequest { fragment, prev_kv, ..WatchCreateRequest::default() };
            watchers.push(Watcher::open(member, options).await?);
        }
        connections.push(watch_over_http(member, "POST /v3/watch", create, "created").await?);
        let events = watch_over_http(member, "GET /v1/kv/big/?prefix&watch", "", "progress");
        connections.push(events.await?);
    }
    let before = member.peak_memory()?;

    let delete =
        DeleteRangeRequest { key: "big/".into(), range_end: "big0".into(), prev_kv: false };
    kv.delete_range(delete).await?;
    until("a reserved piece for each watcher", DEADLINE, || async {
        let reserved = member.metric("kvd_client_memory_bytes")?;
        ensure!(reserved >= watchers.len() as f64 * f64::from(WINDOW), "{reserved} bytes");
        Ok(())
    })
    .await?;
    for watcher in &mut watchers[..4] {
        watcher.expect_deletions().await?;
    }
    let growth = member.peak_memory()?.saturating_sub(before);
    ensure!(growth < GROWTH_MAX, "the peak grew by {} MiB", growth >> 20);
    drop(connections);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_that_stop_reading_while_they_catch_up_take_little_memory() -> Result<()> {
    const PUTS: usize = 400;
    let cluster = Cluster::start(1, &["--memory-limit=256000000"]).await?;
    let member = &cluster.members[0];
    let mut kv = member.kv().await?;
    for number in 0..PUTS {
        kv.put(put(&format!("big/{number}"), vec![b'v'; 40_000])).await?;
    }
    let before = member.peak_memory()?;
    let from_start = WatchCreateRequest { start_revision: 1, ..WatchCreateRequest::default() };
    let mut stalled = Vec::new();
    for _ in 0..40 {
        // Each watcher is served before the next one exists, so that they share no events.
        let mut watcher = Watcher::open(member, from_start.clone()).await?;
        let count = watcher.next().await?.events.len();
        stalled.push((watcher, count));
    }
    let reader = Watcher::open(member, from_start).await?;
    for (mut watcher, mut count) in [(reader, 0), stalled.remove(0)] {
        while count < PUTS {
            for event in watcher.next().await?.events {
                ensure!(Event::decode(event)?.kv.context("a pair")?.key == format!("big/{count}"));
                count += 1;
            }
        }
    }
    let growth = member.peak_memory()?.saturating_sub(before);
    ensure!(growth < GROWTH_MAX, "the peak grew by {} MiB", growth >> 20);
    Ok(())
}

/// Returns the bytes that wait in the member's socket for `connection`.
fn queued_bytes(connection: &TcpStream) -> Result<u64> {
    let local = format!(":{:04X}", connection.peer_addr()?.port());
    let remote = format!(":{:04X}", connection.local_addr()?.port());
    for line in std::fs::read_to_string("/proc/net/tcp")?.lines() {
        let fields = Vec::from_iter(line.split_whitespace());
        if fields[1].ends_with(&local) && fields[2].ends_with(&remote) {
            let (queued, _) = fields[4].split_once(':').context("two queues")?;
            return Ok(u64::from_str_radix(queued, 16)?);
        }
    }
    anyhow::bail!("the member has closed the connection")
}

#[tokio::test]
async fn a_watcher_that_stops_reading_leaves_little_in_its_socket() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    // The key is `k` in Base64.
    let create = r#"{"create_request":{"key":"aw=="}}"#;
    let stalled = watch_over_http(member, "POST /v3/watch", create, "created").await?;
    let mut reader = watch_over_http(member, "POST /v3/watch", create, "created").await?;
    let mut value = [0; 40_000];
    for _ in 0..80 {
        member.put("k", value).await?;
        timeout(DEADLINE, reader.read_exact(&mut value)).await??;
    }
    let bytes = until("a full receive window", DEADLINE, || async {
        Some(queued_bytes(&stalled)?).filter(|bytes| *bytes > 0).context("nothing waits")
    })
    .await?;
    ensure!(bytes < 512 << 10, "{bytes} bytes wait in the socket");
    Ok(())
}

/// Opens a JSON watch on the key `k`.
async fn watch_json(member: &Member, protocol: Protocol) -> Result<JsonStream> {
    let create = r#"{"create_request":{"key":"aw=="}}"#;
    let mut watcher = JsonStream::open(member, protocol, "/v3/watch", create).await?;
    ensure!(watcher.message().await?["result"]["created"] == true);
    Ok(watcher)
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_json_watchers_are_disconnected_so_that_a_reader_gets_its_events() -> Result<()> {
    try_join_all([Protocol::Http, Protocol::WebSocket].map(read_beside_paused_watchers)).await?;
    Ok(())
}

async fn read_beside_paused_watchers(protocol: Protocol) -> Result<()> {
    let cluster = Cluster::start(1, &[&format!("--memory-limit={MEMORY_LIMIT}")]).await?;
    let member = &cluster.members[0];
    let mut watchers = Vec::new();
    for _ in 0..100 {
        watchers.push(watch_json(member, protocol).await?);
    }
    let mut reader = watchers.pop().context("a watcher")?;
    member.put("k", vec![0; 1_400_000]).await?;
    reader.expect_events(1).await?;
    member.wait_log("closed a slow client's stream", DEADLINE).await?;
    member.put("k", vec![1; 1_400_000]).await?;
    reader.expect_events(1).await?;
    let peak = member.peak_memory()?;
    ensure!(peak < MEMORY_LIMIT + MEMORY_LIMIT / 10, "{protocol:?} took {} MiB", peak >> 20);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_json_watcher_keeps_its_connection_while_memory_is_short() -> Result<()> {
    // The member is always above this limit.
    let cluster = Cluster::start(1, &["--memory-limit=1000000"]).await?;
    let member = &cluster.members[0];
    let mut watchers =
        [watch_json(member, Protocol::Http).await?, watch_json(member, Protocol::WebSocket).await?];
    member.put("k", vec![0; 300_000]).await?;
    // At this rate, the member's socket accepts nothing for about 5 seconds.
    let messages = try_join_all(watchers.iter_mut().map(|it| it.next_slowly(40_000))).await?;
    ensure!(messages.iter().all(|message| message.len() > 400_000));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_json_client_does_not_delay_grpc_watchers() -> Result<()> {
    // The key is `e/1` and the election's name is `e`, in Base64.
    let watch = r#"{"create_request":{"key":"ZS8x"}}"#;
    tokio::try_join!(
        watch_beside_slow_client(Protocol::Http, "/v3/watch", watch),
        watch_beside_slow_client(Protocol::WebSocket, "/v3/watch", watch),
        watch_beside_slow_client(Protocol::Http, "/v3/election/observe", r#"{"name":"ZQ=="}"#),
    )?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_reader_of_a_split_response_stays_connected_and_delays_no_grpc_watcher() -> Result<()>
{
    // The keys are `e/` and `e0` in Base64.
    let create = r#"{"create_request":{"key":"ZS8=","range_end":"ZTA=","prev_kv":true}}"#;
    // The member is always above this limit.
    let arguments = ["--memory-limit=1000000", "--max-request-bytes=4000000"];
    let cluster = Cluster::start(1, &arguments).await?;
    let member = &cluster.members[0];
    let value = "v".repeat(3_900_000);
    for key in ["e/1", "e/2", "e/3"] {
        member.put(key, value.clone()).await?;
    }
    let mut slow = watch_over_http(member, "POST /v3/watch", create, "created").await?;
    let mut watcher = Watcher::open(member, WatchCreateRequest::default()).await?;
    let delete = DeleteRangeRequest { key: "e/".into(), range_end: "e0".into(), prev_kv: false };
    member.kv().await?.delete_range(delete).await?;
    read_slowly(&mut slow, 1).await?;
    member.put("big/1", vec![0; 1_000_000]).await?;
    tokio::select! {
        result = read_slowly(&mut slow, 100) => bail!("the slow client finished first: {result:?}"),
        response = watcher.next() => ensure!(response?.events.len() == 1),
    }
    read_slowly(&mut slow, 6).await?;
    ensure!(!member.log().contains("closed a slow client's stream"));
    Ok(())
}

/// Reads 40 kB per second for so many `seconds`.
async fn read_slowly(connection: &mut TcpStream, seconds: usize) -> Result<()> {
    for _ in 0..seconds * 10 {
        timeout(DEADLINE, connection.read_exact(&mut [0; 4000])).await??;
        sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

async fn watch_beside_slow_client(protocol: Protocol, path: &str, request: &str) -> Result<()> {
    // The member is always above this limit.
    let arguments = ["--memory-limit=1000000", "--max-request-bytes=8000000"];
    let cluster = Cluster::start(1, &arguments).await?;
    let member = &cluster.members[0];
    member.put("e/1", "small").await?;
    let mut slow = JsonStream::open(member, protocol, path, request).await?;
    slow.message().await?;
    let mut watcher = Watcher::open(member, WatchCreateRequest::default()).await?;
    // The line is larger than the socket's buffers, and takes minutes to read.
    member.put("e/1", vec![0; 6_000_000]).await?;
    slow.wait_for_data().await?;
    let receive = async {
        member.put("big/1", vec![0; 1_000_000]).await?;
        watcher.next().await
    };
    tokio::select! {
        line = slow.next_slowly(40_000) => bail!("the line came first: {:?}", line.map(|it| it.len())),
        response = receive => ensure!(response?.events.len() == 1),
    }
    ensure!(!member.log().contains("closed a slow client's stream"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn paused_observers_stay_within_the_memory_limit() -> Result<()> {
    // The large value reaches the observers as their first response, or as a later one.
    try_join_all([LEADER_VALUE_BYTES, 1].map(observe_beside_paused_observers)).await?;
    Ok(())
}

async fn observe_beside_paused_observers(first_value_bytes: usize) -> Result<()> {
    let cluster = Cluster::start(1, &[&format!("--memory-limit={MEMORY_LIMIT}")]).await?;
    let member = &cluster.members[0];
    member.put("e/1", vec![0; first_value_bytes]).await?;
    // The name is `e` in Base64.
    let request = r#"{"name":"ZQ=="}"#;
    let mut observers = Vec::new();
    for _ in 0..100 {
        let path = "/v3/election/observe";
        observers.push(JsonStream::open(member, Protocol::WebSocket, path, request).await?);
    }
    if first_value_bytes < LEADER_VALUE_BYTES {
        for observer in &mut observers {
            observer.message().await?;
        }
        member.put("e/1", vec![0; LEADER_VALUE_BYTES]).await?;
    }
    let mut reader = observers.pop().context("an observer")?;
    let (message, log) = tokio::join!(reader.next(), async move {
        let log = member.wait_log("closed a slow client's stream", DEADLINE).await;
        drop(observers);
        log
    });
    log?;
    ensure!(message?.len() > LEADER_VALUE_BYTES);
    let peak = member.peak_memory()?;
    ensure!(peak < MEMORY_LIMIT + MEMORY_LIMIT / 10, "the observers took {} MiB", peak >> 20);
    Ok(())
}
