//! Repairs a damaged store before this member starts. Each round tries the smallest remedy first.
//!
//! 1. After a failed read or checksum, the member checks its own files again.
//! 2. It fetches the records that are still damaged from other members.
//! 3. It replaces the whole store with another member's. A store that was only [`outvoted`] is kept.
//!
//! The new store may be older or newer than the damaged one. An older one is safe because a peer refuses to
//! send a store that predates this member's log, so the missing entries can be replayed. A newer one is safe
//! because it contains only committed entries.

use std::collections::BTreeSet;
use std::fmt;
use std::io::ErrorKind;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_api::error::NotServingReason;
use kvd_api::pb::kvdpeerpb::FetchStoreRequest;
use kvd_base::amounts::{counted, size};
use kvd_mvcc::{Position, Recheck, Replacement, RevKey, Summary};
use kvd_raft::wal;
use kvd_state::config::Config;
use kvd_state::datadir::damage::{self, Checks, Marker};
use kvd_state::datadir::spare::{self, Peer};
use kvd_state::datadir::{identity, origin, outvoted, remedies, space};
use kvd_state::error::{Error, Result, StartError};
use kvd_telemetry::metrics::Metrics;
use parking_lot::Mutex;
use tokio::time::sleep;
use tonic::service::Routes;

use super::download::Download;
use super::monitor::set_metrics;
use super::records::Fetcher;
use super::supply::{RecordSource, RecordsService};
use crate::replica::off_thread::blocking;

/// After this many downloaded stores in a row fail verification, the repair gives up and blames the disk.
const REPAIRS_MAX: u32 = 3;
/// Pause between two rounds of repair attempts.
const RETRY: Duration = Duration::from_millis(500);
/// Longest backoff after a failed transfer, or after a repair that did not help.
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// Before rechecking its own files, the member waits this many times as long as the last check took.
const REST_FACTOR: u32 = 4;
/// A repair normally tries to keep the member's own files. After this many repairs that did not help, it
/// first tries to download a peer's whole store.
const RECHECKS_MAX: u32 = 2;
/// How often a repair asks peers for just the damaged records before it downloads a whole store. One attempt
/// is not enough, because the peers may still be starting.
const RECORD_ROUNDS: u64 = 4;
/// Minimum time between log lines that say that the repair is still stuck.
const LOG_INTERVAL: Duration = Duration::from_secs(30);

/// What a repair is doing, for display. Unauthenticated callers see it, so it must not contain keys.
#[derive(Default)]
pub struct Progress {
    step: Mutex<String>,
    last_failure: Mutex<Option<String>>,
}

impl Progress {
    fn set_step(&self, step: impl fmt::Display) {
        *self.step.lock() = format!(": {step}");
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", NotServingReason::Repairing.message(), self.step.lock())?;
        match &*self.last_failure.lock() {
            Some(failure) => write!(f, "; last failure: {failure}"),
            None => Ok(()),
        }
    }
}

/// Returns true if the member must [`repair()`] its store before it starts.
pub fn is_needed(config: &Config) -> bool {
    damage::unrepaired(&config.member_dir()).is_some()
        && damage::can_be_repaired(config)
        && !identity::is_removed(&config.data_dir)
}

/// Returns the peer services that run during a repair, so that two damaged members can supply each other's
/// records. Fails if the identity file cannot be read.
pub fn peer_routes(config: &Config) -> Result<Routes> {
    let source = RecordSource::Files(config.member_dir().join("store"));
    Ok(identity::load(&config.data_dir)?.map_or_else(Routes::default, |identity| {
        Routes::new(RecordsService::server(identity.cluster_id, source))
    }))
}

/// Repairs the store if that [is needed](is_needed), without a time limit. Fetched records are added to
/// `config`, for the store to use when it opens.
///
/// Fails with [`StartError::Unrepairable`] if the disk keeps corrupting the store, the member was removed, or
/// an outvoted store cannot be kept.
pub fn repair<'a>(
    config: &'a mut Config,
    metrics: &'a Metrics,
    progress: &'a Progress,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        if let Some(mut marker) = Marker::load(&config.member_dir())
            && let Some(identity) = identity::load(&config.data_dir)?
            && is_needed(config)
        {
            outvoted::claim(config, &mut marker)?;
            let checks = Checks::load(config);
            set_metrics(metrics, &checks);
            let repair = Repair::begin(config, marker, &identity, progress).await?;
            config.store.patches = repair.run(checks.unconfirmed_repairs).await?;
        }
        Ok(())
    })
}

fn backoff(failures: u32) -> Duration {
    Duration::from_secs(2_u64.saturating_pow(failures)).min(BACKOFF_MAX)
}

struct Repair<'a> {
    fetcher: Fetcher,
    progress: &'a Progress,
    marker: Marker,
    request: FetchStoreRequest,
    has_whole_log: bool,
    recheck: Recheck,
    next_recheck: Instant,
    /// The damaged records that the last check of the local files found. `None` if the damage cannot be fixed
    /// by fetching single records.
    wanted: Option<Vec<Summary>>,
    patches: Vec<(RevKey, Bytes)>,
    failed_transfers: u32,
    next_transfer: Instant,
    next_log: Instant,
}

impl<'a> Repair<'a> {
    async fn begin(
        config: &Config,
        marker: Marker,
        identity: &identity::Identity,
        progress: &'a Progress,
    ) -> Result<Self> {
        let &identity::Identity { cluster_id, member_id, .. } = identity;
        let dir = config.wal_path();
        // Ignore an unreadable log here: the normal startup repairs or rejects it.
        let log = blocking(move || {
            Ok(wal::inspect(&dir, cluster_id, member_id.0, &mut |_, _, _| {}).ok())
        })
        .await?;
        let has_whole_log = log.as_ref().is_some_and(damage::is_whole);
        let purged_index = log.and_then(|log| log.purged).map_or(0, |id| id.index);
        let request = FetchStoreRequest {
            cluster_id,
            from: member_id.0,
            origin: origin::read(&config.member_dir())?,
            incarnation: spare::incarnation(config),
            purged_index: purged_index.max(marker.damage.purged_index),
            ..FetchStoreRequest::default()
        };
        Ok(Repair {
            fetcher: Fetcher { config: config.clone(), cluster_id, member_id },
            progress,
            marker,
            request,
            has_whole_log,
            recheck: Recheck::default(),
            next_recheck: Instant::now(),
            wanted: None,
            patches: Vec::new(),
            failed_transfers: 0,
            next_transfer: Instant::now(),
            next_log: Instant::now(),
        })
    }

    /// Retries until the store is repaired. Returns the fetched copies of damaged records, which are empty if
    /// the local files are intact or were replaced. `fruitless` counts earlier repairs that did not help.
    async fn run(mut self, fruitless: u32) -> Result<Vec<(RevKey, Bytes)>> {
        tracing::warn!(damage = %self.marker.damage, "repairing the store from another member");
        if fruitless > 0 {
            let step = format!(
                "waiting {:?} before repairing this member's damaged store again, because {} did not help",
                backoff(fruitless),
                counted(u64::from(fruitless), "repair")
            );
            tracing::warn!("{step}: check the disk and the memory of this member");
            self.progress.set_step(step);
            sleep(backoff(fruitless)).await;
        }
        let mut round = 0_u64;
        loop {
            let tries_own_files = fruitless < RECHECKS_MAX || round > 0;
            if tries_own_files && self.marker.damage.is_of_read && self.repair_own_files().await? {
                tracing::warn!(
                    fetched_records = self.patches.len(),
                    "the member's own files passed verification: continuing with them"
                );
                return Ok(self.patches);
            }
            round += 1;
            let awaits_records = self.wanted.is_some() && round < RECORD_ROUNDS;
            if !awaits_records && Instant::now() >= self.next_transfer && self.replace().await? {
                return Ok(Vec::new());
            }
            self.progress.set_step("waiting for the next attempt");
            sleep(RETRY).await;
        }
    }

    /// Verifies this member's store files again, and fetches intact copies of their damaged records from
    /// peers. Returns true if no record is missing afterwards.
    async fn repair_own_files(&mut self) -> Result<bool> {
        let started = Instant::now();
        if started >= self.next_recheck {
            self.progress.set_step("checking its own files");
            let config = self.fetcher.config.clone();
            let mut recheck = std::mem::take(&mut self.recheck);
            (self.wanted, self.recheck) = blocking(move || {
                let wanted = recheck
                    .run(&config.member_dir().join("store"), config.store.engine)
                    .inspect_err(
                        |error| tracing::debug!(%error, "the local files failed verification"),
                    );
                Ok((wanted.ok(), recheck))
            })
            .await?;
            self.next_recheck = Instant::now() + started.elapsed() * REST_FACTOR;
        }
        while let Some(wanted) = &mut self.wanted {
            let patched = BTreeSet::from_iter(self.patches.iter().map(|(key, _)| key));
            wanted.retain(|record| !patched.contains(&record.key));
            if wanted.is_empty() {
                return Ok(true);
            }
            let records = self.fetcher.fetch(wanted).await?;
            if records.is_empty() {
                break;
            }
            self.patches.extend(records);
        }
        Ok(false)
    }

    /// Asks the other members in turn until one starts to send its store, or this disk lacks room. Returns
    /// true if a store was installed.
    async fn replace(&mut self) -> Result<bool> {
        self.check_tries()?;
        let mut failures = Vec::new();
        let mut lacks_room = false;
        for peer in self.sources() {
            let error = match self.replace_from(&peer).await {
                Ok(()) => return Ok(true),
                Err(error @ Error::Start(StartError::Unrepairable(_))) => return Err(error),
                Err(error) => error,
            };
            lacks_room = is_lack_of_room(&error);
            if lacks_room && self.marker.owns_outvoted_folder {
                return Err(StartError::Unrepairable(format!(
                    "{}. It may hold the only copy of acknowledged writes, and there is no room to keep it \
                     beside a new one: {error}. Nothing was removed. Free some space, or move {} to \
                     DIR/member/store on another disk, where `kvutl snapshot save --data-dir=DIR` can \
                     read it. Then start the member again",
                    self.marker.damage,
                    self.fetcher.config.member_dir().join("store").display()
                ))
                .into());
            }
            if lacks_room {
                failures = vec![format!("{}: {error}", NotServingReason::LacksRoom.message())];
                break;
            }
            failures.push(format!("{}: {error}", peer.urls.join(",")));
            if Instant::now() < self.next_transfer {
                break;
            }
        }
        self.check_tries()?;
        self.report(failures.join("; "), lacks_room);
        Ok(false)
    }

    fn report(&mut self, failures: String, lacks_room: bool) {
        if Instant::now() >= self.next_log {
            self.next_log = Instant::now() + LOG_INTERVAL;
            let remedy = if lacks_room {
                "free some space on its disk, or enlarge it".to_owned()
            } else {
                let situation = remedies::Situation {
                    members: remedies::Members::InitialCluster,
                    has_whole_log: self.has_whole_log,
                    may_start: false,
                };
                let ways = remedies::ways_out(&self.fetcher.config, situation);
                format!(
                    "start a healthy member, and the repair resumes automatically. If there is none, stop \
                     this member. {ways}"
                )
            };
            tracing::error!(damage = %self.marker.damage, failures, "the store is not repaired, and nothing was removed: {remedy}");
        }
        *self.progress.last_failure.lock() = Some(failures);
    }

    /// Returns the other members in the order in which to ask them for their store. Each attempt starts with
    /// a different member, in case the previous one sent a bad store.
    fn sources(&self) -> Vec<Peer> {
        let mut peers = spare::peers(&self.fetcher.config);
        let repairs = Checks::load(&self.fetcher.config).repairs as usize;
        let first = (repairs + self.failed_transfers as usize) % peers.len().max(1);
        peers.rotate_left(first);
        peers
    }

    fn check_tries(&self) -> Result<()> {
        if self.marker.repairs < REPAIRS_MAX {
            return Ok(());
        }
        Err(StartError::Unrepairable(format!(
            "the disk of this member is bad: {REPAIRS_MAX} downloaded stores in a row failed \
             verification, the last because {}; replace the disk and the member, or remove {} to try again",
            self.marker.damage,
            Marker::path(&self.fetcher.config).display()
        )).into())
    }

    /// Returns the bytes that a download must leave free. A store that is set aside frees no space, so the
    /// member would otherwise start on a full disk.
    fn reserve(&self) -> Result<u64> {
        if !self.marker.owns_outvoted_folder {
            return Ok(0);
        }
        let path = self.fetcher.config.member_dir();
        space::store_reserve(&path).map_err(|source| Error::Io { path, source })
    }

    async fn replace_from(&mut self, peer: &Peer) -> Result<()> {
        let begun = OnceLock::new();
        let download = Download {
            config: &self.fetcher.config,
            peer,
            request: self.request,
            reserve: self.reserve()?,
            on_progress: &|bytes, total| {
                begun.get_or_init(Instant::now);
                let total = total.map(|total| format!(" of about {}", size(total)));
                self.progress.set_step(format!(
                    "it has received {}{}",
                    size(bytes),
                    total.unwrap_or_default()
                ));
            },
        };
        let replaced = match download.run().await {
            Ok((replacement, position)) => self.install(replacement, position).await,
            Err(error) => Err(error),
        };
        if replaced.is_ok() {
            tracing::info!(from = peer.urls.join(","), "replaced the damaged store");
        } else if let Some(begun) = begun.get() {
            // Back off, so that a transfer that keeps failing does not keep the other members busy.
            let pause = backoff(self.failed_transfers).max(begun.elapsed() / 2);
            self.next_transfer = Instant::now() + pause.min(BACKOFF_MAX);
            self.failed_transfers += 1;
        }
        replaced
    }

    async fn install(&mut self, replacement: Replacement, position: Position) -> Result<()> {
        self.progress.set_step("verifying the downloaded store");
        // A failed installation may have changed the local files, so the last check no longer applies.
        self.wanted = None;
        let config = self.fetcher.config.clone();
        let mut marker = self.marker.clone();
        self.marker = blocking(move || {
            marker.repairs += 1;
            match replacement.check(&position) {
                Ok(()) => {
                    if marker.owns_outvoted_folder {
                        outvoted::set_aside(&config, &replacement.path())?;
                    }
                    replacement.install()?;
                    marker.is_replaced = true;
                }
                Err(error @ kvd_mvcc::Error::Corrupt { .. }) => {
                    marker.damage.detail = error.to_string()
                }
                Err(error) => return Err(error.into()),
            }
            marker.save(&config).map(|()| marker)
        })
        .await?;
        if !self.marker.is_replaced {
            return Err(Error::Unavailable(
                "the downloaded store failed verification on this member's disk",
            ));
        }
        Ok(())
    }
}

fn is_lack_of_room(error: &Error) -> bool {
    match error {
        Error::Store(kvd_mvcc::Error::NoRoom { .. }) => true,
        Error::Store(kvd_mvcc::Error::Io { source, .. }) | Error::Io { source, .. } => {
            matches!(source.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded)
        }
        _ => false,
    }
}
