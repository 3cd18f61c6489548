//! Watchers that move from member to member. All of them must see the same events.
//!
//! Each watcher keeps its *floor*: the revision of the last event or progress notification. It
//! knows everything up to there. It asks the next member for the events after its floor. The rules
//! are:
//!
//! - No member may send an event at or below the floor. So events are in order, and progress
//!   notifications are true.
//! - All watchers get the same events, except those that were compacted before the watcher reached
//!   them.
//! - These include every change that was acknowledged to a [`Scribe`].

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, PutRequest, WatchCreateRequest, WatchProgressRequest,
    WatchRequest,
};
use kvd_api::pb::mvccpb::event::EventType;
use kvd_api::wire::WatchResponse;
use kvd_tests::workload::Way;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::transport::Channel;

use crate::readers::Highest;

/// Longest time that a watcher stays with a member.
const STAY: Duration = Duration::from_secs(8);
/// Time between two requests for progress.
const ASKING: Duration = Duration::from_millis(170);
/// Longest time that a client waits for an answer.
const ANSWER: Duration = Duration::from_secs(3);
/// Number of keys that the scribe changes.
const KEYS: u32 = 5;
/// Most revisions that a compaction keeps.
const KEPT: i64 = 60;

/// Changes by revision and key. `None` is a delete.
pub type Changes = BTreeMap<(i64, Bytes), Option<Bytes>>;

/// Tells clients when to stop.
#[derive(Default)]
pub struct Goal {
    over: AtomicBool,
    revision: AtomicI64,
}

impl Goal {
    /// Tells clients to stop. Watchers first receive everything up to `revision`.
    pub fn set(&self, revision: i64) {
        self.revision.store(revision, Ordering::Release);
        self.over.store(true, Ordering::Release);
    }

    /// Reports whether clients that write must stop.
    pub fn is_over(&self) -> bool {
        self.over.load(Ordering::Acquire)
    }

    fn is_reached(&self, floor: i64) -> bool {
        self.is_over() && floor >= self.revision.load(Ordering::Acquire)
    }
}

/// A watcher, and the events that it has received.
pub struct Watcher {
    number: usize,
    ways: Vec<Way>,
    random: StdRng,
    floor: i64,
    changes: Changes,
    /// Revisions that were compacted before the watcher reached them.
    gaps: Vec<Range<i64>>,
    notified: usize,
}

impl Watcher {
    pub fn new(number: usize, ways: &[Way], seed: u64) -> Watcher {
        Watcher {
            number,
            ways: ways.to_vec(),
            random: StdRng::seed_from_u64(seed),
            floor: 0,
            changes: Changes::new(),
            gaps: Vec::new(),
            notified: 0,
        }
    }

    /// Watches until the goal is reached.
    ///
    /// Errors: the first event or notification that breaks the rules.
    pub async fn run(mut self, goal: Arc<Goal>) -> Result<Watcher> {
        while !goal.is_reached(self.floor) {
            let member = self.random.random_range(0..self.ways.len());
            let stay = STAY.mul_f64(self.random.random());
            let Ok(Ok(channel)) = timeout(ANSWER, self.ways[member]()).await else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let end = Instant::now() + stay;
            let watched = self.watch(channel, end, &goal).await;
            watched.with_context(|| format!("watcher {} at m{}", self.number, member + 1))?;
        }
        Ok(self)
    }

    async fn watch(&mut self, channel: Channel, end: Instant, goal: &Goal) -> Result<()> {
        let create = WatchCreateRequest {
            key: Bytes::from_static(&[0]),
            range_end: Bytes::from_static(&[0]),
            start_revision: self.floor + 1,
            progress_notify: true,
            ..WatchCreateRequest::default()
        };
        let request = |union| WatchRequest { request_union: Some(union) };
        // The first request for progress is sent at once, while the watcher still reads old events.
        let progress = move |pause| async move {
            tokio::time::sleep(pause).await;
            let union = RequestUnion::ProgressRequest(WatchProgressRequest {});
            Some((request(union), ASKING))
        };
        let requests = tokio_stream::once(request(RequestUnion::CreateRequest(create)))
            .chain(futures_util::stream::unfold(Duration::ZERO, progress));
        let mut client = WatchClient::new(channel);
        let Ok(Ok(response)) = timeout(ANSWER, client.watch(requests)).await else {
            return Ok(());
        };
        let mut stream = response.into_inner();
        while !goal.is_reached(self.floor) {
            let left = end.saturating_duration_since(Instant::now());
            let Ok(Ok(Some(response))) = timeout(left, stream.message()).await else {
                return Ok(());
            };
            if response.canceled {
                ensure!(
                    response.compact_revision > self.floor + 1,
                    "cancelled at {}: {response:?}",
                    self.floor
                );
                self.gaps.push(self.floor + 1..response.compact_revision);
                self.floor = response.compact_revision - 1;
                return Ok(());
            }
            self.take(&response)?;
        }
        Ok(())
    }

    /// Takes the events of a response. All events of a revision must come in one response.
    fn take(&mut self, response: &WatchResponse) -> Result<()> {
        let revision = response.header.as_ref().context("a header")?.revision;
        let events = response.decode_events()?;
        if events.is_empty() && !response.created {
            self.notified += 1;
            self.floor = self.floor.max(revision);
        }
        let mut last = self.floor;
        for event in events {
            let is_delete = event.r#type() == EventType::Delete;
            let kv = event.kv.context("a pair")?;
            ensure!(
                kv.mod_revision > self.floor && kv.mod_revision >= last,
                "an event of revision {} after {last} was known",
                kv.mod_revision
            );
            last = kv.mod_revision;
            let value = (!is_delete).then_some(kv.value);
            self.changes.insert((kv.mod_revision, kv.key), value);
        }
        self.floor = last;
        Ok(())
    }

    fn was_compacted(&self, revision: i64) -> bool {
        self.gaps.iter().any(|gap| gap.contains(&revision))
    }
}

/// Checks that the watchers agree, and that they saw every acknowledged change. Returns the number
/// of events and of progress notifications.
///
/// Errors: the first event that is missing or different at one of the watchers.
pub fn agree(watchers: &[Watcher], acknowledged: &Changes) -> Result<(usize, usize)> {
    let mut all = acknowledged.clone();
    for watcher in watchers {
        for (change, value) in &watcher.changes {
            let agreed = all.entry(change.clone()).or_insert_with(|| value.clone());
            ensure!(
                agreed == value,
                "watcher {}: {change:?} is {value:?}, others were told {agreed:?}",
                watcher.number
            );
        }
    }
    for watcher in watchers {
        for (change, value) in &all {
            let is_seen = watcher.changes.contains_key(change);
            ensure!(
                is_seen || watcher.was_compacted(change.0) || change.0 > watcher.floor,
                "watcher {} was never told of {change:?}, {value:?}",
                watcher.number
            );
        }
    }
    let notified = watchers.iter().map(|watcher| watcher.notified).sum();
    Ok((all.len(), notified))
}

/// A client that puts, deletes and compacts. It records the acknowledged changes with their
/// revisions.
pub struct Scribe {
    ways: Vec<Way>,
    random: StdRng,
    written: Changes,
    highest: Arc<Highest>,
    /// The member that it uses.
    member: usize,
}

impl Scribe {
    pub fn new(ways: &[Way], seed: u64, highest: &Arc<Highest>) -> Scribe {
        Scribe {
            ways: ways.to_vec(),
            random: StdRng::seed_from_u64(seed),
            written: Changes::new(),
            highest: Arc::clone(highest),
            member: 0,
        }
    }

    /// Writes until clients must stop. Returns the acknowledged changes.
    ///
    /// Errors: an answer without a header.
    pub async fn run(mut self, goal: Arc<Goal>) -> Result<Changes> {
        while !goal.is_over() {
            self.member = self.random.random_range(0..self.ways.len());
            let Ok(Ok(channel)) = timeout(ANSWER, self.ways[self.member]()).await else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            let mut kv = KvClient::new(channel);
            while !goal.is_over() && self.write(&mut kv).await? {
                let pause = Duration::from_millis(self.random.random_range(0..300));
                tokio::time::sleep(pause).await;
            }
        }
        Ok(self.written)
    }

    /// Makes one write or compaction. Returns whether the member answered.
    async fn write(&mut self, kv: &mut KvClient<Channel>) -> Result<bool> {
        let key = Bytes::from(format!("log/{}", self.random.random_range(0..KEYS)));
        let value = Bytes::from(self.random.random::<u32>().to_string());
        let choice = self.random.random_range(0..20);
        let header = if choice == 1 {
            return self.compact_to_a_delete(kv).await;
        } else if choice == 0 {
            let last_revision = self.written.last_key_value().map_or(0, |((last, _), _)| *last);
            let revision = last_revision - self.random.random_range(0..KEPT);
            let request =
                CompactionRequest { revision: revision.max(1), physical: self.random.random() };
            // The compaction may fail, because the revision may be compacted already.
            return Ok(timeout(ANSWER, kv.compact(request)).await.is_ok());
        } else if choice < 12 {
            let request =
                PutRequest { key: key.clone(), value: value.clone(), ..PutRequest::default() };
            let Ok(Ok(answer)) = timeout(ANSWER, kv.put(request)).await else {
                return Ok(false);
            };
            answer.into_inner().header.map(|header| (header, Some(value)))
        } else {
            let request = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
            let Ok(Ok(answer)) = timeout(ANSWER, kv.delete_range(request)).await else {
                return Ok(false);
            };
            let answer = answer.into_inner();
            if answer.deleted == 0 {
                return Ok(true);
            }
            answer.header.map(|header| (header, None))
        };
        let (header, value) = header.context("a header")?;
        self.highest.raise(header.revision);
        self.written.insert((header.revision, key), value);
        Ok(true)
    }

    /// Compacts to the last delete and checks that its event remains. Returns whether the member
    /// answered.
    async fn compact_to_a_delete(&mut self, kv: &mut KvClient<Channel>) -> Result<bool> {
        let mut deletes = self.written.iter().rev();
        let Some(((revision, key), _)) = deletes.find(|(_, value)| value.is_none()) else {
            return Ok(true);
        };
        let revision = *revision;
        let key = key.clone();
        let request = CompactionRequest { revision, physical: true };
        let Ok(Ok(_)) = timeout(ANSWER, kv.compact(request)).await else {
            return Ok(false);
        };
        // If the event of the delete is lost, the event of this put comes first.
        let again = PutRequest { key: key.clone(), ..PutRequest::default() };
        let Ok(Ok(answer)) = timeout(ANSWER, kv.put(again)).await else {
            return Ok(false);
        };
        let written = answer.into_inner().header.context("a header")?.revision;
        self.highest.raise(written);
        let change = (written, key.clone());
        self.written.insert(change, Some(Bytes::new()));
        let create =
            WatchCreateRequest { key, start_revision: revision, ..WatchCreateRequest::default() };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::once(request).chain(tokio_stream::pending());
        let events = async {
            let mut client = WatchClient::new(self.ways[self.member]().await?);
            let mut stream = client.watch(requests).await?.into_inner();
            loop {
                let response = stream.message().await?.context("the end")?;
                ensure!(!response.canceled, "cancelled");
                if let Some(event) = response.decode_events()?.into_iter().next() {
                    return Ok(event);
                }
            }
        };
        // A fault is the only reason for a missing answer.
        let Ok(Ok(event)) = timeout(ANSWER, events).await else {
            return Ok(true);
        };
        let first = event.kv.context("a pair")?.mod_revision;
        ensure!(
            first == revision,
            "a watch from a delete at {revision}, the compacted revision, begins at {first}"
        );
        Ok(true)
    }
}
