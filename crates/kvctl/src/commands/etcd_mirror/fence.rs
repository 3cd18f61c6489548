//! Fences kvd (makes it read-only) while its clients move to etcd, and keeps etcd's copies of leases alive
//! for the clients that have not moved.
//!
//! The fence is a CORRUPT alarm, which blocks writes, raised for a member ID that does not exist. The ID's
//! upper 32 bits come from etcd's cluster ID, and its lower 32 bits are the [`HandoverStage`].

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Duration;

use kvd_client::pb::{AlarmMember, AlarmType};
use kvd_health::PAUSING_FENCE;
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::{Cluster, ClusterResultExt as _, MirrorError, MirrorResult, format_warning};
use super::leases;
use crate::commands::outage::notify;
use crate::failure::Failure;

/// The interval between checks that kvd still has the alarm that makes it read-only. Leases are checked less
/// often: [`CHECK_DELAY_PER_LEASE`] is added for each lease.
const READ_ONLY_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_DELAY_PER_LEASE: Duration = Duration::from_millis(2);
/// How long a lease is kept alive at etcd beyond its TTL at kvd, to allow for rounding and slow responses.
const LEASE_EXPIRY_MARGIN: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
#[repr(u32)]
pub(super) enum HandoverStage {
    /// kvd is read-only while etcd catches up. No client has been told to move to etcd, so the alarm for this
    /// stage may safely be disarmed.
    Pausing = PAUSING_FENCE,
    /// Clients may have moved to etcd, so kvd must stay read-only. If an operator disarms the alarm for this
    /// stage, a running mirror raises it again.
    HandedOver,
}

/// Returns the alarm that makes kvd read-only while its clients move to etcd. The alarm's member ID encodes
/// etcd's `cluster_id` and the `stage` of the move.
pub(super) fn handover_alarm(cluster_id: u64, stage: HandoverStage) -> AlarmMember {
    AlarmMember {
        member_id: ((cluster_id >> 32).max(1) << 32) | stage as u64,
        alarm: AlarmType::Corrupt.into(),
    }
}

/// Returns true if kvd has `alarm`.
pub(super) async fn is_alarm_raised(kvd: &Cluster, alarm: &AlarmMember) -> MirrorResult<bool> {
    let answer = kvd.client.alarm_list().await.map_cluster_err(kvd)?;
    Ok(answer.alarms.contains(alarm))
}

/// Keeps kvd read-only after etcd has taken over, and renews each lease in etcd for as long as the lease
/// exists in kvd.
///
/// A read-only kvd still accepts lease renewals, so a lock holder that is connected to kvd would not notice
/// if its lease expired in etcd. This function returns only on a fatal error.
pub(super) async fn keep_kvd_read_only(
    kvd: &Cluster,
    etcd: &Cluster,
    cluster_id: u64,
    alarm: AlarmMember,
) -> Failure {
    notify(
        "etcd has taken over. Leave the mirror running until you have stopped kvd: it keeps kvd fenced, and \
         protects the leases of clients that have not moved.",
    );
    let lease_deadlines = RefCell::new(None);
    let enforcer = ReadOnlyEnforcer {
        kvd,
        etcd,
        cluster_id,
        alarm,
        started_at: Instant::now(),
        lease_deadlines,
        lease_report: RefCell::default(),
    };
    let should_renew = |id| match &*enforcer.lease_deadlines.borrow() {
        Some(deadlines) => deadlines.get(&id).is_some_and(|end| *end > Instant::now()),
        None => true,
    };
    tokio::select! {
        failure = leases::keep_alive(etcd, should_renew) => failure,
        failure = enforcer.keep_alarm_raised() => failure,
        failure = enforcer.keep_tracking_leases() => failure,
    }
}

struct ReadOnlyEnforcer<'s> {
    kvd: &'s Cluster,
    etcd: &'s Cluster,
    /// The ID of the kvd cluster. Only a cluster that reports this ID is made read-only, because the operator
    /// may have pointed kvd's addresses at etcd.
    cluster_id: u64,
    alarm: AlarmMember,
    started_at: Instant,
    /// For each lease ID, the time until which a kvd client may consider the lease valid. `None` until kvd's
    /// leases have been checked once.
    lease_deadlines: RefCell<Option<HashMap<i64, Instant>>>,
    /// The messages from the last lease check. Each starts with a space, so that they can be appended to the
    /// status line.
    lease_report: RefCell<String>,
}

impl ReadOnlyEnforcer<'_> {
    async fn keep_alarm_raised(&self) -> Failure {
        let mut final_revision = None;
        let mut last_report = String::new();
        loop {
            let started = Instant::now();
            let report = match self.reraise_alarm_if_disarmed(&mut final_revision).await {
                Ok(report) => report,
                Err(MirrorError::Retry(reason)) => format!(
                    "Cannot reach {reason}. If you have stopped kvd, it is expected to be unreachable: stop \
                     the mirror too. Otherwise this is a fault: check the connection, and leave the mirror \
                     running. It keeps retrying."
                ),
                Err(MirrorError::Blocked(failure)) => format_warning(&failure),
                Err(MirrorError::Fatal(failure)) => return failure,
            };
            if report != last_report {
                notify(&report);
                last_report = report;
            }
            sleep_until(started + READ_ONLY_CHECK_INTERVAL).await;
        }
    }

    async fn keep_tracking_leases(&self) -> Failure {
        loop {
            let report = match self.refresh_lease_deadlines().await {
                Ok(report) => report,
                Err(MirrorError::Retry(reason)) => {
                    format!(" The leases cannot be checked: {reason}.")
                }
                Err(MirrorError::Blocked(failure)) => format!(" {}", format_warning(&failure)),
                Err(MirrorError::Fatal(failure)) => return failure,
            };
            self.lease_report.replace(report);
            let lease_count = self.lease_deadlines.borrow_mut().get_or_insert_default().len();
            sleep(lease_check_interval(lease_count)).await;
        }
    }

    fn check_cluster_id(&self, cluster_id: u64) -> MirrorResult {
        if cluster_id != self.cluster_id {
            let reason =
                "kvd: its endpoints lead to a different cluster from the one that was mirrored";
            return Err(MirrorError::Retry(reason.to_owned()));
        }
        Ok(())
    }

    /// If kvd's write-blocking alarm has been disarmed, raises it again. Returns a status line for the
    /// operator.
    async fn reraise_alarm_if_disarmed(
        &self,
        final_revision: &mut Option<i64>,
    ) -> MirrorResult<String> {
        let kvd = self.kvd;
        let answer = kvd.client.alarm_list().await.map_cluster_err(kvd)?;
        let header = answer.header.unwrap_or_default();
        self.check_cluster_id(header.cluster_id)?;
        if !answer.alarms.contains(&self.alarm) {
            kvd.client.alarm_raise(&self.alarm).await.map_cluster_err(kvd)?;
            notify(
                "Somebody lifted kvd's fence, the alarm that blocks writes to kvd. The mirror has \
                raised it again.",
            );
        }
        let mut report = format!("kvd is fenced.{}", self.lease_report.borrow());
        let first_lost = *final_revision.get_or_insert(header.revision) + 1;
        let last_lost = header.revision;
        if last_lost == first_lost {
            report += &format!(" kvd accepted revision {last_lost}, which etcd does not have.");
        } else if last_lost > first_lost {
            report += &format!(
                " kvd accepted revisions {first_lost} to {last_lost}, which etcd does not have."
            );
        }
        Ok(report)
    }

    /// Updates `lease_deadlines` from kvd's live leases. Returns a message about the leases that clients have
    /// renewed at kvd since etcd took over.
    async fn refresh_lease_deadlines(&self) -> MirrorResult<String> {
        let kvd = self.kvd;
        self.check_cluster_id(kvd.identity().await?.cluster_id)?;
        let ids = leases::list_leases(kvd, &kvd.client).await?;
        let grace_period = lease_check_interval(ids.len()) + LEASE_EXPIRY_MARGIN;
        let answers = leases::for_each_lease(ids, |id| async move {
            kvd.client.lease_time_to_live(id, false).await.map_cluster_err(kvd)
        });
        let mut deadlines = HashMap::new();
        let mut renewed_ids = Vec::new();
        for lease in answers.await?.iter().filter(|lease| lease.ttl >= 0) {
            let ttl = Duration::from_secs(lease.granted_ttl.unsigned_abs());
            // Use the lease's granted TTL, not its remaining time, because its holder may renew it just
            // before kvd is stopped.
            deadlines.insert(lease.id, Instant::now() + ttl + grace_period);
            let since_renewal = ttl.saturating_sub(Duration::from_secs(lease.ttl.unsigned_abs()));
            if self.started_at.elapsed() > since_renewal + grace_period {
                renewed_ids.push(lease.id);
            }
        }
        self.lease_deadlines.replace(Some(deadlines));
        let mut report = String::new();
        if let Some(id) = renewed_ids.iter().min() {
            let lease_count = renewed_ids.len();
            report += &format!(
                " Leases renewed at kvd since the handover: {lease_count}, such as {id:016x}."
            );
        }
        let etcd_leases =
            leases::list_leases(self.etcd, self.etcd.up_to_date_member().await?).await?;
        renewed_ids.retain(|id| !etcd_leases.contains(id));
        if let Some(id) = renewed_ids.iter().min() {
            let lease_count = renewed_ids.len();
            report += &format!(
                " WARNING: {lease_count} of them, such as {id:016x}, no longer exist in etcd. Their holders have \
                 lost their keys and locks without noticing: stop kvd now."
            );
        }
        Ok(report)
    }
}

fn lease_check_interval(lease_count: usize) -> Duration {
    READ_ONLY_CHECK_INTERVAL
        + CHECK_DELAY_PER_LEASE * u32::try_from(lease_count).unwrap_or(u32::MAX)
}
