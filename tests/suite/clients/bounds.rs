//! One client cannot take a member's thread, memory or log from the others.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{SinkExt, StreamExt, stream};
use kvd_api::error::{ANSWER_EXCEEDS_MEMORY_MESSAGE, WireError};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::range_request::{SortOrder, SortTarget};
use kvd_api::pb::etcdserverpb::request_op::Request as Op;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp,
    TxnRequest, WatchCreateRequest, WatchRequest, compare,
};
use kvd_api::wire::WatchResponse;
use kvd_tests::cluster::Cluster;
use kvd_tests::http::request_within;
use kvd_tests::member::Member;
use kvd_tests::requests::{self, put};
use kvd_tests::wait::{self, DEADLINE};
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use tonic::Streaming;
use tonic::codec::CompressionEncoding::Gzip;
use tonic::transport::Channel;

const MANY_OPS: &str = "--max-txn-ops=5000";

/// Lists the keys that begin with `many/`.
pub(super) fn list() -> RangeRequest {
    requests::range("many/", "many0")
}

pub(super) fn delete(
    RangeRequest { key, range_end, .. }: RangeRequest,
    prev_kv: bool,
) -> DeleteRangeRequest {
    DeleteRangeRequest { key, range_end, prev_kv }
}

pub(super) fn txn(ops: impl IntoIterator<Item = Op>) -> TxnRequest {
    let ops = ops.into_iter().map(|op| RequestOp { request: Some(op) });
    TxnRequest { success: ops.collect(), ..TxnRequest::default() }
}

pub(super) async fn client(member: &Member) -> Result<KvClient<Channel>> {
    Ok(member.kv().await?.max_decoding_message_size(usize::MAX))
}

/// Puts `count` keys below `many/`, with values that do not compress.
pub(super) async fn fill(kv: &mut KvClient<Channel>, count: usize, size: usize) -> Result<()> {
    let mut random = StdRng::seed_from_u64(1);
    let puts = (0..count).map(|number| {
        let mut value = vec![0; size];
        random.fill_bytes(&mut value);
        Op::RequestPut(put(&format!("many/{number:06}"), value))
    });
    for puts in puts.collect::<Vec<_>>().chunks((500_000 / size).min(2_500)) {
        kv.txn(txn(puts.to_vec())).await?;
    }
    Ok(())
}

/// Makes an operation on a few keys. The store is at `revision`.
pub(super) fn random_op(random: &mut StdRng, revision: i64, may_nest: bool) -> Op {
    let key = Bytes::from(vec![random.random_range(b'a'..b'h')]);
    let end = Bytes::from(vec![random.random_range(b'a'..b'j')]);
    let range = RangeRequest {
        key: key.clone(),
        range_end: if random.random_bool(0.8) { end } else { Bytes::new() },
        limit: random.random_range(0..3),
        revision: if random.random_bool(0.2) { random.random_range(1..=revision) } else { 0 },
        sort_order: if random.random_bool(0.3) { random.random_range(0..3) } else { 0 },
        sort_target: if random.random_bool(0.3) { random.random_range(0..5) } else { 0 },
        keys_only: random.random_bool(0.2),
        count_only: random.random_bool(0.1),
        ..RangeRequest::default()
    };
    match random.random_range(0..8) {
        0..3 => Op::RequestPut(PutRequest {
            prev_kv: random.random(),
            key,
            value: random.next_u32().to_string().into(),
            ..PutRequest::default()
        }),
        3 => Op::RequestDeleteRange(delete(range, random.random())),
        4 if may_nest => Op::RequestTxn(txn((0..2).map(|_| random_op(random, revision, false)))),
        _ => Op::RequestRange(range),
    }
}

/// A long list in the branch that is not taken makes one of two members read after it has applied.
#[tokio::test(flavor = "multi_thread")]
async fn deferred_reads_return_what_immediate_ones_do() -> Result<()> {
    const SEED: u64 = 43;
    let clusters = try_join_all([0, 1].map(|_| Cluster::start(1, &[MANY_OPS]))).await?;
    let mut now = client(&clusters[0].members[0]).await?;
    let mut later = client(&clusters[1].members[0]).await?;
    fill(&mut now, 2_500, 1).await?;
    fill(&mut later, 2_500, 1).await?;
    let mut random = StdRng::seed_from_u64(SEED);
    let mut revision = 2;
    for _ in 0..150 {
        let count = random.random_range(1..6);
        let short = txn((0..count).map(|_| random_op(&mut random, revision, true)));
        let long = TxnRequest { failure: txn([Op::RequestRange(list())]).success, ..short.clone() };
        let (wanted, deferred) = tokio::join!(now.txn(short.clone()), later.txn(long));
        let [wanted, deferred] = [wanted, deferred].map(|answer| {
            let answer = answer.map_err(|status| status.message().to_owned())?.into_inner();
            Ok::<_, String>((answer.header.map_or(0, |it| it.revision), answer.responses))
        });
        assert_eq!(deferred, wanted, "seed {SEED}: {short:?}");
        revision = wanted.map_or(revision, |(revision, _)| revision);
    }
    ensure!(revision > 40, "only {revision} revisions");
    Ok(())
}

async fn watch_previous(member: &Member, fragment: bool) -> Result<Streaming<WatchResponse>> {
    let create = WatchCreateRequest {
        key: list().key,
        range_end: list().range_end,
        prev_kv: true,
        fragment,
        ..WatchCreateRequest::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let requests = stream::iter([WatchRequest { request_union }]).chain(stream::pending());
    let watches = WatchClient::new(member.channel().await?).max_decoding_message_size(usize::MAX);
    let mut watches = watches.send_compressed(Gzip).accept_compressed(Gzip);
    let mut responses = watches.watch(requests).await?.into_inner();
    ensure!(responses.message().await?.context("an answer")?.created);
    Ok(responses)
}

#[tokio::test(flavor = "multi_thread")]
async fn large_requests_leave_the_thread_of_consensus() -> Result<()> {
    const KEYS: usize = 50_000;
    let cluster = Cluster::start(1, &[MANY_OPS]).await?;
    let member = &cluster.members[0];
    let mut kv = client(member).await?;
    fill(&mut kv, KEYS, 200).await?;
    let stored = kv.range(list()).await?.into_inner().decode_kvs()?;

    // A comparison reads all its pages: only the last key has another version.
    kv.put(put("many/z", "")).await?;
    for succeeds in [true, false] {
        let compare = vec![Compare {
            key: list().key,
            range_end: list().range_end,
            target_union: Some(compare::TargetUnion::Version(1)),
            ..Compare::default()
        }];
        let again = txn([Op::RequestPut(put("many/z", ""))]);
        let answer = kv.txn(TxnRequest { compare, ..again }).await?;
        assert_eq!(answer.get_ref().succeeded, succeeds);
    }
    let last = RangeRequest { key: "many/z".into(), ..list() };
    kv.delete_range(delete(last, false)).await?;

    let watchers = try_join_all([false, true].map(|cut| watch_previous(member, cut))).await?;
    let deleted = kv.delete_range(delete(list(), true)).await?.into_inner();
    ensure!(deleted.prev_kvs == stored, "other pairs were deleted");
    for mut responses in watchers {
        let mut previous = Vec::new();
        let mut is_whole = false;
        while !is_whole {
            let response = responses.message().await?.context("events")?;
            previous.extend(response.decode_events()?.into_iter().filter_map(|it| it.prev_kv));
            is_whole = !response.fragment;
        }
        ensure!(previous == stored, "the watcher got other pairs");
    }

    let first = Op::RequestRange(RangeRequest { limit: 1, ..list() });
    kv.txn(txn(vec![first; 300])).await?;
    let address = member.client_address();
    let empty_ops = format!("{{\"success\": [{}{{}}]}}", "{},".repeat(200_000));
    let post = move || request_within(DEADLINE, &address, "POST", "/v3/kv/txn", "", &empty_ops);
    let refusal = tokio::task::spawn_blocking(post).await??.body;
    ensure!(refusal.contains(WireError::TooManyOps.message()), "{refusal}");
    member.check_longest_turn()
}

/// The transaction is refused before it is proposed.
#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_lists_do_not_fit_has_no_effect() -> Result<()> {
    let cluster = Cluster::start(1, &[MANY_OPS]).await?;
    let mut kv = client(&cluster.members[0]).await?;
    fill(&mut kv, 20, 500_000).await?;
    let mut ops = vec![Op::RequestRange(list()); 500];
    ops.push(Op::RequestPut(put("many/new", "")));
    let refusal = kv.txn(txn(ops)).await.err().context("there is no room")?;
    assert_eq!(WireError::of(&refusal), Some(WireError::AnswerTooLong));
    let count = RangeRequest { count_only: true, ..list() };
    assert_eq!(kv.range(count).await?.get_ref().count, 20);
    Ok(())
}

/// The member has no memory for the whole list.
#[tokio::test(flavor = "multi_thread")]
async fn untaken_branches_and_filtered_pairs_need_no_memory() -> Result<()> {
    let cluster = Cluster::start(1, &["--memory-limit=10000000"]).await?;
    let member = &cluster.members[0];
    let mut kv = client(member).await?;
    fill(&mut kv, 20, 500_000).await?;
    // Together they are longer than a message can be.
    let lists = txn(vec![Op::RequestRange(list()); 32]);
    let nested = txn(vec![Op::RequestTxn(lists.clone()); 32]);
    let new = Op::RequestPut(put("many/new", ""));
    for (taken, untaken) in [(txn([new]), nested), (txn([]), lists)] {
        let failure = untaken.success;
        ensure!(kv.txn(TxnRequest { failure, ..taken }).await?.get_ref().succeeded);
    }
    let newest = RangeRequest { min_create_revision: 22, ..list() };
    let answer = kv.range(newest.clone()).await?.into_inner();
    let keys: Vec<_> = answer.decode_kvs()?.into_iter().map(|it| it.key).collect();
    ensure!(keys == ["many/new"] && answer.count == 21, "{keys:?}");
    kv.txn(txn([Op::RequestPut(put("other", "")), Op::RequestRange(newest)])).await?;
    let address = member.client_address();
    let get = move || request_within(DEADLINE, &address, "GET", "/v1/folders", "", "");
    let folders = tokio::task::spawn_blocking(get).await??;
    ensure!(folders.json()?["folders"][0]["keys"] == 21, "{}", folders.body);
    member.check_longest_turn()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_member_answers_only_the_lists_that_it_need_not_hold() -> Result<()> {
    let cluster = Cluster::start(1, &["--memory-limit=10000000"]).await?;
    let member = &cluster.members[0];
    let mut kv = client(member).await?;
    fill(&mut kv, 30, 500_000).await?;
    let mut sorted = list();
    sorted.set_sort_order(SortOrder::Descend);
    sorted.set_sort_target(SortTarget::Mod);
    let refusal = kv.range(sorted.clone()).await.err().context("there is no room")?;
    assert_eq!(refusal.message(), ANSWER_EXCEEDS_MEMORY_MESSAGE);
    let address = member.client_address();
    let path = "/v1/kv?key=many/&prefix";
    let get = move || request_within(DEADLINE, &address, "GET", path, "", "");
    let refusal = tokio::task::spawn_blocking(get).await??;
    ensure!(refusal.body.contains(ANSWER_EXCEEDS_MEMORY_MESSAGE), "{}", refusal.status);

    assert_eq!(kv.range(list()).await?.get_ref().kvs.len(), 30);
    assert_eq!(kv.range(RangeRequest { limit: 3, ..sorted }).await?.get_ref().kvs.len(), 3);
    Ok(())
}

/// The work is measured by the member's context switches, which depend little on the machine.
#[tokio::test(flavor = "multi_thread")]
async fn a_large_transaction_of_gets_is_not_read_one_by_one() -> Result<()> {
    const GETS: usize = 2_500;
    let cluster = Cluster::start(1, &[MANY_OPS]).await?;
    let member = &cluster.members[0];
    let mut kv = client(member).await?;
    fill(&mut kv, GETS, 10).await?;
    let gets = (0..GETS).map(|number| requests::get(format!("many/{number:06}")));
    let switches_before = context_switches(member)?;
    let response = kv.txn(txn(gets.map(Op::RequestRange))).await?;
    let switches = context_switches(member)?.saturating_sub(switches_before);
    assert_eq!(response.get_ref().responses.len(), GETS);
    ensure!(switches < GETS / 4, "{switches} context switches");
    Ok(())
}

fn context_switches(member: &Member) -> Result<usize> {
    let pid = member.pid().context("the member runs")?;
    let mut switches = 0;
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        // A thread may have exited meanwhile.
        let status = std::fs::read_to_string(thread?.path().join("status")).unwrap_or_default();
        for (_, count) in status.lines().filter_map(|line| line.split_once("_ctxt_switches:")) {
            switches += count.trim().parse::<usize>()?;
        }
    }
    Ok(switches)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_json_watcher_gets_a_revision_that_does_not_fit_into_memory() -> Result<()> {
    let cluster = Cluster::start(1, &["--memory-limit=10000000"]).await?;
    let member = &cluster.members[0];
    let mut kv = client(member).await?;
    fill(&mut kv, 30, 100_000).await?;
    kv.delete_range(delete(list(), false)).await?;
    let create = r#"{"create_request": {"key": "bWFueS8=", "range_end": "bWFueTA=", "prev_kv": true,
        "start_revision": 8, "watch_id": 5}}"#;
    let url = format!("ws://{}/v3/watch", member.client_address());
    let (mut socket, _) = tokio_tungstenite::connect_async(url).await?;
    socket.send(create.into()).await?;
    let line = socket.skip(1).next().await.context("a line")??;
    let line: serde_json::Value = serde_json::from_str(line.to_text()?)?;
    let events = line["result"]["events"].as_array().context("events")?;
    ensure!(events.len() == 30 && line["result"]["watch_id"] == "5");
    for event in events {
        let value = event["prev_kv"]["value"].as_str().context("a value")?;
        assert_eq!(value.len(), 100_000_usize.div_ceil(3) * 4);
    }
    member.check_longest_turn()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_compaction_passes_a_paused_watcher_which_keeps_its_previous_pairs() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let mut kv = client(member).await?;
    fill(&mut kv, 60, 100_000).await?;
    let stored = kv.range(list()).await?.into_inner().decode_kvs()?;
    let sent = || member.metric("etcd_network_client_grpc_sent_bytes_total");
    let mut paused = watch_previous(member, false).await?;
    let before = sent()?;
    kv.delete_range(delete(list(), false)).await?;
    wait::closely_until("the response has begun", DEADLINE, || async {
        ensure!(sent()? > before + 6e6);
        Ok(())
    })
    .await?;
    kv.put(put("many/queued", "old")).await?;
    let header = kv.put(put("many/queued", "new")).await?.into_inner().header;
    let revision = header.context("a header")?.revision;
    kv.compact(CompactionRequest { revision, physical: true }).await?;
    let events = paused.message().await?.context("events")?.decode_events()?;
    let previous = events.into_iter().filter_map(|it| it.prev_kv);
    ensure!(previous.eq(stored), "the watcher got other pairs");
    for old in [None, Some(Bytes::from("old"))] {
        let mut events = paused.message().await?.context("events")?.decode_events()?;
        assert_eq!(events.remove(0).prev_kv.map(|it| it.value), old);
    }
    member.check_longest_turn()
}

/// Counts the neighbour's writes that pass a quiet put. In order of arrival, all that are in flight would.
#[tokio::test(flavor = "multi_thread")]
async fn a_quiet_put_passes_a_flood_and_the_flood_is_only_slowed() -> Result<()> {
    const IN_FLIGHT: i64 = 1_200;
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let mut quiet = client(member).await?;
    let noisy = client(member).await?;
    let is_over = Arc::new(AtomicBool::new(false));
    let value = Bytes::from(vec![7; 40_000]);
    let floods = (0..IN_FLIGHT).map(|_| {
        let mut noisy = noisy.clone();
        let is_over = Arc::clone(&is_over);
        let value = value.clone();
        tokio::spawn(async move {
            while !is_over.load(Ordering::Relaxed) {
                match noisy.put(put("noisy", &value)).await {
                    // A turn may come too late on a very slow machine.
                    Err(status) if WireError::of(&status) != Some(WireError::NoMemory) => {
                        return Err(status);
                    }
                    _ => {}
                }
            }
            Ok(())
        })
    });
    let floods: Vec<_> = floods.collect();
    let mut revisions = Vec::new();
    while revisions.iter().filter(|revision| **revision > IN_FLIGHT).count() < 10 {
        let header = quiet.put(put("quiet", "")).await?.into_inner().header;
        revisions.push(header.context("a header")?.revision);
    }
    is_over.store(true, Ordering::Relaxed);
    let gaps = revisions.windows(2).rev().take(9).map(|pair| pair[1] - pair[0]);
    ensure!(gaps.min() < Some(IN_FLIGHT / 2), "{revisions:?}");
    for flood in floods {
        flood.await??;
    }
    wait::until("all memory is given back", DEADLINE, || async {
        ensure!(member.metric("kvd_client_memory_bytes")? == 0.0);
        Ok(())
    })
    .await
}
