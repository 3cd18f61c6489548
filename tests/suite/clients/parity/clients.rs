//! The clients of the scenes. Each has a connection of its own, and stays with one member.

use std::collections::BTreeMap;
use std::pin::pin;
use std::task::Poll;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, poll, stream};
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_api::pb::etcdserverpb::lease_client::LeaseClient;
use kvd_api::pb::etcdserverpb::maintenance_client::MaintenanceClient;
use kvd_api::pb::etcdserverpb::watch_client::WatchClient;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, LeaseKeepAliveRequest, RangeRequest, SnapshotRequest,
    WatchCreateRequest, WatchRequest,
};
use kvd_api::wire::WatchResponse;
use kvd_tests::requests::{self, put};
use tokio::sync::watch::Receiver;
use tokio::time::{Instant, sleep, timeout};
use tonic::Streaming;
use tonic::transport::Channel;

use crate::bounds::list;

/// Time for which clients begin new rounds after the fault.
pub(super) const LENGTH: Duration = Duration::from_secs(8);
/// Time after which a client gives a round up.
const ROUND_TIMEOUT: Duration = Duration::from_secs(30);
/// Number of the pairs that a list must have.
pub(super) const LISTED: usize = 2_000;

/// The work of a client in one round.
#[derive(Clone, Copy, Debug)]
pub(super) enum Work {
    /// Puts a key, reads it, and gets its event.
    Small,
    /// Grants a lease and renews it.
    Lease,
    /// Puts values of `bytes` in so many loops.
    Bulk {
        loops: usize,
        bytes: usize,
    },
    /// Replaces a listed key, and compacts the old one.
    Compact,
    List(Pace),
    Snapshot(Pace),
    /// Reads the events of [`Work::Bulk`].
    Watch(Pace),
}

/// The way in which a client reads.
#[derive(Clone, Copy, Debug)]
pub(super) enum Pace {
    Quick,
    Slow,
    Paused,
}

impl Pace {
    /// Polls `reading` rarely, so that flow control holds the server back.
    async fn read<T>(self, reading: impl Future<Output = T>) -> T {
        let second = Duration::from_secs(1);
        let pauses = match self {
            Pace::Quick => vec![],
            Pace::Slow => vec![second; 10],
            Pace::Paused => vec![second, 10 * second],
        };
        let mut reading = pin!(reading);
        for pause in pauses {
            if let Poll::Ready(result) = poll!(&mut reading) {
                return result;
            }
            sleep(pause).await;
        }
        reading.await
    }
}

/// The rounds of one client.
#[derive(Debug, Default)]
pub(super) struct Tally {
    pub(super) served: usize,
    pub(super) slowest: Duration,
    /// The number of rounds that failed with each error.
    pub(super) errors: BTreeMap<String, usize>,
    /// The keys of the acknowledged puts.
    pub(super) keys: Vec<String>,
}

pub(super) async fn watch(
    channel: Channel,
    key: &str,
    end: &str,
) -> Result<Streaming<WatchResponse>> {
    let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: end.to_owned().into(),
        prev_kv: true,
        ..WatchCreateRequest::default()
    }));
    let requests = stream::iter([WatchRequest { request_union }]).chain(stream::pending());
    let mut watches = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let mut responses = watches.watch(requests).await?.into_inner();
    ensure!(responses.message().await?.context("an answer")?.created);
    Ok(responses)
}

impl Work {
    /// Plays rounds as the client `number`. If it `retries`, it repeats a round that is unavailable.
    pub(super) async fn run(
        self,
        number: usize,
        channel: Channel,
        retries: bool,
        is_over: Receiver<bool>,
    ) -> Tally {
        let (loops, prefix) = match self {
            Work::Bulk { loops, .. } => (loops, "bulk"),
            _ => (1, "small"),
        };
        let loops = (0..loops).map(async |place| {
            let mut rounds = Vec::new();
            let mut keys = Vec::new();
            while !*is_over.borrow() {
                let key = format!("{prefix}/{number}/{place}/{}", rounds.len());
                let began = Instant::now();
                let attempts = self.attempts(&channel, &key, retries, &mut keys);
                let result = timeout(ROUND_TIMEOUT, attempts).await;
                rounds.push((began.elapsed(), result.context("no answer").flatten()));
                sleep(Duration::from_millis(200)).await;
            }
            (rounds, keys)
        });
        let (rounds, keys): (Vec<_>, Vec<_>) = join_all(loops).await.into_iter().unzip();
        let mut tally = Tally { keys: keys.concat(), ..Tally::default() };
        for (took, result) in rounds.into_iter().flatten() {
            tally.slowest = tally.slowest.max(took);
            match result {
                Ok(()) => tally.served += 1,
                Err(error) => *tally.errors.entry(error.to_string()).or_default() += 1,
            }
        }
        tally
    }

    async fn attempts(
        self,
        channel: &Channel,
        key: &str,
        retries: bool,
        keys: &mut Vec<String>,
    ) -> Result<()> {
        loop {
            let result = self.round(channel.clone(), key, keys).await;
            let status = result.as_ref().err().and_then(|it| it.downcast_ref());
            if !retries || status.map(tonic::Status::code) != Some(tonic::Code::Unavailable) {
                return result;
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Adds `key` to `keys` as soon as its put is acknowledged.
    async fn round(self, channel: Channel, key: &str, keys: &mut Vec<String>) -> Result<()> {
        let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        match self {
            Work::Small => {
                let mut events = watch(channel, key, "").await?;
                kv.put(put(key, "")).await?;
                keys.push(key.to_owned());
                let get = requests::get(key.to_owned());
                assert_eq!(kv.range(get).await?.get_ref().count, 1, "a stale read");
                ensure!(!events.message().await?.context("an event")?.events.is_empty());
            }
            Work::Lease => {
                let mut leases = LeaseClient::new(channel);
                let grant = LeaseGrantRequest { id: 0, ttl: 60 };
                let id = leases.lease_grant(grant).await?.get_ref().id;
                let renewal = stream::iter([LeaseKeepAliveRequest { id }]);
                let mut answers = leases.lease_keep_alive(renewal).await?.into_inner();
                ensure!(answers.message().await?.context("a renewal")?.ttl > 0);
            }
            Work::Bulk { bytes, .. } => {
                kv.put(put(key, vec![7; bytes])).await?;
                keys.push(key.to_owned());
            }
            Work::Compact => {
                let written = kv.put(put(&format!("many/{:06}", LISTED - 1), "")).await?;
                let revision = written.get_ref().header.context("a header")?.revision;
                kv.compact(CompactionRequest { revision, physical: false }).await?;
            }
            Work::List(pace) => {
                let answer = pace.read(kv.range(list())).await?;
                assert_eq!(answer.get_ref().kvs.len(), LISTED, "a short list");
            }
            Work::Snapshot(pace) => {
                let mut maintenance = MaintenanceClient::new(channel);
                let pieces = maintenance.snapshot(SnapshotRequest {}).await?.into_inner();
                let pieces: Vec<_> = pace.read(pieces.try_collect()).await?;
                ensure!(pieces.last().is_some_and(|it| it.remaining_bytes == 0));
            }
            Work::Watch(pace) => {
                let mut responses = watch(channel, "bulk/", "bulk0").await?;
                let last = format!("bulk/{key}");
                let reading = pace.read(async {
                    let mut revisions = Vec::new();
                    loop {
                        let response = responses.message().await?.context("events")?;
                        ensure!(!response.canceled, "{response:?}");
                        for pair in response.decode_events()?.into_iter().filter_map(|it| it.kv) {
                            revisions.push(pair.mod_revision);
                            if pair.key == last {
                                return Ok(revisions);
                            }
                        }
                    }
                });
                let ending = async {
                    sleep(LENGTH).await;
                    Ok(kv.put(put(&last, "")).await?)
                };
                let (revisions, _) = tokio::try_join!(reading, ending)?;
                expect_all_events(&mut kv, &revisions).await?;
            }
        }
        Ok(())
    }
}

/// Panics if a put of [`Work::Bulk`] lies between the first and last of `revisions`, and is not among them.
async fn expect_all_events(kv: &mut KvClient<Channel>, revisions: &[i64]) -> Result<()> {
    let request = RangeRequest {
        keys_only: true,
        min_mod_revision: revisions[0],
        max_mod_revision: revisions[revisions.len() - 1],
        ..requests::range("bulk/", "bulk0")
    };
    let pairs = kv.range(request).await?.get_ref().decode_kvs()?;
    let mut stored = Vec::from_iter(pairs.iter().map(|it| it.mod_revision));
    stored.sort_unstable();
    assert_eq!(revisions, stored, "the events of a watcher");
    Ok(())
}
