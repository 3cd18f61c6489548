//! Fences kvd during a handover to etcd, and protects the leases of clients that have not moved.
//!
//! As in a migration, the fence is a CORRUPT alarm of a member that does not exist. The first half of that
//! member's ID comes from etcd's cluster ID, and the second half is the [`Stage`] of the handover.

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::Duration;

use kvd_client::pb::{AlarmMember, AlarmType};
use kvd_health::PAUSING_FENCE;
use tokio::time::{Instant, sleep, sleep_until};

use super::cluster::{Cluster, ClusterResultExt as _, StepError, StepResult, warning};
use super::leases;
use crate::commands::silence::notify;
use crate::failure::Failure;

/// The interval between fence checks. Lease checks add `INTERVAL_PER_LEASE` for each lease.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const INTERVAL_PER_LEASE: Duration = Duration::from_millis(2);
/// How long a lease is kept alive at etcd beyond its TTL at kvd, to allow for rounding and slow responses.
const LEASE_MARGIN: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
#[repr(u32)]
pub(super) enum Stage {
    /// etcd is catching up. No client has been told to move, so this alarm may be disarmed.
    Pausing = PAUSING_FENCE,
    /// Clients may have moved to etcd, so the mirror commands never disarm this alarm. An operator can disarm
    /// it with `kvctl alarm disarm`, but a running mirror raises it again.
    HandedOver,
}

/// Returns the alarm for a handover to the etcd with `cluster_id`.
pub(super) fn alarm(cluster_id: u64, stage: Stage) -> AlarmMember {
    AlarmMember {
        member_id: ((cluster_id >> 32).max(1) << 32) | stage as u64,
        alarm: AlarmType::Corrupt.into(),
    }
}

/// Returns true if kvd has `alarm`.
pub(super) async fn is_raised(kvd: &Cluster, alarm: &AlarmMember) -> StepResult<bool> {
    let answer = kvd.client.alarm_list().await.error_from(kvd)?;
    Ok(answer.alarms.contains(alarm))
}

/// Keeps kvd fenced after the handover, and renews each lease in etcd for as long as the lease exists in kvd.
///
/// A fenced kvd accepts renewals, so a lock holder that is still connected to kvd would not notice if its
/// lease expired in etcd. Returns only on a fatal error.
pub(super) async fn guard(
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
    let guard = FenceGuard {
        kvd,
        etcd,
        cluster_id,
        alarm,
        started_at: Instant::now(),
        lease_deadlines,
        lease_report: RefCell::default(),
    };
    let should_renew = |id| match &*guard.lease_deadlines.borrow() {
        Some(deadlines) => deadlines.get(&id).is_some_and(|end| *end > Instant::now()),
        None => true,
    };
    tokio::select! {
        failure = leases::keep_alive(etcd, should_renew) => failure,
        failure = guard.watch_fence() => failure,
        failure = guard.watch_leases() => failure,
    }
}

struct FenceGuard<'s> {
    kvd: &'s Cluster,
    etcd: &'s Cluster,
    /// kvd's cluster ID. It is checked before fencing, because kvd's endpoints may have been redirected to
    /// etcd.
    cluster_id: u64,
    alarm: AlarmMember,
    started_at: Instant,
    /// For each lease, the time until which a kvd client may consider it valid. `None` until the first check.
    lease_deadlines: RefCell<Option<HashMap<i64, Instant>>>,
    /// The messages from the last lease check. Each starts with a space, so that they can be appended to the
    /// status line.
    lease_report: RefCell<String>,
}

impl FenceGuard<'_> {
    async fn watch_fence(&self) -> Failure {
        let mut final_revision = None;
        let mut last_report = String::new();
        loop {
            let started = Instant::now();
            let report = match self.check_fence(&mut final_revision).await {
                Ok(report) => report,
                Err(StepError::Retry(reason)) => format!(
                    "Cannot reach {reason}. If you have stopped kvd, it is expected to be unreachable: stop \
                     the mirror too. Otherwise this is a fault: check the connection, and leave the mirror \
                     running. It keeps retrying."
                ),
                Err(StepError::Blocked(failure)) => warning(&failure),
                Err(StepError::Fatal(failure)) => return failure,
            };
            if report != last_report {
                notify(&report);
                last_report = report;
            }
            sleep_until(started + CHECK_INTERVAL).await;
        }
    }

    async fn watch_leases(&self) -> Failure {
        loop {
            let report = match self.check_leases().await {
                Ok(report) => report,
                Err(StepError::Retry(reason)) => {
                    format!(" The leases cannot be checked: {reason}.")
                }
                Err(StepError::Blocked(failure)) => format!(" {}", warning(&failure)),
                Err(StepError::Fatal(failure)) => return failure,
            };
            self.lease_report.replace(report);
            let lease_count = self.lease_deadlines.borrow_mut().get_or_insert_default().len();
            sleep(lease_check_interval(lease_count)).await;
        }
    }

    fn check_cluster_id(&self, cluster_id: u64) -> StepResult {
        if cluster_id != self.cluster_id {
            let reason =
                "kvd: its endpoints lead to a different cluster from the one that was mirrored";
            return Err(StepError::Retry(reason.to_owned()));
        }
        Ok(())
    }

    /// Raises the fence if it is gone. Returns a description of kvd's state.
    async fn check_fence(&self, final_revision: &mut Option<i64>) -> StepResult<String> {
        let kvd = self.kvd;
        let answer = kvd.client.alarm_list().await.error_from(kvd)?;
        let header = answer.header.unwrap_or_default();
        self.check_cluster_id(header.cluster_id)?;
        if !answer.alarms.contains(&self.alarm) {
            kvd.client.alarm_raise(&self.alarm).await.error_from(kvd)?;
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

    /// Records which leases are alive at kvd. Returns a description of the leases that clients have renewed
    /// at kvd since the handover.
    async fn check_leases(&self) -> StepResult<String> {
        let kvd = self.kvd;
        self.check_cluster_id(kvd.identity().await?.cluster_id)?;
        let ids = leases::list(kvd, &kvd.client).await?;
        let grace_period = lease_check_interval(ids.len()) + LEASE_MARGIN;
        let answers = leases::for_each(ids, |id| async move {
            kvd.client.lease_time_to_live(id, false).await.error_from(kvd)
        });
        let mut deadlines = HashMap::new();
        let mut renewed_ids = Vec::new();
        for lease in answers.await?.iter().filter(|lease| lease.ttl >= 0) {
            let ttl = Duration::from_secs(lease.granted_ttl.unsigned_abs());
            // Assume the full TTL, because the holder may renew just before kvd is stopped.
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
        let etcd_leases = leases::list(self.etcd, self.etcd.up_to_date_member().await?).await?;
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

fn lease_check_interval(leases: usize) -> Duration {
    CHECK_INTERVAL + INTERVAL_PER_LEASE * u32::try_from(leases).unwrap_or(u32::MAX)
}
