//! Repairs individual damaged records with copies from other members, while this member keeps serving.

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

/// If no peer supplies any damaged record for this long, the member stops for a full repair.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(5);
/// Pause between attempts to fetch intact copies of damaged records from peers. It is also how soon a leader
/// hands over leadership if a damaged record keeps it from applying an entry.
const RETRY: Duration = Duration::from_millis(250);
/// Each peer is asked this much later than the previous one, so that usually only one sends the records.
const STAGGER: Duration = Duration::from_millis(50);
/// Approximate size of the records that one request asks a peer for, in bytes. Each record counts as its
/// length plus `RECORD_OVERHEAD`.
const BATCH_BYTES: u64 = 1 << 20;
const RECORD_OVERHEAD: u64 = 64;

/// Fetches intact copies of records from the other members. Works whether or not Raft is running.
pub struct Fetcher {
    pub config: Config,
    pub cluster_id: u64,
    pub member_id: MemberId,
}

/// Repairs records whenever the running member's store reports damage. Never returns.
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
                () = fetcher.repair_records(&member.store) => {}
                () = hand_over_while_stuck(member) => {}
            }
            let monitor = Arc::clone(&monitor);
            let result = off_thread(&member.store, move |store| {
                record(&monitor, store);
                Ok(())
            })
            .await;
            if let Err(error) = result {
                tracing::warn!(%error, "cannot update the member's record of damage and repairs");
            }
        }
    })
}

/// Repairs records while the log is replayed at startup, before the member is running. Never returns.
pub async fn run_at_start(fetcher: Fetcher, store: Store) {
    loop {
        poll_fn(|context| store.poll_damage(context)).await;
        fetcher.repair_records(&store).await;
        // The damage is not logged here. The store remembers it, and `run` logs it once the member is
        // running.
        sleep(STAGGER).await;
    }
}

/// Logs the damage that the store has found and the repairs that it has made since the last call, and adds
/// them to the counts in the `member/checks` file. Blocks.
fn record(monitor: &Monitor, store: &Store) {
    let findings = store.take_findings();
    if findings.problems.is_empty() && findings.repairs == 0 {
        return;
    }
    // Even with an empty list, this call schedules the rewrite of any segment file that is known to be
    // damaged.
    store.repair_records(&[]);
    monitor.update(|checks, now| {
        for damage in &findings.problems {
            tracing::error!(
                damage,
                "found damage: this member keeps serving and rewrites the segment file that is damaged"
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
                    "leadership handed over because applying an entry needs a damaged record"
                ),
                Err(error) => tracing::warn!(%error, "leadership could not be handed over"),
            }
        }
    }
}

impl Fetcher {
    /// Replaces the store's damaged records with copies from peers, and returns once none remains. If that
    /// fails, this logs the error and never returns, because the member is about to exit.
    async fn repair_records(&self, store: &Store) {
        if let Err(error) = self.try_repair_records(store).await {
            tracing::error!(%error, "no other member could supply the damaged records");
            std::future::pending().await
        }
    }

    async fn try_repair_records(&self, store: &Store) -> Result<()> {
        let mut last_progress = Instant::now();
        loop {
            let wanted = off_thread(store, |store| Ok(store.wanted_records()?)).await?;
            if wanted.is_empty() {
                store.repair_records(&[]);
                return Ok(());
            }
            let records = self.fetch(&wanted).await?;
            if !records.is_empty() {
                store.repair_records(&records);
                last_progress = Instant::now();
            } else if last_progress.elapsed() < REPAIR_TIMEOUT {
                sleep(RETRY).await;
            } else {
                off_thread(store, |store| Ok(store.give_up()?)).await?;
            }
        }
    }

    /// Fetches copies of the first records in `wanted` from a peer, and verifies their checksums. The result
    /// comes from the first peer that has any of them, so it may be incomplete or empty.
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
        let requests = (0..).zip(peers).map(|(position, peer)| async move {
            sleep(STAGGER * position).await;
            (self.ask(&peer, batch).await, peer.urls.join(","))
        });
        let mut answers = FuturesUnordered::from_iter(requests);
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
                Err(error) => tracing::debug!(from, %error, "cannot fetch records from a peer"),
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
        let reply = timeout(REPAIR_TIMEOUT, client.fetch(request))
            .await
            .map_err(|_| Error::Unavailable("no answer in time"))?;
        let pairs = reply.map_err(|status| Error::Peer(Box::new(status)))?.into_inner().pairs;
        let verified = pairs.into_iter().filter_map(|(position, pair)| {
            let record = wanted.get(position as usize)?;
            (Summary::of(record.key, &pair) == *record).then_some((record.key, pair))
        });
        Ok(verified.collect())
    }
}
