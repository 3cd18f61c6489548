//! After a quorum loss, identifies the newest copy of the data: a surviving member or the backup.
//!
//! Survivors are compared as in an election, by the last entries of their logs. A backup contains only
//! committed entries, and records their index but not their term. The choice depends on where it ends:
//!
//! ```text
//! the newest log  ──────── committed ┤──── uncommitted ────┤
//! the backup ends     here: survivor     here: no choice    here or later: backup
//! ```
//!
//! In the middle case, the survivor's later entries may have been acknowledged, or a later leader may have
//! replaced them, so neither copy is known to be newer.

use std::collections::BTreeSet;

use kvd_api::health::QUORUM_LOSS_REMEDY;
use kvd_base::escape::{self, shell_word};
use kvd_client::pb::StatusResponse;
use kvd_client::{Client, Subject};

use crate::commands::cluster::metrics::Metrics;

const BACKUP_END_REVISION_METRIC: &str = "kvd_backup_end_revision";
const LOG_LAST_INDEX_METRIC: &str = "kvd_log_last_index";
const NEWEST_COPY_UNKNOWN_ADVICE: &str = "No copy of the data is known to contain all the writes in the other \
    copies. Keep them all, and choose the one to recover from yourself.";

/// A member that is still running after the quorum loss.
pub(super) struct SurvivingMember {
    pub(super) name: String,
    /// Empty if the member's metrics are unavailable.
    pub(super) metrics: Metrics,
    pub(super) status: Option<StatusResponse>,
}

impl SurvivingMember {
    fn metric_value(&self, metric: &str) -> u64 {
        self.metrics.sum(metric) as u64
    }

    fn commit_index(&self) -> u64 {
        let reported = self.status.as_ref().map_or(0, |status| status.raft_index);
        reported.max(self.metric_value("etcd_server_proposals_committed_total"))
    }

    fn last_log_index(&self) -> u64 {
        self.metric_value(LOG_LAST_INDEX_METRIC).max(self.commit_index())
    }

    /// Returns true for a kvd member that reports no end of its log.
    fn is_kvd_without_last_index(&self) -> bool {
        self.metric_value("kvd_build_info") > 0 && self.metric_value(LOG_LAST_INDEX_METRIC) == 0
    }

    fn is_etcd(&self) -> bool {
        self.metric_value("etcd_server_version") > 0 && self.metric_value("kvd_build_info") == 0
    }

    fn describe(&self) -> String {
        let name = &self.name;
        let header = self.status.as_ref().and_then(|status| status.header);
        let measured = self.metric_value("etcd_debugging_mvcc_current_revision");
        let revision = header.map_or(measured, |header| header.revision.unsigned_abs());
        match self.last_log_index() {
            0 => format!("member {name} cannot be queried from this machine"),
            last => format!("member {name} has revision {revision} and a log up to index {last}"),
        }
    }

    /// Returns instructions for the operator to rebuild the cluster from this surviving member's data.
    fn recovery_steps(&self) -> String {
        let name = &self.name;
        let newest = format!("The newest copy is member {name}.");
        let start = format!(
            "Only if the other disks are permanently lost: stop all members, start {name} once with \
             --force-new-cluster"
        );
        let end = "and add new members to it. Any writes missing from this copy will be lost.";
        if self.is_etcd() {
            return format!("{newest}\n{start}, {end}");
        }
        format!(
            "{newest} If it was last started with --force-new-cluster, first start it once without that \
             flag.\n{start} --force-bump-revision=1000000000, {end} A member with a config file ignores \
             flags: write `force-new-cluster: true` and `force-bump-revision: 1000000000` into the file \
             for that start.{}",
            kubernetes_recovery_hint(name)
        )
    }

    /// Describes the state and last revision of each backup that this member sees in the backup destination.
    fn describe_backups(&self) -> Vec<String> {
        let histories = self.metrics.samples_with_label(BACKUP_END_REVISION_METRIC, "history");
        let ends =
            histories.zip(self.metrics.samples_with_label(BACKUP_END_REVISION_METRIC, "state"));
        ends.map(|((history, revision), (state, _))| {
            let end = match revision as u64 {
                0 => String::new(),
                revision => format!(", and ends at revision {revision}"),
            };
            escape::line(&format!("the backup {history} is {state}{end}")).into_owned()
        })
        .collect()
    }
}

fn has_backup(metrics: &Metrics) -> bool {
    metrics.sum("kvd_backup_enabled") > 0.0
}

/// Returns true if a member that has lost its quorum is still scanning the backup destination, and will soon
/// report the backup's last revision.
pub(super) fn is_scanning_backup(metrics: &Metrics) -> bool {
    has_backup(metrics)
        && metrics.sum(LOG_LAST_INDEX_METRIC) > 0.0
        && metrics.sums_by_label(BACKUP_END_REVISION_METRIC, "state").is_empty()
}

/// Returns the backup's URL, or `None` if no member reports one.
pub(super) async fn fetch_backup_url(client: &Client) -> Option<String> {
    let report = client.report(Subject::Backup).await.ok()?;
    let status: kvd_api::backup::BackupReport = serde_json::from_str(&report).ok()?;
    status.enabled.then_some(status.to)
}

enum NewestCopy<'a> {
    Survivor(&'a SurvivingMember),
    Backup,
}

/// Returns the surviving member or backup that contains every acknowledged write found in any of the others,
/// or `None` if that is uncertain.
fn find_newest_copy(survivors: &[SurvivingMember]) -> Option<NewestCopy<'_>> {
    if survivors.len() > 1
        && survivors.iter().any(|it| it.last_log_index() == 0 || it.is_kvd_without_last_index())
    {
        return None;
    }
    let best = survivors
        .iter()
        .max_by_key(|it| (it.metric_value("kvd_log_last_term"), it.last_log_index()))?;
    if !survivors.iter().any(|it| has_backup(&it.metrics)) {
        return Some(NewestCopy::Survivor(best));
    }
    let mut states = survivors
        .iter()
        .flat_map(|it| it.metrics.samples_with_label(BACKUP_END_REVISION_METRIC, "state"));
    let end = survivors.iter().map(|it| it.metric_value("kvd_backup_end_index")).max()?;
    if end == 0 || states.any(|(state, _)| state != "restorable") {
        None
    } else if survivors.iter().any(|it| it.commit_index() >= end) {
        Some(NewestCopy::Survivor(best))
    } else {
        (end >= best.last_log_index()).then_some(NewestCopy::Backup)
    }
}

/// Returns the recovery advice for a quorum loss. Keep the phrase "The newest copy is member", because the
/// script `recover-quorum.sh` searches for it.
pub(super) fn quorum_loss_remedy(
    survivors: &[SurvivingMember],
    backup_url: Option<&str>,
) -> String {
    let mut copies: Vec<String> = survivors.iter().map(SurvivingMember::describe).collect();
    copies
        .extend(BTreeSet::from_iter(survivors.iter().flat_map(SurvivingMember::describe_backups)));
    let has_backup = survivors.iter().any(|it| has_backup(&it.metrics));
    if has_backup && copies.len() == survivors.len() {
        copies.push("the backup's last revision is unknown".to_owned());
    }
    let url = shell_word(backup_url.unwrap_or("URL"));
    let steps = match find_newest_copy(survivors) {
        Some(NewestCopy::Survivor(survivor)) => survivor.recovery_steps(),
        Some(NewestCopy::Backup) => format!(
            "The newest copy is the backup: it is ahead of every surviving member.\nOnly if the other disks are \
             permanently lost: stop all members, and \
             keep their data directories. Then start a single member (with autopilot, all members) with an \
             empty data directory and `--restore-from={url}`, the destination in --backup-to."
        ),
        None if has_backup => format!(
            "{NEWEST_COPY_UNKNOWN_ADVICE} `kvutl backup list {url}` lists the histories: each \
            cluster that has backed up there has its own."
        ),
        None => NEWEST_COPY_UNKNOWN_ADVICE.to_owned(),
    };
    format!("{QUORUM_LOSS_REMEDY}\nCompare the remaining copies: {}.\n{steps}", copies.join("; "))
}

/// Suggests the Kubernetes recovery script if `survivor` is the name or URL of a pod from kvd's manifests.
fn kubernetes_recovery_hint(survivor: &str) -> String {
    let host = survivor.rsplit('/').next().unwrap_or_default();
    let survivor = host.split(['.', ':']).next().unwrap_or_default();
    match survivor.strip_prefix("etcd-").map(str::parse::<u32>) {
        Some(Ok(_)) => {
            format!(
                "\nOn Kubernetes, `deploy/k8s/recover-quorum.sh {survivor}` performs these steps."
            )
        }
        _ => String::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the remedy for logs with a commit index, a last term and a last index.
    fn advice(logs: &[[u64; 3]], backup_state: &str, backup_index: u64) -> String {
        let survivors = logs.iter().enumerate().map(|(number, [committed, term, last])| SurvivingMember {
            name: format!("m{number}"),
            status: None,
            metrics: Metrics(format!(
                "etcd_server_proposals_committed_total {committed}\nkvd_log_last_term {term}\n\
                 {LOG_LAST_INDEX_METRIC} {last}\nkvd_backup_enabled 1\nkvd_backup_end_index {backup_index}\n\
                 {BACKUP_END_REVISION_METRIC}{{history=\"h\",state=\"{backup_state}\"}} 5\n"
            )),
        });
        quorum_loss_remedy(&Vec::from_iter(survivors), None)
    }

    #[test]
    fn an_etcd_gets_only_flags_that_it_has() {
        for (metrics, has_bump) in [("", false), ("kvd_build_info 1\n", true)] {
            let survivor = SurvivingMember {
                name: "m0".to_owned(),
                status: None,
                metrics: Metrics(format!("etcd_server_version 1\n{metrics}")),
            };
            let text = quorum_loss_remedy(&[survivor], None);
            assert!(text.contains("--force-new-cluster"), "{text}");
            assert_eq!(text.contains("bump"), has_bump, "{text}");
        }
    }

    #[test]
    fn a_copy_is_named_only_if_it_has_the_writes_of_all_others() {
        let one: &[[u64; 3]] = &[[10, 2, 20]];
        for (logs, state, index, expected) in [
            (one, "restorable", 10, "is member m0"),
            (one, "restorable", 15, "No copy"),
            (one, "restorable", 20, "is the backup"),
            (one, "diverged", 5, "No copy"),
            (one, "unreadable", 0, "No copy"),
            (&[[8, 2, 12], [10, 2, 11]], "restorable", 10, "is member m0"),
            (&[[10, 3, 11], [10, 2, 30]], "restorable", 10, "is member m0"),
            (&[[10, 2, 10], [0, 0, 0]], "restorable", 10, "No copy"),
        ] {
            let text = advice(logs, state, index);
            assert!(text.contains(expected), "{logs:?} {index}: {text}");
        }
    }
}
