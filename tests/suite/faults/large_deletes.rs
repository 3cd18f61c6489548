//! One request deletes every key of a store: within the member's memory, for its watchers, and across a kill.

use std::ops::Range;
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body_util::{BodyExt, Full};
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, WatchCreateRequest, WatchRequest,
};
use kvd_api::pb::mvccpb::Event;
use kvd_api::wire::WatchResponse;
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::member::{Member, copy_dir};
use kvd_tests::requests::{self, put};
use kvd_tests::shim;
use kvd_tests::wait::until;
use prost::Message;
use rustix::process::Signal;
use tonic::Streaming;
use tonic::body::Body;
use tower::ServiceExt;

const KEYS: usize = 200_000;
const FLAGS: [&str; 2] = ["--max-txn-ops=1000", "--memory-limit=200000000"];
const DEADLINE: Duration = Duration::from_secs(120);
/// Memory that a deletion may add: the buffers for records and events, which `--memory-limit` sizes. Keeping
/// all tombstones and events in memory takes twice as much.
const GROWTH_MAX: u64 = 80 << 20;
const LEASE: i64 = 7;

fn key(number: usize) -> String {
    format!("things/default/thing-{number:022}")
}

/// A request times out after 5 s plus two election timeouts. On a busy machine, a deletion needs more than
/// the default of 7 s.
async fn start_single_member() -> Result<Cluster> {
    Cluster::start(1, &[&FLAGS[..], &["--election-timeout=30000"]].concat()).await
}

async fn fill(member: &Member, keys: usize) -> Result<()> {
    let grant = LeaseGrantRequest { id: LEASE, ttl: 3600 };
    let mut leases = LeaseClient::new(member.channel().await?);
    leases.lease_grant(grant).await?;
    let mut kv = member.kv().await?;
    for first in (0..keys).step_by(1000) {
        let puts = (first..first + 1000).map(|number| RequestOp {
            request: Some(Op::RequestPut(PutRequest {
                lease: LEASE,
                ..put(&key(number), "value")
            })),
        });
        let txn = TxnRequest { success: puts.collect(), ..TxnRequest::default() };
        kv.txn(txn).await?;
    }
    Ok(())
}

fn delete_all() -> DeleteRangeRequest {
    DeleteRangeRequest { key: "things/".into(), range_end: "things0".into(), prev_kv: false }
}

async fn count(member: &Member) -> Result<usize> {
    let request = RangeRequest { count_only: true, ..requests::range("things/", "things0") };
    let response = member.kv().await?.range(request).await?;
    Ok(usize::try_from(response.into_inner().count)?)
}

async fn until_empty(member: &Member) -> Result<()> {
    until("the deletion", DEADLINE, || async {
        let count = count(member).await?;
        ensure!(count == 0, "{count} keys are left");
        Ok(())
    })
    .await
}

async fn watch(member: &Member, options: WatchCreateRequest) -> Result<Streaming<WatchResponse>> {
    let create = WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "things/".into(),
            range_end: "things0".into(),
            ..options
        })),
    };
    let requests = stream::iter([create]).chain(stream::pending());
    let mut client =
        WatchClient::new(member.channel().await?).max_decoding_message_size(usize::MAX);
    let mut responses = client.watch(requests).await?.into_inner();
    ensure!(responses.message().await?.context("a response")?.created);
    Ok(responses)
}

/// Checks that the next revision deletes all keys in order. Returns the number of its responses.
async fn expect_deletions(
    responses: &mut Streaming<WatchResponse>,
    previous_value: Option<&str>,
) -> Result<usize> {
    let mut events = 0;
    for count in 1.. {
        let response = tokio::time::timeout(DEADLINE, responses.message()).await??;
        let response = response.context("the stream has ended")?;
        for event in response.events {
            let event = Event::decode(event)?;
            ensure!(event.kv.context("a pair")?.key == key(events));
            let value = event.prev_kv.map(|pair| pair.value);
            ensure!(value.as_deref() == previous_value.map(str::as_bytes));
            events += 1;
        }
        if !response.fragment {
            ensure!(events == KEYS, "{events} events");
            return Ok(count);
        }
    }
    unreachable!("the range has no end")
}

fn check_growth(member: &Member, before: u64) -> Result<()> {
    let growth = member.peak_memory()?.saturating_sub(before);
    ensure!(growth < GROWTH_MAX, "the peak grew by {} MiB", growth >> 20);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_a_prefix_takes_little_memory_and_reaches_every_watcher() -> Result<()> {
    let cluster = start_single_member().await?;
    let member = &cluster.members[0];
    fill(member, KEYS).await?;
    let in_fragments = WatchCreateRequest { fragment: true, ..WatchCreateRequest::default() };
    let with_previous = WatchCreateRequest { prev_kv: true, ..WatchCreateRequest::default() };
    let mut fragmented = watch(member, in_fragments).await?;
    let mut whole = watch(member, with_previous).await?;
    let before = member.peak_memory()?;

    let deletion = member.kv().await?.delete_range(delete_all()).await?.into_inner();
    ensure!(deletion.deleted == KEYS as i64);
    let from_the_past = WatchCreateRequest {
        start_revision: deletion.header.context("a header")?.revision,
        ..WatchCreateRequest::default()
    };
    let mut late = watch(member, from_the_past).await?;
    let revision = member.put(&key(0), "again").await?;
    ensure!(expect_deletions(&mut whole, Some("value")).await? == 1);
    ensure!(expect_deletions(&mut fragmented, None).await? > 1);
    ensure!(expect_deletions(&mut late, None).await? == 1);
    for mut responses in [whole, fragmented, late] {
        let response = tokio::time::timeout(DEADLINE, responses.message()).await??;
        let event: Bytes = response.context("a response")?.events.remove(0);
        ensure!(Event::decode(event)?.kv.context("a pair")?.mod_revision == revision);
    }
    check_growth(member, before)
}

#[tokio::test(flavor = "multi_thread")]
async fn revoking_a_large_lease_takes_little_memory() -> Result<()> {
    let cluster = start_single_member().await?;
    let member = &cluster.members[0];
    fill(member, KEYS).await?;
    let mut responses = watch(member, WatchCreateRequest::default()).await?;
    let before = member.peak_memory()?;
    let mut leases = LeaseClient::new(member.channel().await?);
    leases.lease_revoke(LeaseRevokeRequest { id: LEASE }).await?;
    ensure!(count(member).await? == 0);
    ensure!(expect_deletions(&mut responses, None).await? == 1);
    check_growth(member, before)
}

/// Sends `request` to a KV `method`, and checks how much memory stays reserved while the response is unread.
async fn expect_reserved(
    member: &Member,
    method: &str,
    request: &impl Message,
    megabytes: Range<f64>,
) -> Result<()> {
    let mut message = vec![0];
    message.extend(u32::try_from(request.encoded_len())?.to_be_bytes());
    request.encode(&mut message)?;
    let request = http::Request::post(format!("/etcdserverpb.KV/{method}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers")
        .body(Body::new(Full::new(Bytes::from(message))))?;
    let channel = member.channel().await?;
    let response = channel.clone().oneshot(request).await?;
    until("the reservation", kvd_tests::wait::DEADLINE, || async {
        let reserved = member.metric("kvd_client_memory_bytes")? / 1e6;
        ensure!(megabytes.contains(&reserved), "{reserved} MB are reserved");
        Ok(())
    })
    .await?;
    ensure!(response.into_body().collect().await?.to_bytes().len() > 24_000_000);
    Ok(())
}

/// The response needs 13 MB, and the deletion 38 MB.
#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_with_prev_kv_reserves_memory_for_itself_and_its_response() -> Result<()> {
    let txn = |success: Vec<Op>| TxnRequest {
        success: success.into_iter().map(|op| RequestOp { request: Some(op) }).collect(),
        ..TxnRequest::default()
    };
    let cluster = start_single_member().await?;
    let member = &cluster.members[0];
    let mut kv = member.kv().await?;
    let mut put_long_keys = async || {
        for first in (0..2400).step_by(100) {
            let keys = (first..first + 100).map(|number| key(number) + &"k".repeat(10_000));
            kv.txn(txn(keys.map(|key| Op::RequestPut(put(&key, ""))).collect())).await?;
        }
        anyhow::Ok(())
    };
    let delete = DeleteRangeRequest { prev_kv: true, ..delete_all() };
    let nested = txn(vec![Op::RequestTxn(txn(vec![Op::RequestDeleteRange(delete.clone())]))]);
    let list = txn(vec![Op::RequestRange(requests::range("things/", "things0"))]);
    let untaken = TxnRequest { failure: nested.success.clone(), ..list };

    put_long_keys().await?;
    expect_reserved(member, "Txn", &untaken, 12.0..14.0).await?;
    expect_reserved(member, "DeleteRange", &delete, 45.0..55.0).await?;
    put_long_keys().await?;
    expect_reserved(member, "Txn", &nested, 45.0..55.0).await?;
    ensure!(count(member).await? == 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_killed_during_a_deletion_replays_all_of_it() -> Result<()> {
    let mut cluster = Cluster::start(3, &[&FLAGS[..], &[LONG_ELECTION_TIMEOUT]].concat()).await?;
    fill(&cluster.members[0], KEYS / 2).await?;
    let library = shim::compile(cluster.folder(), "kill", include_str!("kill_in_flush.c"))?;
    let follower = (cluster.leader().await? + 1) % 3;
    let member = &mut cluster.members[follower];
    ensure!(count(member).await? == KEYS / 2);
    // A clean stop flushes the puts, so the tombstones are all that the next process writes.
    ensure!(member.terminate(DEADLINE).await?.success());
    member.set_variable("LD_PRELOAD", library.display());
    cluster.restart(follower).await?;

    let mut kv = cluster.members[(follower + 1) % 3].kv().await?;
    ensure!(kv.delete_range(delete_all()).await?.into_inner().deleted == KEYS as i64 / 2);
    let status = cluster.members[follower].wait_exit(DEADLINE).await?;
    ensure!(status.signal() == Some(Signal::KILL.as_raw()), "{status}");
    // Opening a store discards its uncommitted tombstones, which is left to the member.
    let copy = cluster.folder().join("copy");
    copy_dir(&cluster.members[follower].data_dir().join("member/store"), &copy)?;
    let (store, _writer) = kvd_mvcc::open(&copy, kvd_mvcc::Options::default())?;
    let stored_keys = store.keys_count();
    store.close();
    ensure!(stored_keys == KEYS as u64 / 2, "the kill has left {stored_keys} keys");

    cluster.members[follower].set_variable("LD_PRELOAD", "");
    cluster.restart(follower).await?;
    until_empty(&cluster.members[follower]).await?;
    cluster.equal_hashes(DEADLINE).await?;
    Ok(())
}
