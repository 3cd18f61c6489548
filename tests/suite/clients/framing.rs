//! Chunks, frames, header names and trailers are as etcd writes them. Other forms would be legal, but clients
//! with hand-written parsers depend on these.

use std::convert::Infallible;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use kvd_api::call::{GRPC_PREFIX_BYTES, grpc_prefix};
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    DeleteRangeRequest, LeaseKeepAliveRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use kvd_api::pb::v3electionpb::LeaderRequest;
use kvd_api::wire::WatchResponse;
use kvd_tests::cluster::Cluster;
use kvd_tests::http::post;
use kvd_tests::json_stream::{JsonStream, Protocol};
use kvd_tests::member::Member;
use kvd_tests::requests::{all_keys, get, put};
use kvd_tests::wait::DEADLINE;
use prost::Message;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::body::Body;
use tower::ServiceExt;

/// The largest DATA frame that the test's client accepts.
const FRAME_BYTES_MAX: usize = 16 << 10;

/// Puts `count` keys under `k/` with values of `bytes`, and deletes them in one revision.
async fn put_and_delete(member: &Member, count: usize, bytes: usize) -> Result<()> {
    let mut kv = member.kv().await?;
    let puts = Vec::from_iter((0..count).map(|number| RequestOp {
        request: Some(Op::RequestPut(put(&format!("k/{number}"), vec![b'v'; bytes]))),
    }));
    for batch in puts.chunks((1_000_000 / bytes).clamp(1, 128)) {
        kv.txn(TxnRequest { success: batch.to_vec(), ..TxnRequest::default() }).await?;
    }
    kv.delete_range(DeleteRangeRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        prev_kv: false,
    })
    .await?;
    Ok(())
}

/// Watches `k/` from the first revision, with previous values.
async fn watch_json(member: &Member, protocol: Protocol, fragment: bool) -> Result<JsonStream> {
    let create = json!({"create_request": {
        "key": "ay8=", "range_end": "azA=", "prev_kv": true, "start_revision": 1, "fragment": fragment,
    }});
    let mut watch = JsonStream::open(member, protocol, "/v3/watch", &create.to_string()).await?;
    ensure!(watch.message().await?["result"]["created"] == true);
    Ok(watch)
}

#[tokio::test(flavor = "multi_thread")]
async fn each_watch_response_is_one_chunk_or_websocket_frame() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let kinds = [(Protocol::Http, false), (Protocol::Http, true), (Protocol::WebSocket, false)];
    let mut watches = Vec::new();
    for (protocol, fragment) in kinds {
        watches.push(watch_json(member, protocol, fragment).await?);
    }
    let mut total = 0;
    // These cross the limits of inline lookups, of short responses, of a piece, and of a catch-up's slice.
    for (count, bytes) in [
        (16, 5),
        (17, 5),
        (1, 45_000),
        (1, 50_000),
        (1, 70_000),
        (3, 100_000),
        (2, 1_500_000),
        (3_000, 5),
    ] {
        put_and_delete(member, count, bytes).await?;
        total += 2 * count;
        for watch in &mut watches {
            watch
                .expect_events(2 * count)
                .await
                .with_context(|| format!("{count} × {bytes} bytes"))?;
        }
    }
    for (protocol, fragment) in kinds {
        watch_json(member, protocol, fragment)
            .await?
            .expect_events(total)
            .await
            .context("a catch-up")?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_larger_revision_is_split_over_chunks_but_not_over_websocket_frames() -> Result<()> {
    let cluster = Cluster::start(1, &["--max-request-bytes=600000"]).await?;
    let member = &cluster.members[0];
    put_and_delete(member, 5, 550_000).await?;
    watch_json(member, Protocol::WebSocket, false).await?.expect_events(10).await?;
    let mut watch = watch_json(member, Protocol::Http, false).await?;
    watch.expect_events(5).await?;
    let mut line = watch.next().await?;
    ensure!(!line.ends_with(b"\n"), "the revision was held in memory as a whole");
    while !line.ends_with(b"\n") {
        line.extend(watch.next().await?);
    }
    let message: serde_json::Value = serde_json::from_slice(&line)?;
    assert_eq!(message["result"]["events"].as_array().map(Vec::len), Some(5));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_message_of_the_other_routes_is_one_chunk_or_websocket_frame() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    ensure!(
        post(&member.client_address(), "/v3/lease/grant", r#"{"ID":7,"TTL":600}"#)?.status == 200
    );
    member.put("e/7", vec![b'v'; 300_000]).await?;
    for protocol in [Protocol::Http, Protocol::WebSocket] {
        for (path, request, count, field) in [
            ("/v3/lease/keepalive", r#"{"ID":7}{"ID":7}{"ID":7}"#, 3, "TTL"),
            ("/v3/election/observe", r#"{"name":"ZQ=="}"#, 1, "kv"),
            ("/v3/maintenance/snapshot", "{}", 8, "blob"),
        ] {
            let mut stream = JsonStream::open(member, protocol, path, request).await?;
            for _ in 0..count {
                ensure!(
                    !stream.message().await.context(path)?["result"][field].is_null(),
                    "{path}"
                );
            }
        }
    }
    let mut range =
        JsonStream::open(member, Protocol::WebSocket, "/v3/kv/range", r#"{"key":"ZS83"}"#).await?;
    assert_eq!(range.message().await?["kvs"][0]["value"].as_str().map(str::len), Some(400_000));
    Ok(())
}

/// Sends `count` copies of `request` in one frame. The response's body yields each DATA frame separately.
async fn call(
    member: &Member,
    rpc: &str,
    request: impl Message,
    count: usize,
) -> Result<http::Response<Body>> {
    let mut message = grpc_prefix(request.encoded_len() as u64).context("too long")?.to_vec();
    request.encode(&mut message)?;
    let frames = stream::iter([Bytes::from(message.repeat(count))]).map(Frame::data);
    let request = http::Request::post(format!("/{rpc}"))
        .header("content-type", "application/grpc")
        .body(Body::new(StreamBody::new(frames.map(Ok::<_, Infallible>))))?;
    Ok(member.channel().await?.oneshot(request).await?)
}

async fn next_frame(body: &mut Body) -> Result<Frame<Bytes>> {
    Ok(timeout(DEADLINE, body.frame()).await?.context("the stream has ended")??)
}

/// Returns the next message. Fails if it shares a frame, or is split although it fits into one.
async fn next_message(body: &mut Body) -> Result<Bytes> {
    let mut bytes = next_frame(body).await?.data_ref().context("trailers")?.to_vec();
    let [_, length @ ..] = *bytes.first_chunk::<GRPC_PREFIX_BYTES>().context("a prefix")?;
    let length = GRPC_PREFIX_BYTES + u32::from_be_bytes(length) as usize;
    while length > FRAME_BYTES_MAX && bytes.len() < length {
        bytes.extend(next_frame(body).await?.data_ref().context("trailers")?);
    }
    ensure!(bytes.len() == length, "frames of {} bytes for a message of {length}", bytes.len());
    Ok(Bytes::from(bytes).slice(GRPC_PREFIX_BYTES..))
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_messages_share_no_frame_and_small_ones_are_not_split() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let create = WatchCreateRequest {
        key: "k/".into(),
        range_end: "k0".into(),
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    // With two watchers, two responses are always ready together.
    let mut watch = call(member, "etcdserverpb.Watch/Watch", create, 2).await?.into_body();
    for _ in 0..2 {
        ensure!(WatchResponse::decode(next_message(&mut watch).await?)?.created);
    }
    for (count, bytes) in [(16, 5), (17, 5), (17, 900), (17, 1_000), (1, 70_000)] {
        put_and_delete(member, count, bytes).await?;
        let mut events = 0;
        while events < 4 * count {
            events += WatchResponse::decode(next_message(&mut watch).await?)?.events.len();
        }
    }
    member.put("e/1", "first").await?;
    let renewal = LeaseKeepAliveRequest { id: 7 };
    let election = LeaderRequest { name: "e".into() };
    for (mut response, count) in [
        (call(member, "etcdserverpb.Lease/LeaseKeepAlive", renewal, 20).await?, 20),
        (call(member, "etcdserverpb.KV/RangeStream", all_keys(), 1).await?, 1),
        (call(member, "etcdserverpb.Maintenance/Snapshot", (), 1).await?, 4),
        (call(member, "v3electionpb.Election/Observe", election, 1).await?, 1),
        (call(member, "grpc.health.v1.Health/Watch", (), 1).await?, 1),
    ] {
        for _ in 0..count {
            next_message(response.body_mut()).await?;
        }
    }
    Ok(())
}

fn fields(headers: &http::HeaderMap) -> Vec<String> {
    headers.iter().map(|(name, value)| format!("{name}: {value:?}")).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn trailers_are_written_as_by_grpc_go() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    member.put("large", vec![0; 300_000]).await?;
    for rpc in ["etcdserverpb.KV/Range", "etcdserverpb.KV/RangeStream"] {
        for key in ["absent", "large"] {
            let body = call(member, rpc, get(key), 1).await?.into_body().collect().await?;
            assert_eq!(
                fields(body.trailers().context("trailers")?),
                [r#"grpc-status: "0""#, r#"grpc-message: """#]
            );
        }
        assert_eq!(
            fields(call(member, rpc, get(""), 1).await?.headers()),
            [
                r#"content-type: "application/grpc""#,
                r#"grpc-status: "3""#,
                r#"grpc-message: "etcdserver: key is not provided""#
            ]
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn header_names_are_capitalised_except_on_v1() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    member.put("a", "1").await?;
    for (target, name) in [
        ("POST /v3/maintenance/status", "Content-Length"),
        ("GET /v2/keys/", "X-Etcd-Index"),
        ("GET /version?/v1/", "Content-Type"),
        ("GET /v1/kv/a", "etag"),
        ("GET http://localhost/v1/kv/a", "etag"),
    ] {
        let mut socket = TcpStream::connect(member.client_address()).await?;
        socket.set_nodelay(true)?;
        // The spelling must not depend on how much of the request is in the first packet.
        for byte in
            format!("{target} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").bytes()
        {
            socket.write_u8(byte).await?;
        }
        let mut response = String::new();
        timeout(DEADLINE, socket.read_to_string(&mut response)).await??;
        ensure!(response.contains(&format!("\r\n{name}: ")), "{target}: {response}");
    }
    Ok(())
}
