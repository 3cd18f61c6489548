//! After a successful defragmentation, compacted data is in no snapshot, whoever was reading it.

use anyhow::{Context, Result, ensure};
use futures_util::{TryStreamExt, stream};
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{PutRequest, SnapshotRequest, WatchCreateRequest, WatchRequest};
use kvd_api::wire::WatchResponse;
use kvd_tests::cluster::Cluster;
use kvd_tests::member::Member;
use kvd_tests::printed;
use kvd_tests::requests;
use tonic::{Code, Streaming};

/// Number of keys, with 1 MiB each. Together they exceed the buffers between the member and a client.
const KEYS: usize = 24;
const SECRET: &str = "open-sesame";

async fn fill(member: &Member) -> Result<()> {
    for number in 0..KEYS {
        let put = PutRequest {
            key: format!("k{number}").into(),
            value: vec![b'x'; 1 << 20].into(),
            ..PutRequest::default()
        };
        member.kv().await?.put(put).await?;
    }
    Ok(())
}

/// Opens a watch with `prev_kv`, and fills its buffers.
async fn paused_watch(member: &Member) -> Result<Streaming<WatchResponse>> {
    let create = WatchCreateRequest {
        key: "k".into(),
        range_end: "l".into(),
        prev_kv: true,
        ..WatchCreateRequest::default()
    };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut client = WatchClient::new(member.channel().await?);
    let mut watch = client.watch(stream::iter([request])).await?.into_inner();
    ensure!(watch.message().await?.context("a response")?.created);
    fill(member).await?;
    Ok(watch)
}

fn compact_a_secret(member: &Member) -> Result<()> {
    let script =
        format!("kvctl put secret {SECRET} && kvctl del --prefix '' && kvctl compaction now");
    printed::at(member, &script)?;
    Ok(())
}

async fn expect_clean_snapshot_after_defrag(member: &Member) -> Result<()> {
    printed::at(member, "kvctl defrag")?;
    let snapshot = member.maintenance().await?.snapshot(SnapshotRequest {}).await?;
    let bytes = snapshot.into_inner().map_ok(|it| it.blob.to_vec()).try_concat().await?;
    ensure!(bytes.len() < 1 << 20, "{} bytes", bytes.len());
    ensure!(!String::from_utf8_lossy(&bytes).contains(SECRET));
    Ok(())
}

fn expect_blocked_defrag(member: &Member, reader: &str) -> Result<()> {
    let output = member.kvctl(&["defrag"])?;
    let message = String::from_utf8(output.stderr)?;
    ensure!(!output.status.success() && message.contains(reader), "{message}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn defrag_ends_a_paused_watcher_with_an_error() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    fill(member).await?;
    let mut watch = paused_watch(member).await?;
    compact_a_secret(member)?;
    expect_clean_snapshot_after_defrag(member).await?;
    let status = loop {
        let events = match watch.message().await {
            Ok(response) => response.context("no error")?.decode_events()?,
            Err(status) => break status,
        };
        ensure!(!events.is_empty() && events.iter().all(|it| it.prev_kv.is_some()));
    };
    ensure!(
        status.code() == Code::Unavailable && status.message().contains("slow watcher"),
        "{status}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn defrag_fails_rather_than_end_a_snapshot() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    fill(member).await?;
    let snapshot = member.maintenance().await?.snapshot(SnapshotRequest {}).await?;
    compact_a_secret(member)?;
    expect_blocked_defrag(member, "a snapshot for 127.0.0.1:")?;
    let bytes = snapshot.into_inner().map_ok(|it| it.blob.to_vec()).try_concat().await?;
    ensure!(bytes.len() > KEYS << 20);
    expect_clean_snapshot_after_defrag(member).await
}

#[tokio::test(flavor = "multi_thread")]
async fn defrag_fails_rather_than_end_a_list_and_then_spares_watchers() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let _watch = paused_watch(member).await?;
    let range = requests::range("k", "l");
    let mut list = member.kv().await?.range_stream(range).await?.into_inner();
    compact_a_secret(member)?;
    expect_blocked_defrag(member, "a list for 127.0.0.1:")?;
    ensure!(!member.log().contains("slow watcher"));
    let mut keys = 0;
    while let Some(chunk) = list.message().await? {
        keys += chunk.range_response.context("a range")?.decode_kvs()?.len();
    }
    assert_eq!(keys, KEYS);
    expect_clean_snapshot_after_defrag(member).await
}
