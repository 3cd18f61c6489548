//! Behaviour that etcd's servers get from Go's libraries: compressed calls, websockets, clients
//! that close their half of the connection, deadlines that the server enforces.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::{SinkExt, StreamExt};
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::{
    LeaseGrantRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use kvd_api::pb::healthpb::health_client::HealthClient;
use kvd_api::pb::healthpb::{HealthCheckRequest, HealthListRequest};
use kvd_api::pb::otlppb::trace_service_server::{TraceService, TraceServiceServer};
use kvd_api::pb::otlppb::{ExportTraceServiceRequest, ExportTraceServiceResponse, Span};
use kvd_tests::cluster::Cluster;
use kvd_tests::http;
use kvd_tests::member::Member;
use kvd_tests::requests::{self, put};
use tokio_tungstenite::tungstenite::Message;
use tonic::codec::CompressionEncoding;
use tonic::{Code, Request, Response, Status};

const TEST_TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread")]
async fn grpc_is_answered_as_by_gos_server() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    answers_are_compressed_as_requests_are(member).await?;
    keys_come_with_their_lease(member).await?;
    deep_transactions_are_refused_in_a_sentence(member).await?;
    health_follows_the_protocol(member).await
}

async fn answers_are_compressed_as_requests_are(member: &Member) -> Result<()> {
    let gzip = CompressionEncoding::Gzip;
    let mut reading = member.kv().await?.accept_compressed(gzip);
    let mut both = reading.clone().send_compressed(gzip);
    both.put(put("zip", vec![b'z'; 100_000])).await?;
    for (client, encoding) in [(&mut reading, None), (&mut both, Some("gzip"))] {
        let answer = client.range(requests::get("zip")).await?;
        let header = answer.metadata().get("grpc-encoding");
        assert_eq!(header.map(|value| value.as_bytes()), encoding.map(str::as_bytes));
        let pairs = answer.into_inner().decode_kvs()?;
        assert_eq!(pairs[0].value, vec![b'z'; 100_000]);
    }
    // The request is small on the wire, but its content is larger than any request may be.
    let refused = both.put(put("bomb", vec![0; 40 << 20])).await.err().context("too large")?;
    assert_eq!(refused.code(), Code::ResourceExhausted, "{refused}");
    ensure!(refused.message().contains("larger than max"), "{refused}");
    Ok(())
}

async fn keys_come_with_their_lease(member: &Member) -> Result<()> {
    let mut kv = member.kv().await?;
    let mut leases = LeaseClient::new(member.channel().await?);
    leases.lease_grant(LeaseGrantRequest { ttl: 60, id: 5 }).await?;
    let leased = PutRequest { lease: 5, ..put("leased", "1") };
    let first = kv.put(leased).await?.into_inner();
    kv.put(put("leased", "2")).await?;
    let revision = first.header.context("a header")?.revision;
    for (revision, lease) in [(revision, 5), (0, 0)] {
        let request = RangeRequest { revision, keys_only: true, ..requests::get("leased") };
        let pairs = kv.range(request).await?.into_inner().decode_kvs()?;
        assert_eq!((pairs[0].lease, pairs[0].value.len()), (lease, 0));
    }
    Ok(())
}

async fn deep_transactions_are_refused_in_a_sentence(member: &Member) -> Result<()> {
    let nested = |levels: usize| {
        let mut txn = TxnRequest::default();
        for _ in 1..levels {
            let request = Some(Op::RequestTxn(std::mem::take(&mut txn)));
            txn.success = vec![RequestOp { request }];
        }
        txn
    };
    let mut kv = member.kv().await?;
    kv.txn(nested(32)).await?;
    for levels in [33, 34, 100, 500] {
        let refused = kv.txn(nested(levels)).await.err().context("too deep")?;
        let refusal = (refused.code(), refused.message());
        let text = "kvd: transactions may be nested up to 32 levels deep";
        assert_eq!(refusal, (Code::InvalidArgument, text), "{levels}");
    }
    Ok(())
}

async fn health_follows_the_protocol(member: &Member) -> Result<()> {
    let mut health = HealthClient::new(member.channel().await?);
    for (service, status) in [("", "SERVING"), ("no.such.Service", "SERVICE_UNKNOWN")] {
        let service = service.to_owned();
        let mut statuses = health.watch(HealthCheckRequest { service }).await?.into_inner();
        let first = statuses.message().await?.context("a status")?;
        assert_eq!(first.status().as_str_name(), status);
    }
    let listed = health.list(HealthListRequest {}).await?.into_inner();
    let whole = listed.statuses.get("").context("the server as a whole")?;
    assert_eq!(whole.status().as_str_name(), "SERVING");
    Ok(())
}

/// Sends a request, closes the sending half of the connection, and returns the answer.
fn ask_and_hang_up(address: &str, path: &str, body: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(TEST_TIMEOUT))?;
    let length = body.len();
    let request =
        format!("POST {path} HTTP/1.1\r\nHost: x\r\nContent-Length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
}

#[tokio::test(flavor = "multi_thread")]
async fn who_hangs_up_behind_the_request_is_answered() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let address = cluster.members[0].client_address();
    for round in 0..20 {
        let answer = ask_and_hang_up(&address, "/v3/kv/put", r#"{"key":"YQ==","value":"MQ=="}"#)?;
        ensure!(answer.starts_with("HTTP/1.1 200"), "{round}: {answer:?}");
    }
    // A watch would never end by itself, so the server ends it.
    let watch = r#"{"create_request":{"key":"YQ=="}}"#;
    ask_and_hang_up(&address, "/v3/watch", watch)?;
    let lease = http::post(&address, "/v3/lease/grant", r#"{"ID":"1","TTL":"60"}"#)?;
    assert_eq!(lease.status, 200, "{lease:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_gateway_speaks_websocket() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let address = cluster.members[0].client_address();
    let url = |path: &str| format!("ws://{address}{path}");
    let (mut watch, _) = tokio_tungstenite::connect_async(url("/v3/watch")).await?;
    let create = r#"{"create_request":{"key":"YQ==","watch_id":"7"}}"#;
    watch.send(Message::text(create)).await?;
    let created = next_line(&mut watch).await?;
    assert_eq!(created["result"]["created"], true, "{created}");

    // A unary call gets one answer, and then the connection ends.
    let (mut once, _) = tokio_tungstenite::connect_async(url("/v3/kv/put")).await?;
    let put = r#"{"key":"YQ==","value":"MQ=="}"#;
    once.send(Message::text(put)).await?;
    let answer = next_line(&mut once).await?;
    assert_eq!(answer["header"]["revision"], "2", "{answer}");
    let end = tokio::time::timeout(TEST_TIMEOUT, once.next()).await?;
    ensure!(matches!(end, None | Some(Ok(Message::Close(_)))), "{end:?}");

    let event = next_line(&mut watch).await?;
    assert_eq!(event["result"]["events"][0]["kv"]["value"], "MQ==", "{event}");
    watch.send(Message::text(r#"{"cancel_request":{"watch_id":"7"}}"#)).await?;
    let cancelled = next_line(&mut watch).await?;
    assert_eq!(cancelled["result"]["canceled"], true, "{cancelled}");
    watch.close(None).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_that_is_too_large_gets_the_same_answer_with_an_audit_log() -> Result<()> {
    for level in ["off", "metadata"] {
        let arguments = ["--max-request-bytes=1000", "--audit-log-level", level];
        let cluster = Cluster::start(1, &arguments).await?;
        let mut kv = cluster.members[0].kv().await?;
        for (bytes, code, text) in [
            (2_000, Code::InvalidArgument, "etcdserver: request is too large"),
            (
                600_000,
                Code::ResourceExhausted,
                "grpc: received message larger than max (600007 vs. 525288)",
            ),
        ] {
            let refused =
                kv.put(put("a", vec![0; bytes])).await.err().context("it was accepted")?;
            assert_eq!((refused.code(), refused.message()), (code, text), "{level}");
        }
    }
    Ok(())
}

/// A collector that keeps the spans that a member sends.
struct Collector(tokio::sync::mpsc::UnboundedSender<Span>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for one in request.into_inner().resource_spans {
            for span in one.scope_spans.into_iter().flat_map(|scope| scope.spans) {
                // An error means that the test is over.
                let _over = self.0.send(span);
            }
        }
        Ok(Response::new(ExportTraceServiceResponse {}))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_parts_of_a_call_are_told_to_a_collector() -> Result<()> {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let address = format!("--distributed-tracing-address={}", listener.local_addr()?);
    let (sender, mut spans) = tokio::sync::mpsc::unbounded_channel();
    let server = tonic::transport::Server::builder()
        .add_service(TraceServiceServer::new(Collector(sender)))
        .serve_with_incoming(tokio_stream::wrappers::TcpListenerStream::new(listener));
    let collector = tokio::spawn(server);
    let cluster = Cluster::start(1, &["--enable-distributed-tracing", &address]).await?;
    let mut kv = cluster.members[0].kv().await?;
    kv.put(put("a", "untold")).await?;
    let trace = "0af7651916cd43dd8448eb211c80319c";
    let parent = "b7ad6b7169203331";
    let mut request = Request::new(requests::get("a"));
    let context = format!("00-{trace}-{parent}-01").parse()?;
    request.metadata_mut().insert("traceparent", context);
    kv.range(request).await?;
    let mut names = std::collections::BTreeSet::new();
    while names.len() < 3 {
        let span = tokio::time::timeout(TEST_TIMEOUT, spans.recv())
            .await?
            .context("the collector has ended")?;
        assert_eq!(hex::encode(&span.trace_id), trace, "{span:?}");
        names.insert(span.name);
    }
    let expected = ["etcdserverpb.KV/Range", "raft.read_index", "storage.range"];
    assert!(names.iter().eq(expected), "{names:?}");
    collector.abort();
    Ok(())
}

type Socket =
    tokio_tungstenite::WebSocketStream<tokio_tungstenite::MaybeTlsStream<tokio::net::TcpStream>>;

async fn next_line(socket: &mut Socket) -> Result<serde_json::Value> {
    let message = tokio::time::timeout(TEST_TIMEOUT, socket.next())
        .await?
        .context("the socket is closed")??;
    Ok(serde_json::from_str(message.to_text()?)?)
}
