//! Watchers that move from member to member. The [`History`] checks their events.
//!
//! Each watcher keeps its *floor*: the revision up to which it knows everything. It asks the next member for
//! the events after its floor.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::{Duration, Instant};

use anyhow::Result;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{WatchProgressRequest, WatchRequest};
use kvd_tests::workload::Way;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::transport::Channel;

use crate::history::{History, watch_all};

/// Longest time that a watcher stays with a member.
const STAY: Duration = Duration::from_secs(8);
/// Time between two requests for progress.
const ASKING: Duration = Duration::from_millis(170);
/// Longest time that a client waits for an answer.
const ANSWER: Duration = Duration::from_secs(3);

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

pub struct Watcher {
    ways: Vec<Way>,
    random: StdRng,
    history: Arc<History>,
    floor: i64,
}

impl Watcher {
    pub fn new(ways: &[Way], seed: u64, history: &Arc<History>) -> Watcher {
        Watcher {
            ways: ways.to_vec(),
            random: StdRng::seed_from_u64(seed),
            history: Arc::clone(history),
            floor: 1,
        }
    }

    /// Watches until the goal is reached.
    ///
    /// Errors: the first response that breaks the rules.
    pub async fn run(mut self, goal: Arc<Goal>) -> Result<()> {
        while !goal.is_reached(self.floor) {
            let member = self.random.random_range(0..self.ways.len());
            let stay = STAY.mul_f64(self.random.random());
            let Ok(Ok(channel)) = timeout(ANSWER, self.ways[member]()).await else {
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            };
            self.watch(channel, Instant::now() + stay, &goal).await?;
        }
        Ok(())
    }

    async fn watch(&mut self, channel: Channel, end: Instant, goal: &Goal) -> Result<()> {
        // The first request for progress is sent at once, while the watcher still reads old events.
        let progress = move |pause| async move {
            tokio::time::sleep(pause).await;
            let union = RequestUnion::ProgressRequest(WatchProgressRequest {});
            Some((WatchRequest { request_union: Some(union) }, ASKING))
        };
        let requests = tokio_stream::once(watch_all(self.floor))
            .chain(futures_util::stream::unfold(Duration::ZERO, progress));
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let Ok(Ok(response)) = timeout(ANSWER, client.watch(requests)).await else {
            return Ok(());
        };
        let mut stream = response.into_inner();
        while !goal.is_reached(self.floor) {
            let left = end.saturating_duration_since(Instant::now());
            let Ok(Ok(Some(response))) = timeout(left, stream.message()).await else {
                break;
            };
            self.floor = self.history.note_events(self.floor, &response)?;
            if response.canceled {
                break;
            }
        }
        Ok(())
    }
}
