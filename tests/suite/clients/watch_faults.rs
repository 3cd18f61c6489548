//! Watchers during changes of the store below them: defragmentation, an installed snapshot, the
//! promotion of a learner. Also the limit of watchers on a stream.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    CompactionRequest, DefragmentRequest, MemberAddRequest, MemberPromoteRequest, PutRequest,
    WatchCancelRequest, WatchCreateRequest, WatchRequest,
};
use kvd_api::wire::WatchResponse;
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::member::Member;
use kvd_tests::wait::{self, DEADLINE};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

/// Flags for frequent snapshots and a short log.
const SHORT_LOG: [&str; 3] =
    ["--snapshot-count=20", "--snapshot-catchup-entries=5", LONG_ELECTION_TIMEOUT];

/// Revision and key of each put or event, in order.
type Events = Vec<(i64, Bytes)>;

struct Watcher {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    events: Events,
}

impl Watcher {
    async fn open(member: &Member) -> Result<Watcher> {
        let (requests, receiver) = mpsc::channel(8);
        let mut client = WatchClient::new(member.channel().await?);
        let responses = client.watch(ReceiverStream::new(receiver)).await?;
        Ok(Watcher { requests, responses: responses.into_inner(), events: Events::new() })
    }

    async fn next(&mut self) -> Result<WatchResponse> {
        let response = tokio::time::timeout(DEADLINE, self.responses.message());
        response.await??.context("the stream ended")
    }

    /// Creates a watcher of everything below `k/`.
    async fn create(&mut self, start_revision: i64) -> Result<WatchResponse> {
        let create = WatchCreateRequest {
            key: Bytes::from_static(b"k/"),
            range_end: Bytes::from_static(b"k0"),
            start_revision,
            ..WatchCreateRequest::default()
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        self.requests.send(request).await?;
        self.next().await
    }

    /// Opens a stream with a watcher that begins at `start_revision`.
    async fn from(member: &Member, start_revision: i64) -> Result<Watcher> {
        let mut watcher = Watcher::open(member).await?;
        let created = watcher.create(start_revision).await?;
        ensure!(created.created && !created.canceled, "{created:?}");
        Ok(watcher)
    }

    /// Takes events until that of `revision` arrives.
    async fn listen_until(&mut self, revision: i64) -> Result<()> {
        let over = self.end(revision).await?;
        ensure!(over.is_none(), "{over:?}");
        Ok(())
    }

    /// Takes events until that of `revision` arrives, or until the watcher is cancelled. Returns
    /// the response that cancels it.
    async fn end(&mut self, revision: i64) -> Result<Option<WatchResponse>> {
        while self.events.last().is_none_or(|(last, _)| *last < revision) {
            let response = self.next().await?;
            if response.canceled {
                return Ok(Some(response));
            }
            for event in response.decode_events()? {
                let kv = event.kv.context("a pair")?;
                self.events.push((kv.mod_revision, kv.key));
            }
        }
        Ok(None)
    }
}

/// Puts `count` keys, several at the same time. Each gets a revision of its own.
async fn put(member: &Member, name: &str, count: usize, events: &mut Events) -> Result<()> {
    let kv = member.kv().await?;
    let puts = futures_util::stream::iter(0..count).map(|number| {
        let key = Bytes::from(format!("k/{name}/{number:05}"));
        let mut kv = kv.clone();
        async move {
            let put = PutRequest {
                key: key.clone(),
                value: Bytes::from_static(b"value"),
                ..PutRequest::default()
            };
            let header = kv.put(put).await?.into_inner().header;
            anyhow::Ok((header.context("a header")?.revision, key))
        }
    });
    let mut made: Events = puts.buffer_unordered(8).try_collect().await?;
    made.sort_unstable();
    events.extend(made);
    Ok(())
}

fn last(events: &Events) -> Result<i64> {
    Ok(events.last().context("something was put")?.0)
}

/// Pauses `follower` while the leader `at` gets so many writes that the follower needs a snapshot
/// afterwards: the log is cut, and no connection can hold all entries. Runs `meanwhile` when the
/// connection is full, so that its entries do not reach the follower.
async fn leave_behind(
    at: &Member,
    follower: &Member,
    meanwhile: impl Future<Output = Result<()>>,
) -> Result<()> {
    follower.pause()?;
    for _ in 0..24 {
        let put = PutRequest {
            key: Bytes::from_static(b"large"),
            value: vec![0; 1 << 20].into(),
            ..PutRequest::default()
        };
        at.kv().await?.put(put).await?;
    }
    meanwhile.await?;
    at.cut_log(DEADLINE).await?;
    follower.signal(Signal::CONT)
}

#[tokio::test(flavor = "multi_thread")]
async fn defragmentation_takes_nothing_from_watchers() -> Result<()> {
    let cluster = Cluster::start(3, &[LONG_ELECTION_TIMEOUT]).await?;
    let mut watchers = Vec::new();
    for member in &cluster.members {
        watchers.push(Watcher::from(member, 1).await?);
    }
    let mut events = Events::new();
    for round in 0..3 {
        // One member is defragmented during writes to all. Some watchers read during that time,
        // others later.
        let mut maintenance = cluster.members[round].maintenance().await?;
        let defragment = tokio::spawn(async move {
            for _ in 0..3 {
                maintenance.defragment(DefragmentRequest {}).await?;
            }
            anyhow::Ok(())
        });
        let writer = &cluster.members[(round + 1) % 3];
        put(writer, &format!("{round}"), 150, &mut events).await?;
        defragment.await??;
    }
    for (member, watcher) in cluster.members.iter().zip(&mut watchers) {
        watcher.listen_until(last(&events)?).await?;
        ensure!(watcher.events == events, "{} told otherwise", member.name());
        // Another watcher reads everything from the defragmented files.
        let mut again = Watcher::from(member, 1).await?;
        again.listen_until(last(&events)?).await?;
        ensure!(again.events == events, "{} tells it otherwise now", member.name());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_of_a_member_that_gets_a_snapshot_miss_nothing() -> Result<()> {
    let cluster = Cluster::start(3, &SHORT_LOG).await?;
    let leader = cluster.leader().await?;
    let at = &cluster.members[leader];
    let follower = &cluster.members[(leader + 1) % 3];
    let mut events = Events::new();
    put(at, "before", 30, &mut events).await?;
    let mut past = Watcher::from(follower, 1).await?;
    let mut live = Watcher::from(follower, last(&events)? + 1).await?;
    past.listen_until(last(&events)?).await?;
    let count = events.len();

    leave_behind(at, follower, put(at, "meanwhile", 1_000, &mut events)).await?;
    put(at, "after", 30, &mut events).await?;
    past.listen_until(last(&events)?).await?;
    live.listen_until(last(&events)?).await?;
    ensure!(past.events == events, "the one from the beginning was told otherwise");
    ensure!(live.events == events[count..], "the live one was told otherwise");
    let received = follower.metric("etcd_network_snapshot_receive_success{")?;
    ensure!(received >= 1.0, "it caught up by log");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn watchers_that_a_snapshot_leaves_behind_are_told_so() -> Result<()> {
    let cluster = Cluster::start(3, &SHORT_LOG).await?;
    let leader = cluster.leader().await?;
    let at = &cluster.members[leader];
    let follower = &cluster.members[(leader + 1) % 3];
    let mut events = Events::new();
    put(at, "before", 30, &mut events).await?;
    let mut watcher = Watcher::from(follower, 1).await?;
    watcher.listen_until(last(&events)?).await?;
    // The next events for the watcher are compacted before it can get them.
    let mut compacted = 0;
    let mut at_compacted = 0;
    leave_behind(at, follower, async {
        put(at, "compacted", 1_000, &mut events).await?;
        (compacted, at_compacted) = (last(&events)?, events.len() - 1);
        let compact = CompactionRequest { revision: compacted, physical: true };
        at.kv().await?.compact(compact).await?;
        put(at, "more", 200, &mut events).await
    })
    .await?;
    let end = watcher.end(last(&events)?).await?;
    is_without_gap(&events, &watcher)?;
    let end = end.context("it caught up by log")?;
    ensure!(end.compact_revision == compacted, "{end:?}");
    let mut resumed = Watcher::from(follower, compacted).await?;
    resumed.listen_until(last(&events)?).await?;
    ensure!(resumed.events == events[at_compacted..], "a watcher that resumes");
    Ok(())
}

/// Checks that the watcher got a part of `events` without a gap.
fn is_without_gap(events: &Events, watcher: &Watcher) -> Result<()> {
    let first = watcher.events.first().context("it was told something")?;
    let from = events
        .iter()
        .position(|one| one == first)
        .context("the first event is one that was put")?;
    let part = events.get(from..from + watcher.events.len());
    ensure!(part == Some(&watcher.events[..]), "a gap in what it was told");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_learner_refuses_watches_and_tells_everything_once_promoted() -> Result<()> {
    let cluster = Cluster::start(1, &SHORT_LOG).await?;
    let mut events = Events::new();
    put(&cluster.members[0], "before", 600, &mut events).await?;
    let mut late = Member::new("late", &cluster.folder().join("late"))?;
    late.add_arguments(&SHORT_LOG);
    let first = &cluster.members[0];
    let request = MemberAddRequest { peer_ur_ls: vec![late.peer_url()], is_learner: true };
    let added = first.cluster().await?.member_add(request).await?;
    let id = added.into_inner().member.context("the member")?.id;
    late.add_arguments(&["--initial-cluster-state", "existing"]);
    let all = format!("{},late={}", cluster.initial_cluster(), late.peer_url());
    late.start(&all)?;
    late.wait_ready(DEADLINE).await?;

    // As in etcd, the only stream that a learner serves is the snapshot.
    let (_requests, receiver) = mpsc::channel::<WatchRequest>(1);
    let mut client = WatchClient::new(late.channel().await?);
    let refused =
        client.watch(ReceiverStream::new(receiver)).await.err().context("a learner lets watch")?;
    ensure!(refused.message() == "etcdserver: rpc not supported for learner", "{refused}");
    put(first, "meanwhile", 100, &mut events).await?;
    wait::until("the promotion", DEADLINE, || async {
        let promote = MemberPromoteRequest { id };
        first.cluster().await?.member_promote(promote).await?;
        Ok(())
    })
    .await?;
    let mut watcher = wait::until("a watcher", DEADLINE, || Watcher::from(&late, 1)).await?;
    let mut maintenance = late.maintenance().await?;
    maintenance.defragment(DefragmentRequest {}).await?;
    put(first, "after", 100, &mut events).await?;
    watcher.listen_until(last(&events)?).await?;
    ensure!(watcher.events == events, "it was told otherwise");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_has_so_many_watchers_and_no_more() -> Result<()> {
    let cluster = Cluster::start(1, &["--max-watches-per-stream", "50"]).await?;
    let member = &cluster.members[0];
    let mut watcher = Watcher::open(member).await?;
    for number in 0..50 {
        let created = watcher.create(0).await?;
        ensure!(created.created && !created.canceled, "{number}: {created:?}");
    }
    for _ in 0..3 {
        let refused = watcher.create(0).await?;
        ensure!(refused.created && refused.canceled, "{refused:?}");
        ensure!(refused.watch_id == -1, "{refused:?}");
        ensure!(
            refused.cancel_reason == "kvd: a stream may have at most 50 watchers",
            "{refused:?}"
        );
    }
    // The other watchers still get their events. A cancelled watcher makes room for another one,
    // and each stream has its own limit.
    let mut events = Events::new();
    put(member, "k", 1, &mut events).await?;
    for _ in 0..50 {
        ensure!(watcher.next().await?.events.len() == 1, "an event for each");
    }
    let request = RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 7 });
    let cancel = WatchRequest { request_union: Some(request) };
    watcher.requests.send(cancel).await?;
    ensure!(watcher.next().await?.canceled, "the cancelled one");
    ensure!(!watcher.create(0).await?.canceled, "there is room again");
    ensure!(watcher.create(0).await?.canceled, "and no more");
    Watcher::from(member, 1).await?.listen_until(last(&events)?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_resumes_from_the_header_misses_nothing() -> Result<()> {
    let cluster = Cluster::start(1, &[]).await?;
    let member = &cluster.members[0];
    let mut puts = Events::new();
    // More than a watcher gets in one response while it catches up.
    put(member, "old", 1_100, &mut puts).await?;
    let mut events = Events::new();
    let mut revision = 1;
    while revision < last(&puts)? {
        let response = Watcher::from(member, revision + 1).await?.next().await?;
        let pairs = response.decode_events()?.into_iter().filter_map(|it| it.kv);
        events.extend(pairs.map(|kv| (kv.mod_revision, kv.key)));
        revision = response.header.context("a header")?.revision;
    }
    ensure!(events == puts, "{} of {} events", events.len(), puts.len());
    Ok(())
}
