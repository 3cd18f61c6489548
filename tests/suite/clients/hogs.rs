//! Clients that hog memory on many connections cannot get a member killed.
//!
//! A container is killed when it passes its cap, and `--memory-limit` is 80 % of that by default. The tests
//! set that limit, and compare the peak of resident memory with the cap, which needs no control group. The
//! pages of files do not count, because the kernel takes them back before it kills.

use std::collections::HashSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::{join_all, try_join_all};
use kvd_api::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{WatchCreateRequest, WatchRequest};
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::requests::{self, put};
use kvd_tests::{http, wait};
use prost::Message;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::bounds::{client, fill, list, txn};

/// The cap of each member in the long test, in bytes.
const CAP: u64 = 384 << 20;
/// Number of connections of each hog, and of streams on each.
const CONNECTIONS: usize = 40;
const STREAMS: u32 = 250;
/// Number of connections of a hog that keeps little on each.
const MANY_CONNECTIONS: usize = 4_000;
const FORM: &str = "application/x-www-form-urlencoded";
/// A key whose value is just too short to need a share of the memory, and a key with a long value.
const SHORT: (&str, usize) = ("short", 60_000);
const LONG: (&str, usize) = ("long", 1_000_000);

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

#[derive(Clone, Copy, Debug)]
enum Hog {
    Puts,
    PartialPuts,
    UnreadGets,
    UnreadLists,
    UnreadSortedLists,
    UnreadTxnLists,
    UnreadWatches,
    UnreadJsonWatches,
    PartialV2Forms,
    UnreadV2Gets,
    Connections,
}

const HOGS: [Hog; 11] = [
    Hog::Puts,
    Hog::PartialPuts,
    Hog::UnreadGets,
    Hog::UnreadLists,
    Hog::UnreadSortedLists,
    Hog::UnreadTxnLists,
    Hog::UnreadWatches,
    Hog::UnreadJsonWatches,
    Hog::PartialV2Forms,
    Hog::UnreadV2Gets,
    Hog::Connections,
];

pub(super) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Returns all that a client sends for [`STREAMS`] calls, whose answers get a window of one byte. Each body
/// lacks the last `missing` bytes of `message`.
fn grpc_calls(rpc: &str, message: &impl Message, missing: usize) -> Vec<u8> {
    some_grpc_calls(STREAMS, rpc, message, missing)
}

pub(super) fn some_grpc_calls(
    streams: u32,
    rpc: &str,
    message: &impl Message,
    missing: usize,
) -> Vec<u8> {
    let path = format!("/etcdserverpb.{rpc}");
    let headers = [
        (":method", "POST"),
        (":scheme", "http"),
        (":path", &path),
        (":authority", "localhost"),
        ("content-type", "application/grpc"),
    ];
    let literals = headers.map(|(name, value)| {
        [&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat()
    });
    let length = (message.encoded_len() as u32).to_be_bytes();
    let mut body = [&[0], &length[..], &message.encode_to_vec()].concat();
    body.truncate(body.len() - missing);
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend(frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 1]));
    for stream in (0..streams).map(|number| 2 * number + 1) {
        bytes.extend(frame(HEADERS, END_HEADERS, stream, &literals.concat()));
        bytes.extend(frame(DATA, if missing == 0 { END_STREAM } else { 0 }, stream, &body));
    }
    bytes
}

/// Returns an HTTP/1 request whose body lacks `missing` bytes.
fn http_request(target: &str, kind: &str, body: &str, missing: usize) -> Vec<u8> {
    let length = body.len() + missing;
    let headers = format!("Host: localhost\r\nContent-Type: {kind}\r\nContent-Length: {length}");
    format!("{target} HTTP/1.1\r\n{headers}\r\n\r\n{body}").into()
}

/// Returns the request for a watch of [`LONG`].
fn json_watch() -> Vec<u8> {
    let create = r#"{"create_request": {"key": "bG9uZw==", "prev_kv": true}}"#;
    http_request("POST /v3/watch", "application/json", create, 0)
}

impl Hog {
    /// Returns the bytes that each connection sends before it falls silent. `None` for a hog that goes on.
    fn bytes(self) -> Option<Vec<u8>> {
        Some(match self {
            Hog::Puts => return None,
            Hog::PartialPuts => grpc_calls("KV/Put", &put("noisy", vec![7; 16_000]), 1),
            Hog::UnreadGets => grpc_calls("KV/Range", &requests::get(SHORT.0), 0),
            Hog::UnreadLists => grpc_calls("KV/Range", &list(), 0),
            Hog::UnreadSortedLists => {
                let mut sorted = list();
                sorted.set_sort_order(SortOrder::Descend);
                sorted.set_sort_target(SortTarget::Value);
                grpc_calls("KV/Range", &sorted, 0)
            }
            Hog::UnreadTxnLists => {
                let ops = [Op::RequestPut(put("noisy", "")), Op::RequestRange(list())];
                grpc_calls("KV/Txn", &txn(ops), 0)
            }
            Hog::UnreadWatches => {
                let create = WatchCreateRequest {
                    key: SHORT.0.into(),
                    start_revision: 1,
                    prev_kv: true,
                    ..WatchCreateRequest::default()
                };
                let request_union = Some(RequestUnion::CreateRequest(create));
                let mut bytes = grpc_calls("Watch/Watch", &WatchRequest { request_union }, 0);
                // Room for the response that confirms the watcher.
                bytes.extend(frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 100]));
                bytes
            }
            Hog::UnreadJsonWatches => json_watch(),
            Hog::PartialV2Forms => {
                let form = format!("value={}", "x".repeat(9_000_000));
                http_request("PUT /v2/keys/a", FORM, &form, 1)
            }
            Hog::UnreadV2Gets => http_request("GET /v2/keys/many", FORM, "", 0),
            Hog::Connections => some_grpc_calls(2, "KV/Range", &requests::get(SHORT.0), 0),
        })
    }

    /// Opens all connections, which stay until `tasks` is dropped. The member may refuse or end anything.
    async fn start(self, member: &Member, tasks: &mut JoinSet<()>) -> Result<()> {
        let bytes = self.bytes().map(bytes::Bytes::from);
        let flooding = put("noisy", vec![7; 100_000]);
        let connections = match self {
            Hog::Connections => MANY_CONNECTIONS,
            _ => CONNECTIONS,
        };
        for _ in 0..connections {
            if let Some(bytes) = bytes.clone() {
                let mut socket = TcpStream::connect(member.client_address()).await?;
                tasks.spawn(async move {
                    let _may_be_ended = socket.write_all(&bytes).await;
                    std::future::pending().await
                });
                continue;
            }
            let kv = client(member).await?;
            for _ in 0..100 {
                let mut kv = kv.clone();
                let flooding = flooding.clone();
                tasks.spawn(async move {
                    loop {
                        if kv.put(flooding.clone()).await.is_err() {
                            sleep(Duration::from_millis(100)).await;
                        }
                    }
                });
            }
        }
        Ok(())
    }
}

/// Returns the peak of a member's memory, less the pages of files.
fn private_peak(member: &Member) -> Result<u64> {
    let status = format!("/proc/{}/status", member.pid().context("the member runs")?);
    let status = std::fs::read_to_string(status)?;
    let files = status.split_whitespace().skip_while(|word| *word != "RssFile:").nth(1);
    let kibibytes: u64 = files.context("the member has exited")?.parse()?;
    Ok(member.peak_memory()? - kibibytes * 1024)
}

/// Runs `hogs` against one of three members, beside a client that writes what they watch. Returns the highest
/// peak of a member.
async fn peak_beside(hogs: &[Hog]) -> Result<u64> {
    let limit = format!("--memory-limit={}", CAP / 100 * 80);
    let flags = [&limit, "--enable-v2", "--quota-backend-bytes=8000000000"];
    let cluster = Cluster::start(3, &flags).await?;
    let member = &cluster.members[0];
    let mut tasks = JoinSet::new();
    let mut kv = client(member).await?;
    fill(&mut kv, 2_500, 8_000).await?;
    let form = format!("value={}", "x".repeat(LONG.1));
    for number in 0..12 {
        let path = format!("/v2/keys/many/{number}");
        ensure!(http::form(&member.client_address(), "PUT", &path, &form)?.status == 201);
    }
    let puts = [SHORT, LONG].map(|(key, size)| put(key, vec![7; size]));
    kv.put(puts[0].clone()).await?;
    for hog in hogs {
        hog.start(member, &mut tasks).await?;
    }
    let end = Instant::now() + Duration::from_secs(8);
    let mut failures = Vec::new();
    while Instant::now() < end {
        let answers = join_all(puts.clone().map(|put| {
            let mut kv = kv.clone();
            async move { kv.put(put).await }
        }));
        let errors = answers.await.into_iter().filter_map(Result::err);
        failures.extend(errors.map(|it| it.message().to_owned()));
        sleep(Duration::from_millis(200)).await;
    }
    let mut peak = 0;
    for member in &cluster.members {
        peak = private_peak(member)?.max(peak);
        member.check_longest_turn()?;
    }
    println!("{hogs:?}: {} MiB", peak >> 20);
    // A machine that cannot keep up with the flood has no turn in time for a long put either.
    let is_flooded = hogs.iter().any(|hog| matches!(hog, Hog::Puts));
    for failure in failures {
        println!("another client got: {failure}");
        ensure!(is_flooded && failure.starts_with("etcdserver: "));
    }
    Ok(peak)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes: make hogs"]
async fn no_hog_and_no_mix_of_them_passes_the_cap() -> Result<()> {
    // The usual soft limit is below the number of connections.
    let limit = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: limit.maximum, ..limit })?;
    let mut highest = peak_beside(&HOGS).await?;
    for hog in HOGS {
        highest = peak_beside(&[hog]).await?.max(highest);
    }
    ensure!(highest < CAP, "{} of {} MiB", highest >> 20, CAP >> 20);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn partial_v2_forms_take_little_more_than_their_size() -> Result<()> {
    const FORMS: usize = 10;
    let cluster = Cluster::start(1, &["--enable-v2"]).await?;
    let member = &cluster.members[0];
    let request = Hog::PartialV2Forms.bytes().context("this hog sends bytes")?;
    let peak_before = private_peak(member)?;
    let upload = async |_| {
        let mut socket = TcpStream::connect(member.client_address()).await?;
        socket.write_all(&request).await?;
        anyhow::Ok(socket)
    };
    let _sockets = try_join_all((0..FORMS).map(upload)).await?;
    let growth = private_peak(member)?.saturating_sub(peak_before);
    ensure!(growth < (2 * FORMS * request.len()) as u64, "{growth} bytes");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_announced_v2_form_takes_no_address_space() -> Result<()> {
    const FORMS: u64 = 300;
    const ANNOUNCED_BYTES: usize = 10_000_000;
    let cluster = Cluster::start(1, &["--enable-v2"]).await?;
    let member = &cluster.members[0];
    let status = format!("/proc/{}/status", member.pid().context("the member runs")?);
    let address_space = || {
        let status = std::fs::read_to_string(&status)?;
        let size = status.split_whitespace().skip_while(|word| *word != "VmSize:").nth(1);
        anyhow::Ok(size.context("the member has exited")?.parse::<u64>()? * 1024)
    };
    let bytes_before = address_space()?;
    let head = format!(
        "PUT /v2/keys/a HTTP/1.1\r\nHost: localhost\r\nContent-Type: {FORM}\r\n\
        Content-Length: {ANNOUNCED_BYTES}\r\nExpect: 100-continue\r\n\r\n"
    );
    let mut sockets = Vec::new();
    for _ in 0..FORMS {
        let mut socket = TcpStream::connect(member.client_address()).await?;
        socket.write_all(head.as_bytes()).await?;
        // The member answers with 100 Continue once it reads the body.
        socket.read_u8().await?;
        sockets.push(socket);
    }
    let growth = address_space()?.saturating_sub(bytes_before);
    ensure!(growth < FORMS * ANNOUNCED_BYTES as u64 / 2, "{growth} bytes");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unread_json_watch_gives_its_memory_back() -> Result<()> {
    let cluster = Cluster::start(1, &["--memory-limit=1000000"]).await?;
    let member = &cluster.members[0];
    let mut socket = TcpStream::connect(member.client_address()).await?;
    socket.write_all(&json_watch()).await?;
    // The first byte comes when the watcher exists.
    socket.read_u8().await?;
    let mut kv = client(member).await?;
    for _ in 0..20 {
        kv.put(put(LONG.0, vec![7; LONG.1])).await?;
    }
    wait::until("the memory", Duration::from_secs(60), || async {
        ensure!(member.log().contains("closed a slow client's stream"));
        ensure!(member.metric("kvd_client_memory_bytes")? == 0.0);
        Ok(())
    })
    .await?;
    let mut text = Vec::new();
    timeout(Duration::from_secs(30), socket.read_to_end(&mut text)).await??;
    ensure!(!text.ends_with(b"\r\n0\r\n\r\n"), "the aborted answer looks complete");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trickling_upload_gives_its_memory_back() -> Result<()> {
    let cluster = Cluster::start(1, &["--memory-limit=1000000"]).await?;
    let member = &cluster.members[0];
    let mut grpc = some_grpc_calls(1, "KV/Put", &put("a", vec![7; LONG.1]), LONG.1);
    grpc.extend(frame(DATA, 0, 1, &[7; 16_000]).repeat(2));
    let start = format!(r#"{{"value": "{}"#, "A".repeat(100_000));
    let json = http_request("POST /v3/kv/put", "application/json", &start, LONG.1);
    for (ended, start, drip) in [(1, grpc, frame(DATA, 0, 1, &[7])), (2, json, vec![b'A'])] {
        let mut socket = TcpStream::connect(member.client_address()).await?;
        socket.write_all(&start).await?;
        wait::closely_until("the memory", Duration::from_secs(60), || async {
            let _may_be_ended = socket.try_write(&drip);
            ensure!(member.log().matches("a slow client's stream").count() >= ended);
            ensure!(member.metric("kvd_client_memory_bytes")? == 0.0);
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Reads frames until the member has begun to answer so many streams, or has reset them.
async fn await_streams(socket: &mut TcpStream, count: u32) -> Result<()> {
    let mut streams = HashSet::from([0]);
    while streams.len() <= count as usize {
        let length = socket.read_u32().await? >> 8;
        let _flags = socket.read_u8().await?;
        streams.insert(socket.read_u32().await?);
        socket.read_exact(&mut vec![0; length as usize]).await?;
    }
    Ok(())
}

/// The answers have 600 MB, and none is long enough for a share of the memory.
#[tokio::test(flavor = "multi_thread")]
async fn short_unread_answers_on_many_connections_are_bounded() -> Result<()> {
    let cluster = Cluster::start(1, &["--memory-limit=100000000"]).await?;
    let member = &cluster.members[0];
    let mut kv = client(member).await?;
    kv.put(put(SHORT.0, vec![7; SHORT.1])).await?;
    let calls = grpc_calls("KV/Range", &requests::get(SHORT.0), 0);
    let hog = async |_| {
        let mut socket = TcpStream::connect(member.client_address()).await?;
        socket.write_all(&calls).await?;
        await_streams(&mut socket, STREAMS).await?;
        anyhow::Ok(socket)
    };
    let _sockets = try_join_all((0..CONNECTIONS).map(hog)).await?;
    kv.put(put(LONG.0, vec![7; LONG.1])).await?;
    let peak = private_peak(member)?;
    ensure!(peak < 350_000_000, "{peak} bytes");
    Ok(())
}

/// Opens 100 connections, and waits until the member has read the `calls` on each.
async fn crowd(member: &Member, calls: &[u8]) -> Result<Vec<TcpStream>> {
    let bytes = [calls, &frame(PING, 0, 0, b"all read")].concat();
    let mut sockets = Vec::new();
    for _ in 0..100 {
        let mut socket = TcpStream::connect(member.client_address()).await?;
        socket.write_all(&bytes).await?;
        let mut frames = Vec::new();
        while !frames.windows(8).any(|it| it == b"all read") {
            ensure!(socket.read_buf(&mut frames).await? > 0, "no answer to a ping");
        }
        sockets.push(socket);
    }
    Ok(sockets)
}

/// Unread answers fill the memory step by step, beside idle streams and partial messages.
#[tokio::test(flavor = "multi_thread")]
async fn idle_and_unread_streams_are_refused_only_above_the_limit() -> Result<()> {
    const LIMIT: u64 = 200_000_000;
    let cluster = Cluster::start(1, &[&format!("--memory-limit={LIMIT}")]).await?;
    let member = &cluster.members[0];
    let mut kv = client(member).await?;
    // Answers with a single pair would share the stored value, and take no memory.
    for key in ["halves/1", "halves/2"] {
        kv.put(put(key, vec![7; SHORT.1 / 2])).await?;
    }
    let _idle = crowd(member, &some_grpc_calls(20, "KV/Put", &put("a", ""), 1)).await?;
    let partial = some_grpc_calls(1, "KV/Put", &put("a", vec![7; 8_000]), 1);
    let mut sockets = crowd(member, &partial).await?;
    let calls = some_grpc_calls(50, "KV/Range", &requests::range("halves/", "halves0"), 0);
    while !member.log().contains("too many requests") {
        ensure!(sockets.len() < 400, "no stream was refused");
        let mut socket = TcpStream::connect(member.client_address()).await?;
        socket.write_all(&calls).await?;
        await_streams(&mut socket, 50).await?;
        sockets.push(socket);
    }
    // The kernel's peak is not exact.
    let peak = private_peak(member)?;
    ensure!(peak > LIMIT / 10 * 9, "refused at {peak} bytes");
    Ok(())
}

/// The member is above its limit, and idle streams have used up the overdraft for short calls.
#[tokio::test(flavor = "multi_thread")]
async fn long_calls_pass_beside_many_connections_and_a_refused_stream_gets_a_status() -> Result<()>
{
    let cluster = Cluster::start(1, &["--memory-limit=1000000"]).await?;
    let member = &cluster.members[0];
    let _sockets = crowd(member, &some_grpc_calls(17, "KV/Put", &put("a", ""), 1)).await?;
    let mut kv = client(member).await?;
    let puts = (0..4).map(async |_| kv.clone().put(put(LONG.0, vec![7; LONG.1])).await);
    try_join_all(puts).await?;
    kv.range(requests::get(LONG.0)).await?;
    let mut watches = WatchClient::new(member.channel().await?);
    let mut streams = Vec::new();
    let refusal = loop {
        match watches.watch(futures_util::stream::pending()).await {
            Ok(stream) => streams.push(stream),
            Err(refusal) => break refusal,
        }
        ensure!(streams.len() < 2_000, "no stream was refused");
    };
    // etcd's client gives its watchers up after most other codes.
    ensure!(refusal.code() == tonic::Code::Unavailable, "{refusal}");
    ensure!(refusal.message().contains("lacked memory"), "{refusal}");
    Ok(())
}
