//! Fetches single damaged records from the other members, while this one serves.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use kvd_api::pb::kvdpeerpb::records_client::RecordsClient;
use kvd_api::pb::kvdpeerpb::{FetchRecordsRequest, RecordSummary};
use kvd_base::ids::MemberId;
use kvd_mvcc::{RevKey, SEGMENT_BYTES_MAX, Store, Summary};
use kvd_state::config::Config;
use kvd_state::datadir::damage::DamageKind;
use kvd_state::datadir::spare::{self, Peer};
use kvd_state::error::{Error, Result};
use tokio::time::{sleep, timeout};

use super::Monitor;
use super::download::connect;
use crate::replica::context::MemberContext;
use crate::replica::off_thread::{blocking, off_thread};

/// Time without a copy of any wanted record after which the member stops for a repair.
const PATIENCE: Duration = Duration::from_secs(5);
/// Time between two rounds of requests, and before a leader whose apply waits hands over.
const RETRY: Duration = Duration::from_millis(250);
/// Time by which each peer is asked later than the one before, so that usually only one sends.
const STAGGER: Duration = Duration::from_millis(50);
/// Size at which a request ends, and the size that each record counts besides its pair.
const BATCH_BYTES: u64 = 1 << 20;
const RECORD_OVERHEAD: u64 = 64;

/// Asks the other members for records.
pub struct Fetcher {
    /// The member's settings.
    pub config: Config,
    /// The cluster's ID.
    pub cluster_id: u64,
    /// This member's ID.
    pub member_id: MemberId,
}

/// Mends the store of a running member, until the task is aborted.
pub fn run(monitor: Arc<Monitor>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let member = &monitor.member;
        let fetcher = Fetcher {
            config: member.config.clone(),
            cluster_id: member.cluster_id,
            member_id: member.member_id,
        };
        loop {
            poll_fn(|context| member.store.poll_damage(context)).await;
            tokio::select! {
                biased;
                () = fetcher.mend(&member.store) => {}
                () = hand_over_while_stuck(member) => {}
            }
            let monitor = Arc::clone(&monitor);
            let recording = off_thread(&member.store, move |store| {
                record(&monitor, store);
                Ok(())
            });
            if let Err(error) = recording.await {
                tracing::warn!(%error, "cannot record the damage");
            }
        }
    })
}

/// Mends a store while the start replays the log, until the task is aborted.
pub async fn run_at_start(fetcher: Fetcher, store: Store) {
    loop {
        poll_fn(|context| store.poll_damage(context)).await;
        fetcher.mend(&store).await;
        // The findings stay for the running member.
        sleep(STAGGER).await;
    }
}

/// Logs and counts the findings of the store. Blocks.
fn record(monitor: &Monitor, store: &Store) {
    let findings = store.take_findings();
    if findings.problems.is_empty() && findings.repairs == 0 {
        return;
    }
    // A scrub may have found more since the last call.
    store.mend(&[]);
    monitor.update(|checks, now| {
        for damage in &findings.problems {
            tracing::error!(
                damage,
                "found damage: this member keeps serving and rewrites the segment"
            );
            checks.findings += 1;
            checks.last_finding = Some((now, DamageKind::Store));
        }
        if findings.repairs > 0 {
            tracing::warn!(segments = findings.repairs, "this member has repaired itself");
            checks.repairs += findings.repairs;
            checks.last_repair = Some(now);
        }
    });
}

async fn hand_over_while_stuck(member: &MemberContext) {
    loop {
        sleep(RETRY).await;
        if member.store.is_awaiting_record()
            && member.raft.is_leader()
            && member.status().voters.len() > 1
        {
            match member.node.transfer_leadership(None).await {
                Ok(_) => tracing::warn!(
                    "leadership handed over because an entry waits for a damaged record"
                ),
                Err(error) => tracing::warn!(%error, "leadership could not be handed over"),
            }
        }
    }
}

impl Fetcher {
    /// Returns once no record is wanted. Never returns if the store has failed, which ends the member.
    async fn mend(&self, store: &Store) {
        if let Err(error) = self.try_mend(store).await {
            tracing::error!(%error, "no member has supplied the damaged records");
            std::future::pending().await
        }
    }

    async fn try_mend(&self, store: &Store) -> Result<()> {
        let mut last_progress = Instant::now();
        loop {
            let wanted = off_thread(store, |store| Ok(store.wanted_records()?)).await?;
            if wanted.is_empty() {
                store.mend(&[]);
                return Ok(());
            }
            let records = self.fetch(&wanted).await?;
            if !records.is_empty() {
                store.mend(&records);
                last_progress = Instant::now();
            } else if last_progress.elapsed() < PATIENCE {
                sleep(RETRY).await;
            } else {
                off_thread(store, |store| Ok(store.give_up()?)).await?;
            }
        }
    }

    /// Returns verified copies of the first of the `wanted` records, as far as the peers have them.
    pub(super) async fn fetch(&self, wanted: &[Summary]) -> Result<Vec<(RevKey, Bytes)>> {
        let mut bytes = 0;
        let batch = wanted.iter().take_while(|record| {
            let fits = bytes < BATCH_BYTES;
            bytes += u64::from(record.length) + RECORD_OVERHEAD;
            fits
        });
        let batch = &wanted[..batch.count()];
        let config = self.config.clone();
        let peers = blocking(move || Ok(spare::peers(&config))).await?;
        let asking = (0..).zip(peers).map(|(turn, peer)| async move {
            sleep(STAGGER * turn).await;
            (self.ask(&peer, batch).await, peer.urls.join(","))
        });
        let mut answers = FuturesUnordered::from_iter(asking);
        while let Some((answer, from)) = answers.next().await {
            match answer {
                Ok(records) if records.is_empty() => {}
                Ok(records) => {
                    let bytes: usize = records.iter().map(|(_, pair)| pair.len()).sum();
                    tracing::info!(
                        from,
                        records = records.len(),
                        bytes,
                        "fetched copies of damaged records"
                    );
                    return Ok(records);
                }
                Err(error) => tracing::debug!(from, %error, "a member has supplied no records"),
            }
        }
        Ok(Vec::new())
    }

    async fn ask(&self, peer: &Peer, wanted: &[Summary]) -> Result<Vec<(RevKey, Bytes)>> {
        let records = wanted.iter().map(|record| RecordSummary {
            revision_key: Bytes::copy_from_slice(record.key.as_bytes()),
            crc: record.crc,
            length: record.length,
        });
        let request = FetchRecordsRequest {
            cluster_id: self.cluster_id,
            from: self.member_id.0,
            records: records.collect(),
        };
        let mut client = RecordsClient::new(connect(&self.config, peer))
            .max_decoding_message_size(2 * SEGMENT_BYTES_MAX as usize);
        let reply = timeout(PATIENCE, client.fetch(request)).await;
        let reply = reply.map_err(|_| Error::Unavailable("no answer in time"))?;
        let pairs = reply.map_err(|status| Error::Peer(Box::new(status)))?.into_inner().pairs;
        let verified = pairs.into_iter().filter_map(|(position, pair)| {
            let record = wanted.get(position as usize)?;
            (Summary::of(record.key, &pair) == *record).then_some((record.key, pair))
        });
        Ok(verified.collect())
    }
}
