//! Long lists, and clients that send thousands of requests at once.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine;
use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use http_body_util::{BodyExt, Full};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::range_request::SortOrder;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::response_op::Response as Answer;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
    WatchCreateRequest, WatchRequest,
};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_tests::cluster::Cluster;
use kvd_tests::http::request_within;
use kvd_tests::member::Member;
use kvd_tests::requests;
use prost::Message;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::{Service, ServiceExt};

/// Together, these values are larger than a range that a member keeps in memory.
const VALUES: usize = 24;
const VALUE_BYTES: usize = 1 << 20;
/// Number of small pairs after them.
const SMALL: usize = 5_000;

/// Puts long values and then small ones. The order of the keys is not that of the revisions.
async fn fill(member: &Member) -> Result<()> {
    let mut kv = member.kv().await?;
    for number in 0..VALUES {
        let put = PutRequest {
            key: format!("long/{:02}", number * 7 % VALUES).into(),
            value: vec![u8::try_from(number)?; VALUE_BYTES].into(),
            ..PutRequest::default()
        };
        kv.put(put).await?;
    }
    for first in (0..SMALL).step_by(100) {
        let puts = (first..first + 100).map(|number| {
            let put = PutRequest {
                key: format!("small/{:05}", number * 7 % SMALL).into(),
                value: format!("{number}").into(),
                ..PutRequest::default()
            };
            RequestOp { request: Some(Op::RequestPut(put)) }
        });
        let txn = TxnRequest { success: puts.collect(), ..TxnRequest::default() };
        kv.txn(txn).await?;
    }
    Ok(())
}

/// Reads all pairs in short pages.
async fn in_pages(member: &Member) -> Result<Vec<Bytes>> {
    let mut kv = member.kv().await?.max_decoding_message_size(usize::MAX);
    let mut pairs: Vec<Bytes> = Vec::new();
    loop {
        let mut request = requests::all_keys();
        request.limit = if pairs.len() < VALUES { 4 } else { 1_000 };
        if let Some(last) = pairs.last() {
            let last = KeyValue::decode(last.clone())?;
            request.key = [&last.key[..], b"\0"].concat().into();
        }
        let page = kv.range(request).await?.into_inner();
        pairs.extend(page.kvs);
        if !page.more {
            return Ok(pairs);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_lists_come_whole() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    fill(member).await?;
    let pairs = in_pages(member).await?;
    ensure!(pairs.len() == VALUES + SMALL, "{} pairs", pairs.len());
    let mut kv = member.kv().await?.max_decoding_message_size(usize::MAX);

    let all = kv.range(requests::all_keys()).await?.into_inner();
    ensure!(all.kvs == pairs, "the pages hold other pairs");
    ensure!(all.count == pairs.len() as i64 && !all.more);
    ensure!(all.header.context("a header")?.member_id != 0);

    let mut most = requests::all_keys();
    most.limit = pairs.len() as i64 - 1;
    let most = kv.range(most).await?.into_inner();
    ensure!(most.kvs == pairs[..pairs.len() - 1], "not the first pairs");
    ensure!(most.count == pairs.len() as i64 && most.more);

    // The server sorts these in memory.
    let mut backwards = requests::all_keys();
    backwards.sort_order = SortOrder::Descend.into();
    let mut backwards = kv.range(backwards).await?.into_inner().kvs;
    backwards.reverse();
    ensure!(backwards == pairs, "the same backwards");

    let range = Some(Op::RequestRange(requests::all_keys()));
    let txn = TxnRequest { success: vec![RequestOp { request: range }], ..TxnRequest::default() };
    let answer = kv.txn(txn).await?.into_inner().responses.pop();
    let Some(Answer::ResponseRange(range)) = answer.and_then(|answer| answer.response) else {
        anyhow::bail!("a transaction answers with its range");
    };
    ensure!(range.kvs == pairs, "the same in a transaction");

    let address = member.client_address();
    let json = tokio::task::spawn_blocking(move || {
        let all = "{\"key\": \"AA==\", \"range_end\": \"AA==\"}";
        let patience = Duration::from_secs(60);
        request_within(patience, &address, "POST", "/v3/kv/range", "", all)?.json()
    })
    .await??;
    let json_pairs = json["kvs"].as_array().context("pairs")?;
    ensure!(json_pairs.len() == pairs.len(), "{} pairs", json_pairs.len());
    for (json_pair, pair) in json_pairs.iter().zip(&pairs) {
        let pair = KeyValue::decode(pair.clone())?;
        let value = base64::engine::general_purpose::STANDARD.encode(&pair.value);
        ensure!(json_pair["value"] == value, "{:?} in JSON", pair.key);
    }
    Ok(())
}

/// Sends each item in its own frame, as Go's client does.
fn one_by_one<T: Send + 'static>(
    items: impl Iterator<Item = T> + Send + 'static,
) -> impl Stream<Item = T> + Send + 'static {
    stream::iter(items).then(|item| async {
        tokio::task::yield_now().await;
        item
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn one_client_keeps_thousands_of_leases_alive() -> Result<()> {
    const LEASES: i64 = 5_000;
    // On a busy machine, this load must cause no election and no timeout.
    let cluster = Cluster::start(3, &["--election-timeout=10000"]).await?;
    let member = &cluster.members[0];
    let leases = LeaseClient::new(member.channel().await?);
    let grants = stream::iter(1..=LEASES).map(|id| {
        let mut leases = leases.clone();
        async move { leases.lease_grant(LeaseGrantRequest { ttl: 600, id }).await }
    });
    let granted: Vec<_> = grants.buffer_unordered(256).collect().await;
    granted.into_iter().collect::<Result<Vec<_>, _>>()?;
    for member in &cluster.members {
        let requests = one_by_one((1..=LEASES).map(|id| LeaseKeepAliveRequest { id }));
        let mut leases = LeaseClient::new(member.channel().await?);
        let mut replies = leases.lease_keep_alive(requests).await?.into_inner();
        let mut renewed = BTreeSet::new();
        for _ in 1..=LEASES {
            let reply = replies.message().await?.context("a reply for each")?;
            ensure!(reply.ttl == 600 && renewed.insert(reply.id), "{reply:?}");
        }
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_client_asks_for_thousands_of_watchers_at_once() -> Result<()> {
    const WATCHERS: usize = 10_000;
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let creates = (0..WATCHERS).map(|number| {
        let create = WatchCreateRequest {
            key: format!("key/{number}").into(),
            ..WatchCreateRequest::default()
        };
        WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
    });
    let requests = one_by_one(creates).chain(stream::pending());
    let mut watches = WatchClient::new(member.channel().await?);
    let mut responses = watches.watch(requests).await?.into_inner();
    let creating = async {
        for _ in 0..WATCHERS {
            let response = responses.message().await?.context("a response for each")?;
            ensure!(response.created && !response.canceled, "{response:?}");
        }
        Ok(())
    };
    tokio::time::timeout(Duration::from_secs(60), creating).await?
}

/// Asks for a list and returns the answer as soon as it begins.
async fn unread(member: &Member, list: &RangeRequest, agent: &str) -> Result<http::Response<Body>> {
    let endpoint = tonic::transport::Endpoint::from_shared(member.client_url())?;
    let mut channel = endpoint.user_agent(agent)?.connect().await?;
    let mut message = vec![0];
    message.extend(u32::try_from(list.encoded_len())?.to_be_bytes());
    list.encode(&mut message)?;
    let request = http::Request::post("/etcdserverpb.KV/Range")
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(Full::new(Bytes::from(message))))?;
    Ok(channel.ready().await?.call(request).await?)
}

/// The member takes more than its limit already, so it sends one list at a time.
#[tokio::test(flavor = "multi_thread")]
async fn an_unread_list_gives_way_to_the_next_and_everything_else_goes_on() -> Result<()> {
    let cluster = Cluster::start(1, &["--memory-limit=10000000"]).await?;
    let member = &cluster.members[0];
    fill(member).await?;
    let list_in_go = unread(member, &requests::all_keys(), "grpc-go/1.82.1").await?;
    let unread_list = unread(member, &requests::all_keys(), "other").await?;
    let mut kv = member.kv().await?.max_decoding_message_size(usize::MAX);
    let mut other = member.kv().await?;
    let mut puts = 0;
    let all = tokio::select! {
        all = kv.range(requests::all_keys()) => all?.into_inner(),
        failure = put_and_get(&mut other, &mut puts) => return failure,
    };
    ensure!(all.kvs.len() == VALUES + SMALL && puts > 0);
    let body = unread_list.into_body().collect().await?;
    let status = body.trailers().and_then(tonic::Status::from_header_map);
    ensure!(status.is_some_and(|it| it.message().contains("lacked memory")));
    // Go ignores a status inside a message.
    let reset = list_in_go.into_body().collect().await.err();
    ensure!(reset.is_some_and(|it| it.code() == tonic::Code::ResourceExhausted));
    Ok(())
}

/// Makes short requests until one fails, and counts the puts.
async fn put_and_get(kv: &mut KvClient<Channel>, puts: &mut usize) -> Result<()> {
    loop {
        kv.put(PutRequest { key: "small/00000".into(), ..PutRequest::default() }).await?;
        // A long value alone would take a share of the memory.
        let mut short = requests::all_keys();
        short.key = "small/".into();
        short.limit = 1;
        kv.range(short).await?;
        *puts += 1;
    }
}
