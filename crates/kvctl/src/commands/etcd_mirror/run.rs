//! mirror run: replays kvd's revisions into etcd until etcd takes over.
//!
//! After every interruption the mirror starts as it does after a crash: it reads etcd's revision, compares
//! the histories, and watches from the next revision. Renewals run beside all of this.

use std::time::Duration;

use kvd_client::pb::{AlarmMember, AlarmType};
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::{
    Cluster, ClusterContext as _, ClusterIdentity, StepError, StepResult, check_cluster_pair,
    fatal, warning,
};
use super::fence::{self, Stage};
use super::history::{self, Comparison, OnDisconnect, RevisionFeed};
use super::leases;
use super::replay::{ReplayOutcome, replay};
use crate::commands::silence::notify;
use crate::failure::Failure;

const LIMITATIONS_NOTICE: &str = "The mirror copies v3 keys, leases and compactions. It cannot copy v2 keys, \
    quotas, rate limits, or changes to users and roles after the snapshot. A v2 write stops the mirror.";
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The shortest and longest retry pause while the mirror waits for the operator. Each attempt hashes both
/// stores, so the pause is [`BLOCKED_PAUSE_FACTOR`] times the duration of the last comparison.
const BLOCKED_PAUSE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
const BLOCKED_PAUSE_FACTOR: u32 = 10;
/// For this long into an outage, the mirror assumes that etcd may have applied the revision that was in
/// flight.
const IN_FLIGHT_WAIT: Duration = Duration::from_secs(30);
/// The interval between checks of leases, compactions and alarms.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// Shortest time between two comparisons. etcd may apply no writes while it hashes, so the time is also at
/// least [`VERIFY_INTERVAL_FACTOR`] times the duration of the last comparison.
const VERIFY_INTERVAL: Duration = Duration::from_secs(30);
const VERIFY_INTERVAL_FACTOR: u32 = 100;
/// If etcd advances unexpectedly this often, a second mirror must be running. A delayed transaction explains
/// only one such event.
const OVERTAKEN_MAX: u32 = 3;

/// Mirrors kvd, and guards it after a handover. Returns only with the reason why it cannot continue.
pub(super) async fn mirror(kvd: &Cluster, etcd: &Cluster) -> Result<(), Failure> {
    notify(LIMITATIONS_NOTICE);
    let mut log = StatusPrinter::default();
    // Nothing is renewed until either cluster shows that the mirror is needed. Otherwise a forgotten mirror
    // would keep all leases alive in an etcd that has taken over.
    let identity = tokio::select! {
        identity = wait_for_identity(kvd, &mut log) => identity?,
        () = leases::wait_for_marker(etcd) => ClusterIdentity::default(),
    };
    let mut mirror = Mirror {
        kvd: kvd.clone(),
        etcd,
        identity,
        log,
        revision: 0,
        verified: None,
        verify_at: Instant::now(),
        compacted: 1,
        overtaken_count: 0,
        is_pausing: false,
        is_blocked: false,
        verify_duration: None,
        outage: None,
        ended_leases: (0, Vec::new()),
    };
    let alarm = tokio::select! {
        failure = leases::keep_alive(etcd, |_| true) => return Err(failure),
        failure = keep_verifying_endpoints(etcd) => return Err(failure),
        handover = mirror.run(kvd) => handover?,
    };
    let recheck = async {
        // A mirror that starts after the handover has not seen whether the fence has held.
        if mirror.verify_duration.is_none()
            && let Err(error) = history::check_handover(&mirror.kvd, etcd).await
        {
            notify(&warning(&error.into()));
        }
        std::future::pending().await
    };
    tokio::select! {
        failure = fence::guard(&mirror.kvd, etcd, mirror.identity.cluster_id, alarm) => Err(failure),
        never = recheck => never,
    }
}

async fn wait_for_identity(kvd: &Cluster, log: &mut StatusPrinter) -> StepResult<ClusterIdentity> {
    loop {
        match kvd.identity().await {
            Err(StepError::Retry(reason)) => {
                log.wait(&format!("{reason}. Until kvd responds, leases in etcd can expire."))
                    .await;
            }
            identity => return identity,
        }
    }
}

async fn keep_verifying_endpoints(etcd: &Cluster) -> Failure {
    loop {
        if let Err(failure) = etcd.verify_endpoints().await {
            return failure;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Prints the state of the mirror, without repeating itself.
#[derive(Default)]
struct StatusPrinter {
    last_line: String,
}

impl StatusPrinter {
    fn print(&mut self, line: String) {
        if line != self.last_line {
            notify(&line);
            self.last_line = line;
        }
    }

    async fn wait(&mut self, reason: &str) {
        self.print(format!("Waiting for {reason}"));
        sleep(RETRY_PAUSE).await;
    }
}

struct Mirror<'s> {
    kvd: Cluster,
    etcd: &'s Cluster,
    /// kvd's members, as last seen. Empty until kvd has answered.
    identity: ClusterIdentity,
    log: StatusPrinter,
    /// The revision that etcd is known to have. 0 until etcd has answered.
    revision: i64,
    /// The last revision at which the hashes were equal.
    verified: Option<i64>,
    verify_at: Instant,
    /// The last compaction that was copied.
    compacted: i64,
    /// How often etcd's revision has changed unexpectedly since the last outage.
    overtaken_count: u32,
    /// True if a go-back has fenced kvd, but has not completed the handover.
    is_pausing: bool,
    /// True from an error that needs the operator until the mirror makes progress.
    is_blocked: bool,
    /// The duration of the last comparison.
    verify_duration: Option<Duration>,
    /// Since when etcd is unreachable, and the highest revision that it can have confirmed.
    outage: Option<(Instant, i64)>,
    /// Leases that only etcd has, and the revision of kvd by which their keys are deleted.
    ended_leases: (i64, Vec<i64>),
}

impl Mirror<'_> {
    /// Mirrors, restarting after each interruption, until the handover is complete. Returns the alarm that
    /// marks the handover.
    async fn run(&mut self, configured_kvd: &Cluster) -> Result<AlarmMember, Failure> {
        loop {
            let session = async {
                if let Some(alarm) = self.locate(configured_kvd).await? {
                    return Ok(Some(alarm));
                }
                self.follow().await.map(|()| None)
            };
            match session.await {
                Ok(Some(alarm)) => {
                    if let Some(direct) = configured_kvd.bypass_load_balancer(&self.identity).await
                    {
                        self.kvd = direct;
                    }
                    return Ok(alarm);
                }
                Ok(None) => self.overtaken_count += 1,
                Err(StepError::Retry(reason)) => {
                    self.overtaken_count = 0;
                    self.log.wait(&reason).await;
                }
                Err(StepError::Blocked(failure)) => {
                    self.overtaken_count = 0;
                    self.is_blocked = true;
                    self.log.print(format!(
                        "{} Until then the mirror copies nothing, but keeps retrying, and renews the \
                         leases if etcd allows it.",
                        warning(&failure)
                    ));
                    let pause = self.verify_duration.unwrap_or_default() * BLOCKED_PAUSE_FACTOR;
                    sleep(pause.clamp(BLOCKED_PAUSE.0, BLOCKED_PAUSE.1)).await;
                }
                Err(StepError::Fatal(failure)) => return Err(failure),
            }
        }
    }

    /// Finds both clusters and reads etcd's revision. Returns the alarm of the handover if kvd has it.
    async fn locate(&mut self, configured_kvd: &Cluster) -> StepResult<Option<AlarmMember>> {
        // Read before the alarms, so that a write after a handover is not mistaken for a divergence.
        let revision = match self.etcd.revision().await {
            Ok(revision) => revision,
            Err(error) => return Err(self.detect_compacted_gap().await.unwrap_or(error)),
        };
        self.outage = None;
        if self.revision == 0 {
            self.revision = revision;
        }
        self.kvd = match configured_kvd.revision().await {
            Ok(_) => configured_kvd.clone(),
            Err(error) => match configured_kvd.bypass_load_balancer(&self.identity).await {
                Some(direct) => direct,
                // One revision may have been in flight. More mean that etcd has replaced a lost kvd.
                None if revision > self.revision + 1 => {
                    return Err(history::diverged(format!(
                        "etcd went from revision {} to {revision} while kvd was unreachable",
                        self.revision
                    )));
                }
                None => return Err(error),
            },
        };
        self.identity = self.kvd.identity().await?;
        let alarm = fence::alarm(self.etcd.identity().await?.cluster_id, Stage::HandedOver);
        if fence::is_raised(&self.kvd, &alarm).await? {
            return Ok(Some(alarm));
        }
        check_cluster_pair(&self.kvd, self.etcd).await?;
        self.revision = revision;
        Ok(None)
    }

    /// Returns an error if kvd has compacted revisions that the unreachable etcd lacks. Returns `None` if it
    /// has not, or cannot be asked.
    async fn detect_compacted_gap(&mut self) -> Option<StepError> {
        // An etcd that has never answered cannot be ahead of kvd.
        let highest =
            if self.revision == 0 { self.kvd.revision().await.ok()? } else { self.revision };
        if self.revision == 0 && self.outage.is_none() {
            let oldest = history::oldest_revision(&self.kvd, 1).await.ok()?;
            if oldest > 1 {
                notify(&format!(
                    "kvd's history begins at revision {oldest}. If etcd stopped before that \
                     revision, its copy is lost. Start etcd to find out."
                ));
            }
        }
        let (since, highest) = *self.outage.get_or_insert((Instant::now(), highest));
        let oldest = history::oldest_revision(&self.kvd, highest).await.ok()?;
        let in_flight = i64::from(since.elapsed() < IN_FLIGHT_WAIT);
        (oldest > highest + in_flight).then(|| {
            history::needs_restore(format!(
                "etcd is unavailable and has confirmed no revision after {highest}, but kvd has compacted \
                 the revisions before {oldest}"
            ))
        })
    }

    /// Replays revisions. Returns when the state of the clusters must be read again.
    async fn follow(&mut self) -> StepResult {
        self.verified = None;
        self.verify_at = Instant::now();
        self.compacted = 1;
        self.ended_leases = (0, Vec::new());
        if let Comparison::Compacted(oldest) = self.verify().await? {
            return Err(history::needs_restore(format!(
                "etcd is at revision {}, but kvd has compacted the revisions before {oldest}",
                self.revision
            )));
        }
        if self.overtaken_count >= OVERTAKEN_MAX {
            return Err(fatal(
                "another mirror is writing to this etcd",
                "Run only one mirror per etcd cluster.",
            ));
        }
        let mut feed = RevisionFeed::after(&self.kvd, self.revision, OnDisconnect::Abort).await?;
        let mut upkeep_at = Instant::now();
        let mut report_at = Instant::now();
        loop {
            if Instant::now() >= upkeep_at {
                let Some(kvd_revision) = self.sync_leases_and_compactions().await? else {
                    return Ok(());
                };
                if kvd_revision > self.revision {
                    feed.request_progress().await?;
                } else {
                    self.is_blocked = false;
                }
                if Instant::now() >= report_at && !self.is_blocked {
                    self.report(kvd_revision);
                    report_at = Instant::now() + REPORT_INTERVAL;
                }
                upkeep_at = Instant::now() + UPKEEP_INTERVAL;
            }
            tokio::select! {
                filled = feed.fill() => filled?,
                () = sleep_until(upkeep_at) => {}
            }
            if let Some(revision) = feed.pop() {
                match replay(&self.kvd, self.etcd, &revision).await? {
                    ReplayOutcome::Applied => self.revision = revision.number,
                    ReplayOutcome::Overtaken => return Ok(()),
                }
                self.is_blocked = false;
            }
            if Instant::now() >= self.verify_at {
                self.verify().await?;
            }
        }
    }

    async fn verify(&mut self) -> StepResult<Comparison> {
        let started = Instant::now();
        let comparison = history::compare(&self.kvd, self.etcd, self.revision).await?;
        self.verify_duration = Some(started.elapsed());
        self.kvd.has_accepted_user.set(true);
        self.etcd.has_accepted_user.set(true);
        if comparison == Comparison::Equal {
            self.verified = Some(self.revision);
            self.verify_at =
                Instant::now() + VERIFY_INTERVAL.max(started.elapsed() * VERIFY_INTERVAL_FACTOR);
        }
        Ok(comparison)
    }

    fn report(&mut self, kvd_revision: i64) {
        let revision = self.revision;
        let hashes = match self.verified {
            Some(verified) => format!("hashes equal at revision {verified}"),
            None => "hashes not compared yet".to_owned(),
        };
        let lag = kvd_revision - revision;
        let mut line =
            format!("mirroring: revision {revision} of {kvd_revision}, {lag} behind, {hashes}");
        if self.is_pausing {
            line += ". kvd rejects writes until `kvctl mirror go-back` has finished: if that command was \
                     interrupted, run it again";
        }
        self.log.print(line);
    }

    /// Copies leases and compactions. Returns kvd's revision, or `None` if the state of the clusters must be
    /// read again.
    async fn sync_leases_and_compactions(&mut self) -> StepResult<Option<i64>> {
        let kvd = &self.kvd;
        let etcd = self.etcd;
        let etcd_leases = leases::list(etcd, &etcd.client).await?;
        let mut kvd_leases = leases::list(kvd, &kvd.client).await?;
        let kvd_revision = kvd.revision().await?;
        if etcd.revision().await? != self.revision || kvd_revision < self.revision {
            return Ok(None);
        }
        // Listing alarms writes to kvd's log, so the status is asked first.
        let errors = kvd.client.any_status().await.on_cluster(kvd)?.errors;
        let corrupt = AlarmType::Corrupt.as_str_name();
        self.is_pausing = false;
        if errors.iter().any(|error| error.contains(corrupt)) {
            let cluster_id = etcd.identity().await?.cluster_id;
            let alarms = kvd.client.alarm_list().await.on_cluster(kvd)?.alarms;
            if alarms.contains(&fence::alarm(cluster_id, Stage::HandedOver)) {
                return Ok(None);
            }
            self.is_pausing = alarms.contains(&fence::alarm(cluster_id, Stage::Pausing));
        }
        // A go-back revokes the marker, like every lease that kvd does not have.
        if !self.is_pausing {
            kvd_leases.insert(leases::MARKER_LEASE);
        }
        let missing = kvd_leases.difference(&etcd_leases).copied();
        leases::for_each(missing, |id| leases::copy(kvd, etcd, id)).await?;
        // Revoke only leases found in an earlier round. A newer lease could belong to a client that has just
        // moved to etcd.
        let (deleted_by, ended) = &self.ended_leases;
        if self.revision >= *deleted_by {
            leases::for_each(ended.iter().copied(), |id| async move {
                // The member that listed kvd's leases may have lagged.
                if leases::granted_ttl(kvd, id).await?.is_none() {
                    leases::revoke_if_empty(etcd, id).await?;
                }
                Ok(())
            })
            .await?;
            let unmatched = etcd_leases.difference(&kvd_leases);
            self.ended_leases = (kvd_revision, unmatched.copied().collect());
        }
        let oldest = history::oldest_revision(kvd, self.compacted).await?;
        if oldest > self.compacted && oldest <= self.revision {
            history::compact(etcd, oldest, false).await?;
            self.compacted = oldest;
        }
        Ok(Some(kvd_revision))
    }
}
