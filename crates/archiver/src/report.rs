//! The state of the continuous backup, for `/v1/backup` and the metrics.

use std::sync::atomic::Ordering;

use futures_util::future::BoxFuture;
use kvd_api::backup::{
    BackupReport, FailedAction, FullBackup, LastUpload, OtherHistory, RevisionSpan, Verification,
};
use kvd_api::health::member_name;
use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_api::pb::kvdpeerpb::StandingRequest;
use kvd_backup::{KeyId, Overview, RestorableRange};
use kvd_member::cluster::members;
use kvd_state::apply;
use kvd_state::error::Result;
use serde_json::{Value, json};

use crate::feature::{Backup, Settings};
use crate::schedule::BackupJob;
use crate::status::{EndState, Restorability};

fn to_span(range: &RestorableRange) -> RevisionSpan {
    RevisionSpan {
        first_revision: range.first,
        last_revision: range.last,
        from: range.from,
        until: range.until,
    }
}

fn to_other_history(Overview { name, owners, range, .. }: Overview) -> OtherHistory {
    OtherHistory { name, owners, range: range.as_ref().map(to_span) }
}

/// Returns the gap between two consecutive restorable ranges, which is the revisions that neither contains.
fn gap_between(pair: &[RestorableRange]) -> RestorableRange {
    RestorableRange {
        first: pair[0].last + 1,
        last: pair[1].first - 1,
        from: pair[0].until,
        until: pair[1].from,
    }
}

/// Returns the Unix time at which `action` last succeeded on any member. For a verification, returns 0 if the
/// latest one failed.
fn last_success_time(state: &BackupState, action: &str) -> i64 {
    if action == BackupJob::Full.name() {
        state.full_uploaded
    } else if action != BackupJob::Verify.name() {
        state.uploaded
    } else if state.proof_failure.is_empty() {
        state.proved
    } else {
        0
    }
}

impl Backup {
    /// Returns the replicated backup state, or the default if it cannot be read. The uploader reports that
    /// error.
    pub(crate) fn state(&self) -> BackupState {
        apply::backup(&self.member.store).unwrap_or_default()
    }

    /// Returns true if this cluster has started a backup history, and that history is in this member's
    /// `--backup-to`.
    pub(crate) fn has_started_history(&self, state: &BackupState) -> bool {
        state.number > 0
            && self.settings.as_ref().is_some_and(|settings| state.place == settings.to.to_string())
    }

    /// Returns the JSON of `/v1/backup`: a [`BackupReport`], or only `enabled` if there is no backup.
    ///
    /// Fails if the member records cannot be read.
    pub fn report(&self) -> BoxFuture<'_, Result<Value>> {
        Box::pin(async {
            match &self.settings {
                Some(settings) => {
                    self.status.was_reported.store(true, Ordering::Relaxed);
                    Ok(json!(self.build_report(settings, self.last_failure().await?)))
                }
                None => Ok(json!({ "enabled": false })),
            }
        })
    }

    /// Returns the newest failure on any member, preferring failures that no later attempt has resolved. All
    /// members are asked, because any of them may have made the attempt.
    async fn last_failure(&self) -> Result<Option<FailedAction>> {
        let statuses = members::ask_all(&self.member, StandingRequest::default()).await?;
        let state = self.state();
        let failures = statuses.iter().filter_map(|peer| {
            let failure = peer.answer.as_ref().ok()?.backup_failure.as_ref()?;
            let is_current = failure.seconds >= last_success_time(&state, &failure.action);
            Some((is_current, failure, &peer.member))
        });
        let newest_failure =
            failures.max_by_key(|(is_current, failure, _)| (*is_current, failure.seconds));
        Ok(newest_failure.map(|(_, failure, member)| FailedAction {
            action: failure.action.clone(),
            error: failure.error.clone(),
            time: failure.seconds,
            member_name: Some(member_name(member)),
        }))
    }

    fn build_report(&self, settings: &Settings, failure: Option<FailedAction>) -> BackupReport {
        let state = self.state();
        let audit = self.status.current_audit(&state);
        let has_forked = audit.as_ref().is_some_and(|audit| audit.has_forked);
        let is_checked = audit.is_some_and(|audit| audit.problem.is_none() && !audit.needs_old_key);
        let replaced_key = self.describe_replaced_key(settings.repository.keys());
        let is_key_replaced = replaced_key.is_some();
        let settings_problem = replaced_key.or_else(|| Some(self.mismatch()?.cause));
        let is_pending =
            failure.is_none() && state.proved == 0 && self.status.awaits_first_full_backup();
        let problem = match (settings_problem, self.status.restorability(&state)) {
            (Some(cause), _) => Some(cause),
            (None, Restorability::Broken { cause, .. }) if !is_pending => Some(cause),
            _ => None,
        };
        let ranges = self.status.ranges(&state);
        let others = self.survey(&state.history).into_iter().flat_map(|survey| survey.others);
        let key_id = settings.repository.keys().current();
        BackupReport {
            enabled: true,
            to: settings.to.to_string(),
            history: omit_empty(&state.history),
            branch: has_forked.then(|| format!("{:016x}", state.link)),
            key: (key_id != KeyId::NONE).then(|| key_id.to_string()),
            waits_for_take_over: !self.member.upstream.has_complete_data(),
            age_seconds: self.age_seconds(&state),
            is_checked: Some(is_checked),
            is_complete: is_checked
                && !is_key_replaced
                && self.seconds_out_of_contact(&state).is_none()
                && !self.member.store.has_changed(state.revision, state.index),
            newest: (state.uploaded > 0).then(|| LastUpload {
                time: state.uploaded,
                revision: state.revision,
                member: format!("{:x}", state.member),
            }),
            full_backup: (state.full_uploaded > 0).then_some(FullBackup {
                time: state.full_uploaded,
                revision: state.full_revision,
                bytes: state.full_bytes,
            }),
            restorable_since: if problem.is_none() {
                ranges.last().map(|range| range.from)
            } else {
                None
            },
            ranges: ranges.iter().map(to_span).collect(),
            gaps: ranges.windows(2).map(|pair| to_span(&gap_between(pair))).collect(),
            problem,
            verification: (state.proved > 0).then(|| Verification {
                time: state.proved,
                revision: state.proved_revision,
                ok: state.proof_failure.is_empty(),
                error: omit_empty(&state.proof_failure),
            }),
            failure,
            other_histories: others.map(to_other_history).collect(),
        }
    }

    fn set_history_end_gauges(&self) {
        let metrics = &self.member.metrics;
        let history_ends = self.status.history_ends.lock();
        let mut restorable_log_index = 0;
        metrics.backup_end_revision.reset();
        for end in history_ends.iter() {
            let state = match end.state {
                EndState::Restorable { index } => {
                    restorable_log_index = index.cast_signed();
                    "restorable"
                }
                EndState::Unreadable => "unreadable",
                EndState::Diverged => "diverged",
            };
            let labels = [end.history.as_str(), state];
            metrics.backup_end_revision.with_label_values(&labels).set(end.revision);
        }
        metrics.backup_end_index.set(restorable_log_index);
    }

    pub(crate) fn set_gauges(&self) {
        let Some(settings) = &self.settings else {
            return;
        };
        let metrics = &self.member.metrics;
        let state = self.state();
        metrics.backup_enabled.set(1);
        metrics.backup_interval.set(i64::try_from(settings.interval.as_secs()).unwrap_or(i64::MAX));
        self.set_history_end_gauges();
        metrics.backup_age.set(self.age_seconds(&state));
        let is_restorable = self.status.restorability(&state) == Restorability::Restorable
            && self.describe_replaced_key(settings.repository.keys()).is_none();
        metrics.backup_restorable.set(is_restorable.into());
        metrics.backup_gaps.set(self.status.ranges(&state).windows(2).len() as i64);
        metrics.backup_full.set(state.full_uploaded);
        let interval_seconds = settings.verify_interval.map_or(0, |interval| interval.as_secs());
        metrics.backup_verify_interval.set(i64::try_from(interval_seconds).unwrap_or(i64::MAX));
        metrics.backup_verified_at.set(state.proved);
        metrics.backup_verify_ok.set((state.proved > 0 && state.proof_failure.is_empty()).into());
    }
}

fn omit_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}
