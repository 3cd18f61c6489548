//! kvd's own calls: reports for operators, and the take-over from another cluster.

use std::time::Duration;

use kvd_api::follow::{CUTOVER_QUIET_PERIOD, millis};
use kvd_api::pb::kvdpb::relay_request::Task;
use kvd_api::pb::kvdpb::{
    CheckFollowRequest, CheckFollowResponse, Condition, InspectRequest, Inspection, RelayRequest,
    Report, ReportRequest, TakeOverRequest, TakeOverResponse, UpgradeStatus,
};
use tonic::Code;

use crate::client::Client;
use crate::error::{Error, Result};
use crate::retry::Rule;

/// A subject on which a member of kvd reports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Subject {
    /// The times of revisions; see [`Client::revision_times`].
    Times,
    /// The busiest prefixes, users and addresses.
    Busiest,
    /// The metrics; see [`Client::metrics`].
    Metrics,
    /// The continuous backup.
    Backup,
    /// The cluster that this one follows.
    Follow,
    /// The health conditions of the member.
    Conditions,
}

impl Subject {
    fn page(self) -> &'static str {
        match self {
            Subject::Times => "/v1/times",
            Subject::Busiest => "/v1/busiest",
            Subject::Metrics => "/metrics",
            Subject::Backup => "/v1/backup",
            Subject::Follow => "/v1/follow",
            Subject::Conditions => "/v1/conditions",
        }
    }
}

impl Client {
    /// Returns the text of a member's page. Unlike [`Client::user_page`], it works for a user of a
    /// certificate, and on a port without HTTP.
    ///
    /// Fails with [`Code::Unimplemented`] from an etcd.
    pub async fn report(&self, subject: Subject) -> Result<String> {
        let rpc = match subject {
            Subject::Times => "/kvdpb.Operations/Times",
            Subject::Busiest => "/kvdpb.Operations/Busiest",
            Subject::Metrics => "/kvdpb.Operations/Metrics",
            Subject::Backup => "/kvdpb.Operations/Backup",
            Subject::Follow => "/kvdpb.Operations/Follow",
            Subject::Conditions => "/kvdpb.Operations/Conditions",
        };
        let reply = self.call::<Report>(Rule::Repeatable, rpc, ReportRequest {});
        match reply.await {
            // Earlier versions of kvd have only the page.
            Err(error) if error.code() == Some(Code::Unimplemented) => {
                match self.user_page(subject.page()).await {
                    Ok((status, body)) if status.is_success() => {
                        Ok(String::from_utf8_lossy(&body).into_owned())
                    }
                    _ => Err(error),
                }
            }
            reply => Ok(reply?.text),
        }
    }

    /// Returns the metrics of the member behind `endpoint` in Prometheus' format.
    pub async fn metrics(&self, endpoint: &str) -> Result<String> {
        let member = self.only(endpoint)?;
        match member.fetch(Subject::Metrics.page()).await {
            // The member may serve HTTP on another port.
            Err(error @ Error::ConnectionLost { .. }) => {
                member.report(Subject::Metrics).await.map_err(|_| error)
            }
            page => page,
        }
    }

    /// Returns the state of any member, as the member that answers sees it over the peer port.
    ///
    /// Fails with [`Code::Unimplemented`] from an etcd, and from earlier versions of kvd.
    pub async fn inspect(&self, member_id: u64) -> Result<Inspection> {
        let request = InspectRequest { member_id };
        self.call(Rule::Repeatable, "/kvdpb.Operations/Inspect", request).await
    }

    /// Has any member do a task. The member that answers passes it on. Returns the task's report, which may
    /// be empty.
    ///
    /// Fails like [`Client::inspect`], or if the member is unreachable or returns an error.
    pub async fn relay(&self, member_id: u64, task: Task) -> Result<String> {
        let task = Some(task);
        let request = RelayRequest { member_id, task };
        Ok(self.call::<Report>(Rule::AtMostOnce, "/kvdpb.Operations/Relay", request).await?.text)
    }

    /// Returns revisions with the time when they were written, in seconds since 1970. Both ascend, and the
    /// revisions in between are at most some seconds younger. Only kvd knows them.
    ///
    /// Fails with [`Error::ConnectionLost`] from an etcd, which does not have this page.
    pub async fn revision_times(&self) -> Result<Vec<(i64, i64)>> {
        let lines = match self.report(Subject::Times).await {
            Err(error) if error.code() == Some(Code::Unimplemented) => {
                return Err(Error::ConnectionLost {
                    endpoint: self.endpoint_list(),
                    reason: format!("{}: {error}", Subject::Times.page()),
                });
            }
            lines => lines?,
        };
        Ok(lines.lines().filter_map(two_numbers).collect())
    }

    /// Makes a member upload a full backup, and waits until that can be restored. Returns the text of
    /// [`Subject::Backup`].
    pub async fn backup_now(&self) -> Result<String> {
        let reply =
            self.call::<Report>(Rule::AtMostOnce, "/kvdpb.Operations/BackupNow", ReportRequest {});
        Ok(reply.await?.text)
    }

    /// Makes a member verify the continuous backup. Returns the text of [`Subject::Backup`].
    ///
    /// Fails if the backup is damaged, differs from the member's data, or cannot be read.
    pub async fn verify_backup(&self) -> Result<String> {
        let response = self
            .call::<Report>(Rule::AtMostOnce, "/kvdpb.Operations/VerifyBackup", ReportRequest {})
            .await?;
        Ok(response.text)
    }

    /// Tells if the last upgrade of the cluster can be rolled back.
    pub async fn upgrade_status(&self) -> Result<UpgradeStatus> {
        self.call::<UpgradeStatus>(Rule::Repeatable, "/kvdpb.Operations/Upgrade", ReportRequest {})
            .await
    }

    /// Finalizes the upgrade, which prevents a rollback to a release with a lower protocol level.
    ///
    /// Fails if a member is not upgraded, or does not answer.
    pub async fn finalize_upgrade(&self) -> Result<UpgradeStatus> {
        self.call::<UpgradeStatus>(
            Rule::Repeatable,
            "/kvdpb.Operations/FinalizeUpgrade",
            ReportRequest {},
        )
        .await
    }

    /// Checks every precondition of [`Client::take_over_after`], and changes nothing. It takes as long.
    pub async fn check_follow(&self, quiet_for: Duration) -> Result<Vec<Condition>> {
        let request = CheckFollowRequest { quiet_for_ms: Some(millis(quiet_for)) };
        let response = self
            .call::<CheckFollowResponse>(Rule::AtMostOnce, "/kvdpb.Operations/CheckFollow", request)
            .await?;
        Ok(response.conditions)
    }

    /// Makes a cluster that follows another one take over from it. `force` leaves out the checks, and
    /// `is_old_lost` does without the other cluster. Returns its last revision.
    ///
    /// Without either, it waits until no client has used the other cluster directly for 30 s. That time is
    /// added to the time limit.
    pub async fn take_over(&self, force: bool, is_old_lost: bool) -> Result<i64> {
        let request = TakeOverRequest { force, is_old_lost, quiet_for_ms: None };
        let wait = if force || is_old_lost { Duration::ZERO } else { CUTOVER_QUIET_PERIOD };
        self.with_timeout(self.request_timeout().saturating_add(wait)).send_take_over(request).await
    }

    /// Takes over with all checks, once no client has used the other cluster directly for `quiet_for`. The
    /// client's time limit must allow for that. Returns the other cluster's last revision.
    pub async fn take_over_after(&self, quiet_for: Duration) -> Result<i64> {
        let request =
            TakeOverRequest { quiet_for_ms: Some(millis(quiet_for)), ..TakeOverRequest::default() };
        self.send_take_over(request).await
    }

    async fn send_take_over(&self, request: TakeOverRequest) -> Result<i64> {
        let reply =
            self.call::<TakeOverResponse>(Rule::AtMostOnce, "/kvdpb.Operations/TakeOver", request);
        Ok(reply.await?.revision)
    }

    /// Lets the cluster that was taken over from continue.
    pub async fn give_back(&self) -> Result<()> {
        let reply =
            self.call::<Report>(Rule::AtMostOnce, "/kvdpb.Operations/GiveBack", ReportRequest {});
        reply.await.map(drop)
    }

    /// Ends a migration after the take-over. The cluster no longer keeps the other one fenced, and cannot be
    /// given back.
    pub async fn finish_follow(&self) -> Result<()> {
        self.call::<Report>(Rule::Repeatable, "/kvdpb.Operations/FinishFollow", ReportRequest {})
            .await
            .map(drop)
    }
}

fn two_numbers(line: &str) -> Option<(i64, i64)> {
    let (first, second) = line.split_once(' ')?;
    Some((first.parse().ok()?, second.trim().parse().ok()?))
}
