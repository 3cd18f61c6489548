//! `mirror go-back`: makes kvd read-only ("fences" it), waits until etcd has all of kvd's data, and tells the
//! operator to move the clients to etcd.
//!
//! To keep the write pause short, both histories are hashed and compared before kvd is fenced. Later
//! revisions are compared change by change as they arrive. Comparing only revision numbers would miss a write
//! that a client made directly to etcd.
//!
//! A repeated `go-back` can check for missed writes until etcd compacts the revision of the handover.

use std::time::Duration;

use kvd_client::pb::{AlarmMember, AlarmType};
use tokio::time::{Instant, sleep, timeout};

use super::cluster::{
    Cluster, ClusterResultExt as _, ETCD_CORRUPT_ALARM_REMEDY, MirrorError, MirrorResult,
    check_source_and_destination, fatal_error,
};
use super::fence::{self, HandoverStage};
use super::history::{self, HashComparison, OnDisconnect, RevisionFeed};
use super::leases;
use super::users::{self, PasswordComparisonMode};
use crate::args::GoBackArgs;
use crate::commands::child::SignalListener;
use crate::commands::outage::notify;
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

/// The time that etcd gets to catch up once kvd is read-only. After that, the handover is aborted and kvd
/// accepts writes again.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum replication lag at which the switch to etcd may start. kvd stays writable until etcd is this
/// close.
const ETCD_LAG_MAX: Duration = Duration::from_millis(500);
/// The total time allowed for `mirror run` to show that it is running and to bring etcd up to date.
const MIRROR_CATCH_UP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a failed operation is retried while a cluster is unavailable.
const RETRY_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_PAUSE: Duration = Duration::from_millis(100);

const STILL_READ_ONLY_ADVICE: &str = "kvd may still be fenced, and reject writes. To go back to etcd, fix \
    the reported error and run this command again. To stay on kvd, make sure that no client uses etcd, stop \
    the mirror, and run `kvctl alarm disarm` on kvd.\n";

pub(super) async fn go_back(
    kvd: &Cluster,
    etcd: &Cluster,
    args: &GoBackArgs,
    to: &mut Streams<'_>,
) -> Outcome {
    let direct_kvd = kvd.bypass_load_balancer(&kvd.identity().await?).await;
    let cluster_id = etcd.identity().await?.cluster_id;
    let handover = Handover {
        kvd: direct_kvd.as_ref().unwrap_or(kvd),
        etcd,
        pausing_alarm: fence::handover_alarm(cluster_id, HandoverStage::Pausing),
        handed_over_alarm: fence::handover_alarm(cluster_id, HandoverStage::HandedOver),
    };
    let revision = if fence::is_alarm_raised(handover.kvd, &handover.handed_over_alarm).await? {
        // An earlier `go-back` command has completed the handover to etcd. Verify that etcd has all of kvd's
        // data, because kvd may since have accepted writes, or etcd may have been replaced.
        handover.check_no_blocking_alarms().await?;
        history::check_no_writes_lost(handover.kvd, etcd).await?
    } else {
        let was_fenced = fence::is_alarm_raised(handover.kvd, &handover.pausing_alarm).await?;
        match handover.prepare_handover(args).await {
            Ok(comparison) => handover.hand_over(comparison).await?,
            Err(error) if was_fenced => {
                return Err(Failure::from(error).append_details(STILL_READ_ONLY_ADVICE));
            }
            Err(error) => return Err(Failure::from(error).append_details("kvd was not fenced.\n")),
        }
    };
    notify(
        "Restart any client that hangs after it has moved: etcd may not answer its old login token.",
    );
    writeln!(
        to.out,
        "etcd has taken over at revision {revision}. Move the clients to etcd now.\n\
         Then stop kvd, and stop the mirror last."
    )?;
    Ok(())
}

struct Handover<'s> {
    kvd: &'s Cluster,
    etcd: &'s Cluster,
    pausing_alarm: AlarmMember,
    handed_over_alarm: AlarmMember,
}

/// Watches kvd and etcd, and checks that each new revision contains the same changes in both clusters.
struct RevisionComparator {
    kvd: RevisionFeed,
    etcd: RevisionFeed,
    /// The last revision that is known to be identical in kvd and etcd.
    equal_through: i64,
    /// kvd's auth revision just before its users and roles were compared with etcd's. If the auth revision
    /// changes, that comparison is outdated.
    auth_revision: u64,
}

impl RevisionComparator {
    /// Waits until kvd and etcd have both reached `revision`, and fails if any revision up to it differs
    /// between them. Safe to cancel.
    async fn compare_up_to(&mut self, revision: i64) -> MirrorResult {
        while self.equal_through < revision {
            self.kvd.wait_for_revision().await?;
            self.etcd.wait_for_revision().await?;
            let next_revision = self.equal_through + 1;
            if self.kvd.peek() != self.etcd.peek() {
                return Err(history::divergence_error(format!("revision {next_revision} differs")));
            }
            self.kvd.pop();
            self.etcd.pop();
            self.equal_through = next_revision;
        }
        Ok(())
    }
}

impl Handover<'_> {
    /// Runs the checks that are possible while kvd still accepts writes. Returns once etcd has nearly caught
    /// up with kvd.
    async fn prepare_handover(&self, args: &GoBackArgs) -> MirrorResult<RevisionComparator> {
        let Handover { kvd, etcd, .. } = *self;
        if check_source_and_destination(kvd, etcd).await?.can_give_back {
            return Err(fatal_error(
                "the migration to kvd can still be given back (undone), which would leave both its \
                 source cluster and etcd accepting writes",
                "Run `kvctl follow finish` first, or return to the source with `kvctl follow give-back`.",
            ));
        }
        self.check_no_blocking_alarms().await?;
        let auth_revision = self.auth_revision().await?;
        let password_mode = if args.ignore_passwords {
            PasswordComparisonMode::Ignore
        } else {
            PasswordComparisonMode::Compare
        };
        users::compare_users_and_roles(kvd, etcd, password_mode).await?;
        notify("Comparing the histories.");
        let mut comparison =
            with_retries(async || self.start_comparing_revisions(auth_revision).await).await?;
        self.check_lease_ttls().await?;
        notify("Waiting for the mirror.");
        let catch_up = async {
            self.check_mirror_is_running().await?;
            loop {
                let started = Instant::now();
                comparison.compare_up_to(kvd.revision().await?).await?;
                if started.elapsed() <= ETCD_LAG_MAX {
                    return Ok(());
                }
            }
        };
        match timeout(MIRROR_CATCH_UP_TIMEOUT, catch_up).await {
            Ok(catch_up_result) => catch_up_result.map(|()| comparison),
            Err(_) => Err(fatal_error(
                format!(
                    "the mirror is not running, or does not keep up: etcd is at revision {} of {}",
                    etcd.revision().await?,
                    kvd.revision().await?
                ),
                "Start `kvctl mirror run`, or reduce the write load, and try again.",
            )),
        }
    }

    /// Fails if etcd has an alarm, or if kvd has been made read-only for a cutover to a cluster other than
    /// this etcd.
    async fn check_no_blocking_alarms(&self) -> MirrorResult {
        let answer = self.etcd.client.alarm_list().await.map_cluster_err(self.etcd)?;
        if let Some(alarm) = answer.alarms.first() {
            return Err(fatal_error(
                format!("etcd has a {} alarm", alarm.alarm().as_str_name()),
                match alarm.alarm() {
                    AlarmType::Corrupt => ETCD_CORRUPT_ALARM_REMEDY,
                    _ => "Fix the cause of the alarm, run `etcdctl alarm disarm`, and try again.",
                },
            ));
        }
        let client = &self.kvd.client;
        let mut alarms = client.alarm_list().await.map_cluster_err(self.kvd)?.alarms;
        alarms.retain(|alarm| ![self.pausing_alarm, self.handed_over_alarm].contains(alarm));
        let members = client.member_list(false).await.map_cluster_err(self.kvd)?.members;
        if kvd_health::fence(&alarms, &members).is_some() {
            return Err(fatal_error(
                "kvd is fenced for another cluster: a cutover made kvd read-only, and that cluster may be \
                 accepting writes",
                "Use that cluster. If no client has moved to it, stop it, and run `kvctl alarm disarm` on kvd.",
            ));
        }
        Ok(())
    }

    async fn auth_revision(&self) -> MirrorResult<u64> {
        let status = self.kvd.client.auth_status().await.map_cluster_err(self.kvd)?;
        Ok(status.auth_revision)
    }

    async fn start_comparing_revisions(
        &self,
        auth_revision: u64,
    ) -> MirrorResult<RevisionComparator> {
        let revision = self.etcd.revision().await?;
        match history::compare_histories(self.kvd, self.etcd, revision).await? {
            HashComparison::Equal => Ok(RevisionComparator {
                kvd: RevisionFeed::watch_after(self.kvd, revision, OnDisconnect::Reconnect).await?,
                etcd: RevisionFeed::watch_after(self.etcd, revision, OnDisconnect::Reconnect)
                    .await?,
                equal_through: revision,
                auth_revision,
            }),
            _ => Err(MirrorError::Retry(format!(
                "kvd has compacted the history at etcd's revision {revision}: is the mirror running?"
            ))),
        }
    }

    /// Fails if a lease has a shorter TTL in etcd than in kvd, because it would expire before its holder
    /// expects.
    async fn check_lease_ttls(&self) -> MirrorResult {
        let Handover { kvd, etcd, .. } = *self;
        let checks = leases::for_each_lease(
            leases::list_leases(kvd, &kvd.client).await?,
            |id| async move {
                let kvd_ttl = leases::granted_ttl(kvd, id).await?;
                match kvd_ttl.zip(leases::granted_ttl(etcd, id).await?) {
                    Some((kvd_ttl, etcd_ttl)) if etcd_ttl < kvd_ttl => Err(fatal_error(
                        format!(
                            "lease {id:016x} has a TTL of {kvd_ttl} s in kvd, but {etcd_ttl} s in etcd"
                        ),
                        "The same lease ID was granted twice. Revoke the lease in kvd, or restore etcd \
                         again.",
                    )),
                    _ => Ok(()),
                }
            },
        );
        checks.await.map(drop)
    }

    /// Checks that the mirror is running: grants a lease only in etcd, and waits for the mirror to revoke it.
    async fn check_mirror_is_running(&self) -> MirrorResult {
        let etcd = self.etcd;
        let ttl = 2 * MIRROR_CATCH_UP_TIMEOUT.as_secs().cast_signed();
        let probe_lease = etcd.client.lease_grant(ttl, 0).await.map_cluster_err(etcd)?;
        while leases::granted_ttl(etcd, probe_lease.id).await?.is_some() {
            sleep(POLL_PAUSE).await;
        }
        Ok(())
    }

    /// Makes kvd read-only, waits for etcd to catch up, and commits the handover to etcd. Returns kvd's last
    /// revision.
    async fn hand_over(&self, mut comparison: RevisionComparator) -> Result<i64, Failure> {
        let mut signals = SignalListener::new()?;
        let started = Instant::now();
        // Do not let a signal cancel the request that raises the alarm. A cancelled request could still take
        // effect after the cleanup has disarmed the alarm, and leave kvd read-only.
        let fence_result = self.raise_alarm(&self.pausing_alarm).await;
        let final_sync = async {
            fence_result?;
            timeout(HANDOVER_TIMEOUT, self.finish_syncing_etcd(&mut comparison))
                .await
                .unwrap_or_else(|_| {
                    Err(MirrorError::Retry(format!(
                        "etcd did not catch up within {HANDOVER_TIMEOUT:?}"
                    )))
                })
        };
        let sync_result = tokio::select! {
            sync_result = final_sync => sync_result,
            _ = signals.next() => Err(MirrorError::Retry("interrupted".to_owned())),
        };
        if let Err(error) = sync_result {
            let fence_advice = match with_retries(async || {
                self.cancel_handover(&mut comparison).await
            })
            .await
            {
                Ok(()) => {
                    "The fence is lifted, and kvd accepts writes again. Leave the clients on kvd.\n"
                        .to_owned()
                }
                Err(lift_error) => format!(
                    "The fence was not lifted: {}\n{STILL_READ_ONLY_ADVICE}",
                    Failure::from(lift_error).message
                ),
            };
            return Err(Failure::from(error).append_details(&fence_advice));
        }
        // This alarm records that the switch to etcd is final. From here on, kvd stays read-only unless an
        // operator runs `kvctl alarm disarm`.
        let commit_result = self.raise_alarm(&self.handed_over_alarm).await;
        commit_result
            .map_err(|error| Failure::from(error).append_details(STILL_READ_ONLY_ADVICE))?;
        // Check that kvd's revision is unchanged. Somebody may have disarmed the alarm that kept kvd
        // read-only while etcd was catching up.
        let revision = with_retries(async || self.kvd.revision().await).await;
        match revision
            .map_err(|error| Failure::from(error).append_details(STILL_READ_ONLY_ADVICE))?
        {
            revision if revision == comparison.equal_through => {
                notify(&format!("kvd has been fenced for {} ms.", started.elapsed().as_millis()));
                Ok(revision)
            }
            revision => {
                let evidence = format!("etcd is only at revision {}", comparison.equal_through);
                Err(history::lost_writes_error(revision, &evidence).into())
            }
        }
    }

    async fn raise_alarm(&self, alarm: &AlarmMember) -> MirrorResult {
        let kvd = self.kvd;
        with_retries(async || kvd.client.alarm_raise(alarm).await.map(drop).map_cluster_err(kvd))
            .await
    }

    /// Waits until etcd has exactly the revisions of the read-only kvd, and makes etcd's leases match kvd's.
    async fn finish_syncing_etcd(&self, comparison: &mut RevisionComparator) -> MirrorResult {
        let Handover { kvd, etcd, .. } = *self;
        let kvd_revision = kvd.revision().await?;
        comparison.compare_up_to(kvd_revision).await?;
        let kvd_leases = leases::list_leases(kvd, kvd.up_to_date_member().await?).await?;
        let etcd_leases = leases::list_leases(etcd, etcd.up_to_date_member().await?).await?;
        let missing_leases = kvd_leases.difference(&etcd_leases).copied();
        leases::for_each_lease(missing_leases, |id| leases::copy_lease(kvd, etcd, id)).await?;
        // Revoke etcd's copies of the leases that no longer exist in kvd. This cannot be left to `mirror
        // run`, which revokes them with a delay, and stops revoking once etcd has taken over.
        let ended_leases = etcd_leases.difference(&kvd_leases).copied();
        leases::for_each_lease(ended_leases, |id| leases::try_revoke_keyless_lease(etcd, id))
            .await?;
        self.check_no_blocking_alarms().await?;
        if self.auth_revision().await? != comparison.auth_revision {
            let reason = "kvd's users or roles have changed since they were compared";
            return Err(MirrorError::Retry(reason.to_owned()));
        }
        self.check_etcd_has_no_client_writes(comparison).await
    }

    async fn check_etcd_has_no_client_writes(
        &self,
        comparison: &mut RevisionComparator,
    ) -> MirrorResult {
        let revision = self.etcd.revision().await?;
        let kvd_revision = self.kvd.revision().await?;
        if revision > kvd_revision {
            return Err(history::divergence_error(format!(
                "etcd is at revision {revision}, but kvd only at {kvd_revision}"
            )));
        }
        let comparison_result = timeout(HANDOVER_TIMEOUT, comparison.compare_up_to(revision)).await;
        comparison_result.unwrap_or_else(|_| {
            Err(MirrorError::Retry(
                "etcd's latest revisions could not be read in time to compare them with kvd's"
                    .to_owned(),
            ))
        })
    }

    /// Cancels the handover by disarming the alarm that makes kvd read-only. Fails if clients may already be
    /// using etcd: one has written to it directly, or another `go-back` command has completed the handover.
    async fn cancel_handover(&self, comparison: &mut RevisionComparator) -> MirrorResult {
        let kvd = self.kvd;
        self.check_etcd_has_no_client_writes(comparison).await?;
        if fence::is_alarm_raised(kvd, &self.handed_over_alarm).await? {
            return Err(fatal_error(
                "another run of `kvctl mirror go-back` has already completed the handover, and has told the \
                 clients to move to etcd. Run this command again to confirm that",
                "",
            ));
        }
        kvd.client.alarm_disarm(&self.pausing_alarm).await.map_cluster_err(kvd)?;
        Ok(())
    }
}

/// Runs `step`, and retries it after temporary errors for up to [`RETRY_TIMEOUT`].
async fn with_retries<T>(mut step: impl AsyncFnMut() -> MirrorResult<T>) -> MirrorResult<T> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        match step().await {
            Err(MirrorError::Retry(_)) if Instant::now() < deadline => sleep(POLL_PAUSE).await,
            result => return result,
        }
    }
}
