//! `mirror run`: replays kvd's revisions into etcd until etcd takes over.
//!
//! The mirror resumes in the same way after any interruption, including a crash: it reads etcd's revision,
//! compares the histories, and watches kvd from the next revision. Leases are renewed concurrently
//! throughout.

use std::time::Duration;

use kvd_api::alarm::ReportedAlarm;
use kvd_client::pb::{AlarmMember, AlarmType};
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::{
    Cluster, ClusterIdentity, ClusterResultExt as _, MirrorError, MirrorResult,
    check_source_and_destination, fatal_error, format_warning,
};
use super::fence::{self, HandoverStage};
use super::history::{self, HashComparison, OnDisconnect, RevisionFeed};
use super::leases;
use super::replay::{ReplayOutcome, replay_revision};
use crate::commands::outage::notify;
use crate::failure::Failure;

const MIRROR_LIMITATIONS_NOTICE: &str = "The mirror copies v3 keys, leases and compactions. It cannot copy \
    v2 keys, quotas, rate limits, or changes to users and roles after the snapshot. A v2 write stops the \
    mirror.";
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The shortest and longest pause between retries after an error that only the operator can fix. Each retry
/// hashes both stores, so within these bounds, pause = last hashing time * [`OPERATOR_WAIT_FACTOR`].
const OPERATOR_WAIT_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(30));
const OPERATOR_WAIT_FACTOR: u32 = 10;
/// The mirror assumes for this long that etcd has applied a transaction that was in flight when etcd became
/// unreachable. Meanwhile, etcd counts as one revision ahead of the last revision it confirmed.
const IN_FLIGHT_TXN_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// The interval between checks of leases, compactions and alarms.
const LEASE_SYNC_INTERVAL: Duration = Duration::from_secs(1);
const PROGRESS_REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The minimum interval between comparisons of kvd's and etcd's hashes. Hashing may block etcd's writes, so
/// the interval is also at least [`HASH_CHECK_INTERVAL_FACTOR`] times the duration of the last comparison.
const HASH_CHECK_INTERVAL_MIN: Duration = Duration::from_secs(30);
const HASH_CHECK_INTERVAL_FACTOR: u32 = 100;
/// If etcd's revision advances unexpectedly this many times, the mirror concludes that a second mirror is
/// writing to etcd. A single unexpected advance may just be this mirror's own delayed transaction.
const UNEXPECTED_ETCD_WRITES_MAX: u32 = 3;

/// Copies kvd's writes to etcd until etcd takes over, and then keeps kvd read-only. Returns only on a fatal
/// error.
pub(super) async fn mirror(kvd: &Cluster, etcd: &Cluster) -> Result<(), Failure> {
    notify(MIRROR_LIMITATIONS_NOTICE);
    let mut printer = StatusPrinter::default();
    // Do not renew etcd's leases until kvd responds, or etcd's marker lease shows that etcd is still a copy
    // of kvd. If clients have already moved to etcd, a forgotten mirror process would keep their leases alive
    // forever.
    let identity = tokio::select! {
        identity = wait_for_cluster_identity(kvd, &mut printer) => identity?,
        () = leases::wait_for_marker_lease(etcd) => ClusterIdentity::default(),
    };
    let mut mirror = Mirror {
        kvd: kvd.clone(),
        etcd,
        identity,
        printer,
        revision: 0,
        verified_revision: None,
        next_verify_at: Instant::now(),
        compacted_revision: 1,
        unexpected_revision_count: 0,
        is_handing_over: false,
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
        // If this process started after etcd took over, it has never compared the clusters. Check that kvd
        // has no writes that etcd lacks.
        if mirror.verify_duration.is_none()
            && let Err(error) = history::check_no_writes_lost(&mirror.kvd, etcd).await
        {
            notify(&format_warning(&error.into()));
        }
        std::future::pending().await
    };
    let kvd_id = mirror.identity.cluster_id;
    tokio::select! {
        failure = fence::keep_kvd_read_only(&mirror.kvd, etcd, kvd_id, alarm) => Err(failure),
        never = recheck => never,
    }
}

async fn wait_for_cluster_identity(
    kvd: &Cluster,
    printer: &mut StatusPrinter,
) -> MirrorResult<ClusterIdentity> {
    loop {
        match kvd.identity().await {
            Err(MirrorError::Retry(reason)) => {
                printer
                    .announce_wait_and_sleep(&format!(
                        "{reason}. Until kvd responds, leases in etcd can expire."
                    ))
                    .await;
            }
            identity => return identity,
        }
    }
}

async fn keep_verifying_endpoints(etcd: &Cluster) -> Failure {
    loop {
        if let Err(failure) = etcd.restrict_to_verified_endpoints().await {
            return failure;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Prints the state of the mirror, skipping a line that equals the previous one.
#[derive(Default)]
struct StatusPrinter {
    last_line: String,
}

impl StatusPrinter {
    fn print(&mut self, status_line: String) {
        if status_line != self.last_line {
            notify(&status_line);
            self.last_line = status_line;
        }
    }

    async fn announce_wait_and_sleep(&mut self, reason: &str) {
        self.print(format!("Waiting for {reason}"));
        sleep(RETRY_PAUSE).await;
    }
}

struct Mirror<'s> {
    kvd: Cluster,
    etcd: &'s Cluster,
    /// kvd's cluster ID and member URLs, as last seen. Empty until kvd has answered.
    identity: ClusterIdentity,
    printer: StatusPrinter,
    /// The revision that etcd is known to have. 0 until etcd has answered.
    revision: i64,
    /// The last revision at which kvd's and etcd's history hashes were equal.
    verified_revision: Option<i64>,
    next_verify_at: Instant,
    /// The revision of kvd's last compaction that was repeated in etcd.
    compacted_revision: i64,
    /// The number of times that etcd's revision has changed unexpectedly since the last outage.
    unexpected_revision_count: u32,
    /// True if `mirror go-back` has made kvd read-only, but has not completed the handover to etcd.
    is_handing_over: bool,
    /// Set by an error that the operator must fix, and cleared when the mirror makes progress again.
    is_blocked: bool,
    /// The duration of the last comparison of kvd's and etcd's hashes, or `None` before the first comparison.
    verify_duration: Option<Duration>,
    /// `Some` while etcd is unreachable. Holds the start of the outage, and the highest revision that etcd
    /// can have confirmed before it.
    outage: Option<(Instant, i64)>,
    /// Leases waiting to be revoked in etcd, as `(revision, lease IDs)`. They no longer existed in kvd at
    /// that revision, so their keys are gone from etcd too once etcd reaches it.
    ended_leases: (i64, Vec<i64>),
}

impl Mirror<'_> {
    /// Copies kvd's writes to etcd, resuming after each interruption, until `mirror go-back` switches over to
    /// etcd. Returns the alarm that then keeps kvd read-only.
    async fn run(&mut self, configured_kvd: &Cluster) -> Result<AlarmMember, Failure> {
        loop {
            let session = async {
                if let Some(alarm) = self.connect_and_detect_handover(configured_kvd).await? {
                    return Ok(Some(alarm));
                }
                self.replay_revisions().await.map(|()| None)
            };
            match session.await {
                Ok(Some(alarm)) => {
                    if let Some(direct_kvd) =
                        configured_kvd.bypass_load_balancer(&self.identity).await
                    {
                        self.kvd = direct_kvd;
                    }
                    return Ok(alarm);
                }
                Ok(None) => self.unexpected_revision_count += 1,
                Err(MirrorError::Retry(reason)) => {
                    self.unexpected_revision_count = 0;
                    self.printer.announce_wait_and_sleep(&reason).await;
                }
                Err(MirrorError::Blocked(failure)) => {
                    self.unexpected_revision_count = 0;
                    self.is_blocked = true;
                    self.printer.print(format!(
                        "{} Until then the mirror copies nothing, but keeps retrying, and renews the \
                         leases if etcd allows it.",
                        format_warning(&failure)
                    ));
                    let pause = self.verify_duration.unwrap_or_default() * OPERATOR_WAIT_FACTOR;
                    sleep(pause.clamp(OPERATOR_WAIT_RANGE.0, OPERATOR_WAIT_RANGE.1)).await;
                }
                Err(MirrorError::Fatal(failure)) => return Err(failure),
            }
        }
    }

    /// Contacts both clusters and reads etcd's revision. If clients have already been told to move to etcd,
    /// returns the alarm that keeps kvd read-only.
    async fn connect_and_detect_handover(
        &mut self,
        configured_kvd: &Cluster,
    ) -> MirrorResult<Option<AlarmMember>> {
        // The order matters: read etcd's revision first, and then check whether clients have been moved to
        // etcd (an alarm in kvd records that). In the opposite order, the move could happen between the two
        // reads, and the clients' first writes to etcd would be reported as an error.
        let revision = match self.etcd.revision().await {
            Ok(revision) => revision,
            Err(error) => {
                return Err(self.detect_compaction_gap().await.unwrap_or(error));
            }
        };
        self.outage = None;
        if self.revision == 0 {
            self.revision = revision;
        }
        self.kvd = match configured_kvd.revision().await {
            Ok(_) => configured_kvd.clone(),
            Err(error) => match configured_kvd.bypass_load_balancer(&self.identity).await {
                Some(direct_kvd) => direct_kvd,
                // etcd may be one revision ahead, if the mirror's last transaction was applied but not
                // confirmed. If it is further ahead, clients are writing to etcd, probably because kvd is
                // lost.
                None if revision > self.revision + 1 => {
                    return Err(history::divergence_error(format!(
                        "etcd went from revision {} to {revision} while kvd was unreachable",
                        self.revision
                    )));
                }
                None => return Err(error),
            },
        };
        self.identity = self.kvd.identity().await?;
        let alarm = fence::handover_alarm(
            self.etcd.identity().await?.cluster_id,
            HandoverStage::HandedOver,
        );
        if fence::is_alarm_raised(&self.kvd, &alarm).await? {
            return Ok(Some(alarm));
        }
        check_source_and_destination(&self.kvd, self.etcd).await?;
        self.revision = revision;
        Ok(None)
    }

    /// Called while etcd is unreachable. Returns an error if etcd can never catch up, because kvd has
    /// compacted revisions that were not copied. Returns `None` otherwise, or if kvd does not respond.
    async fn detect_compaction_gap(&mut self) -> Option<MirrorError> {
        // If etcd has never answered, use kvd's revision as an upper bound on etcd's.
        let etcd_revision_max =
            if self.revision == 0 { self.kvd.revision().await.ok()? } else { self.revision };
        if self.revision == 0 && self.outage.is_none() {
            let oldest = history::oldest_readable_revision(&self.kvd, 1).await.ok()?;
            if oldest > 1 {
                notify(&format!(
                    "kvd's history begins at revision {oldest}. If etcd stopped before that \
                     revision, its copy is lost. Start etcd to find out."
                ));
            }
        }
        let (outage_start, etcd_revision_max) =
            *self.outage.get_or_insert((Instant::now(), etcd_revision_max));
        let oldest_readable =
            history::oldest_readable_revision(&self.kvd, etcd_revision_max).await.ok()?;
        let in_flight_count = i64::from(outage_start.elapsed() < IN_FLIGHT_TXN_GRACE_PERIOD);
        (oldest_readable > etcd_revision_max + in_flight_count).then(|| {
            history::etcd_needs_restore_error(format!(
                "etcd is unavailable and has confirmed no revision after {etcd_revision_max}, but kvd has \
                 compacted the revisions before {oldest_readable}"
            ))
        })
    }

    /// Copies kvd's revisions to etcd. Returns `Ok` if either cluster is at an unexpected revision or etcd
    /// has taken over, so that the caller reads the state of both clusters again.
    async fn replay_revisions(&mut self) -> MirrorResult {
        self.verified_revision = None;
        self.next_verify_at = Instant::now();
        self.compacted_revision = 1;
        self.ended_leases = (0, Vec::new());
        if let HashComparison::Compacted(oldest_readable) = self.compare_hashes().await? {
            return Err(history::etcd_needs_restore_error(format!(
                "etcd is at revision {}, but kvd has compacted the revisions before {oldest_readable}",
                self.revision
            )));
        }
        if self.unexpected_revision_count >= UNEXPECTED_ETCD_WRITES_MAX {
            return Err(fatal_error(
                "another mirror is writing to this etcd",
                "Run only one mirror per etcd cluster.",
            ));
        }
        let mut feed =
            RevisionFeed::watch_after(&self.kvd, self.revision, OnDisconnect::Abort).await?;
        let mut next_upkeep_at = Instant::now();
        let mut next_report_at = Instant::now();
        loop {
            if Instant::now() >= next_upkeep_at {
                let Some(kvd_revision) = self.sync_leases_and_compactions().await? else {
                    return Ok(());
                };
                if kvd_revision > self.revision {
                    feed.request_progress().await?;
                } else {
                    self.is_blocked = false;
                }
                if Instant::now() >= next_report_at && !self.is_blocked {
                    self.print_progress(kvd_revision);
                    next_report_at = Instant::now() + PROGRESS_REPORT_INTERVAL;
                }
                next_upkeep_at = Instant::now() + LEASE_SYNC_INTERVAL;
            }
            tokio::select! {
                wait_result = feed.wait_for_revision() => wait_result?,
                () = sleep_until(next_upkeep_at) => {}
            }
            if let Some(revision) = feed.pop() {
                match replay_revision(&self.kvd, self.etcd, &revision).await? {
                    ReplayOutcome::Applied => self.revision = revision.number,
                    ReplayOutcome::UnexpectedRevision => return Ok(()),
                }
                self.is_blocked = false;
            }
            if Instant::now() >= self.next_verify_at {
                self.compare_hashes().await?;
            }
        }
    }

    async fn compare_hashes(&mut self) -> MirrorResult<HashComparison> {
        let started = Instant::now();
        let comparison = history::compare_histories(&self.kvd, self.etcd, self.revision).await?;
        self.verify_duration = Some(started.elapsed());
        self.kvd.has_accepted_login.set(true);
        self.etcd.has_accepted_login.set(true);
        if comparison == HashComparison::Equal {
            self.verified_revision = Some(self.revision);
            self.next_verify_at = Instant::now()
                + HASH_CHECK_INTERVAL_MIN.max(started.elapsed() * HASH_CHECK_INTERVAL_FACTOR);
        }
        Ok(comparison)
    }

    fn print_progress(&mut self, kvd_revision: i64) {
        let revision = self.revision;
        let hash_status = match self.verified_revision {
            Some(verified_revision) => format!("hashes equal at revision {verified_revision}"),
            None => "hashes not compared yet".to_owned(),
        };
        let lag = kvd_revision - revision;
        let mut status_line = format!(
            "mirroring: revision {revision} of {kvd_revision}, {lag} behind, {hash_status}"
        );
        if self.is_handing_over {
            status_line += ". kvd rejects writes until `kvctl mirror go-back` has finished: if that command was \
                     interrupted, run it again";
        }
        self.printer.print(status_line);
    }

    /// Copies kvd's leases and compactions to etcd, and returns kvd's revision. Returns `None` instead if
    /// either cluster is at an unexpected revision, or if etcd has taken over.
    async fn sync_leases_and_compactions(&mut self) -> MirrorResult<Option<i64>> {
        let kvd = &self.kvd;
        let etcd = self.etcd;
        let etcd_leases = leases::list_leases(etcd, &etcd.client).await?;
        let mut kvd_leases = leases::list_leases(kvd, &kvd.client).await?;
        let kvd_revision = kvd.revision().await?;
        if etcd.revision().await? != self.revision || kvd_revision < self.revision {
            return Ok(None);
        }
        // Look for alarms in the member's status first, because listing the alarms adds an entry to kvd's
        // Raft log.
        let errors = kvd.client.any_status().await.map_cluster_err(kvd)?.errors;
        self.is_handing_over = false;
        if errors
            .iter()
            .filter_map(|error| ReportedAlarm::parse(error))
            .any(|alarm| alarm.is(AlarmType::Corrupt))
        {
            let cluster_id = etcd.identity().await?.cluster_id;
            let alarms = kvd.client.alarm_list().await.map_cluster_err(kvd)?.alarms;
            if alarms.contains(&fence::handover_alarm(cluster_id, HandoverStage::HandedOver)) {
                return Ok(None);
            }
            self.is_handing_over =
                alarms.contains(&fence::handover_alarm(cluster_id, HandoverStage::Pausing));
        }
        // While etcd is only a copy of kvd, it holds a marker lease that says so. Add that lease to the set
        // that is copied to etcd, unless `mirror go-back` is switching over to etcd and revoking the marker.
        if !self.is_handing_over {
            kvd_leases.insert(leases::MIRROR_MARKER_LEASE_ID);
        }
        let missing_leases = kvd_leases.difference(&etcd_leases).copied();
        leases::for_each_lease(missing_leases, |id| leases::copy_lease(kvd, etcd, id)).await?;
        // Revoke the leases that exist in etcd but not in kvd, but only those that an earlier call has
        // already seen. A newer lease could belong to a client that has just moved to etcd.
        let (ended_by_revision, ended_ids) = &self.ended_leases;
        if self.revision >= *ended_by_revision {
            leases::for_each_lease(ended_ids.iter().copied(), |id| async move {
                // Confirm that the lease has ended, because the member that listed kvd's leases may have
                // lagged.
                if leases::granted_ttl(kvd, id).await?.is_none() {
                    leases::try_revoke_keyless_lease(etcd, id).await?;
                }
                Ok(())
            })
            .await?;
            let etcd_only_leases = etcd_leases.difference(&kvd_leases);
            self.ended_leases = (kvd_revision, etcd_only_leases.copied().collect());
        }
        let oldest_readable =
            history::oldest_readable_revision(kvd, self.compacted_revision).await?;
        if oldest_readable > self.compacted_revision && oldest_readable <= self.revision {
            history::compact(etcd, oldest_readable, false).await?;
            self.compacted_revision = oldest_readable;
        }
        Ok(Some(kvd_revision))
    }
}
