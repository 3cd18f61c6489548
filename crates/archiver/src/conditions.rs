//! The health conditions, metrics and status that the backup adds to a member's reports.

use std::time::Duration;

use kvd_api::health::{BACKUP_FAILURE_REMEDY, Condition, ConditionName};
use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_api::pb::kvdpeerpb::{BackupFailure, StandingReply};
use kvd_member::replica::health::Reporter;

use crate::feature::{Backup, Settings};
use crate::key_file::REPLACED_KEY_REMEDY;
use crate::schedule::{FULL_BACKUP_AGE_SECONDS_MAX, age_seconds};
use crate::status::Restorability;

/// The `backup_age` condition turns bad when a change has waited this long for its upload.
const LAG_SECONDS_MAX: u64 = 300;
/// The delay before the member reports an unrestorable backup. This gives the first full backup time to
/// finish.
const UNRESTORABLE_GRACE: Duration = Duration::from_secs(10);
/// A full backup or a verification is overdue after twice its interval plus this margin.
const OVERDUE_MARGIN_SECONDS: u64 = 3600;

impl Backup {
    fn restorable_condition(&self, settings: &Settings, state: &BackupState) -> Condition {
        const NAME: ConditionName = ConditionName::BackupRestorable;
        // This comes first, because other remedies include a restart, which may lose the key's only copy.
        if let Some(cause) = self.describe_replaced_key(settings.repository.keys()) {
            return Condition::bad(NAME, cause, REPLACED_KEY_REMEDY);
        }
        if let Some(mismatch) = self.mismatch() {
            return Condition::bad(NAME, mismatch.cause, mismatch.remedy);
        }
        // If the last audit succeeded or a new one was requested, a failed action is ignored. Otherwise the
        // failure makes the condition bad at once, even before the first audit or during the grace period.
        let failure = self.status.failure().map(|it| it.to_string());
        let cause = match (self.status.restorability(state), failure) {
            (Restorability::Restorable, _) => return Condition::good(NAME),
            (Restorability::Unknown, _) if self.status.is_audit_due() => {
                return Condition::unknown(NAME, "the backup destination is being checked");
            }
            (Restorability::Unknown, None) => {
                return Condition::unknown(NAME, "the backup destination has not been checked yet");
            }
            (Restorability::Broken { cause, since }, None)
                if since.elapsed() < UNRESTORABLE_GRACE =>
            {
                return Condition::unknown(NAME, cause);
            }
            (Restorability::Unknown, Some(failure)) => failure,
            (Restorability::Broken { cause, .. }, Some(failure)) if state.number == 0 => {
                format!("{cause}: {failure}")
            }
            (Restorability::Broken { cause, .. }, _) => cause,
        };
        Condition::bad(
            NAME,
            format!("the newest state cannot be restored from the backup: {cause}"),
            format!("This persists until a new full backup is uploaded. {BACKUP_FAILURE_REMEDY}"),
        )
    }

    fn verification_condition(&self, state: &BackupState, interval: Duration) -> Condition {
        const NAME: ConditionName = ConditionName::BackupVerification;
        let remedy = "`kvctl backup verify` tries again, and `kvctl backup status` lists what can be restored.";
        let overdue_seconds = match state.proved {
            0 => self.status.started_at().elapsed().as_secs(),
            verified_at => {
                age_seconds(verified_at).saturating_sub(interval.as_secs().saturating_mul(2))
            }
        };
        match state.proof_failure.as_str() {
            "" if overdue_seconds > OVERDUE_MARGIN_SECONDS => {
                Condition::bad(NAME, "the verification of the backup is overdue", remedy)
            }
            "" if state.proved == 0 => {
                Condition::unknown(NAME, "the backup has not been verified yet")
            }
            "" => Condition::good(NAME),
            failure => Condition::bad(
                NAME,
                format!("the last verification of the backup failed: {failure}"),
                remedy,
            ),
        }
    }

    fn active_backup_conditions(&self, settings: &Settings) -> Vec<Condition> {
        let state = self.state();
        let lag_seconds = self.lag_seconds(&state).unsigned_abs();
        let is_behind =
            lag_seconds > LAG_SECONDS_MAX.max(settings.interval.as_secs().saturating_mul(2));
        // Round the lag down to whole minutes, so that all members report the same cause.
        let lag_problem = is_behind.then(|| {
            format!("the backup lacks the changes of the last {} s", lag_seconds - lag_seconds % 60)
        });
        let failure = self.status.failure();
        let lag_problem = match failure {
            Some(failure) if lag_problem.is_none() && self.status.is_stuck(&state) => {
                Some(format!("the backup lacks the last changes: {failure}"))
            }
            _ => lag_problem,
        };
        // Without a quorum, uploads cannot be recorded in the Raft log, so the backup may only appear to lag.
        // Do not report a lag if the destination already contains the current revision.
        let revision = self.member.store.current_revision();
        let lag_problem =
            if lag_problem.is_some() && self.status.is_restorable_without_quorum(revision) {
                None
            } else {
                lag_problem
            };
        let is_overdue = state.full_uploaded > 0
            && age_seconds(state.full_uploaded)
                > 2 * FULL_BACKUP_AGE_SECONDS_MAX + OVERDUE_MARGIN_SECONDS;
        let overdue_problem = is_overdue.then(|| {
            format!("the last full backup dates from {}", kvd_backup::time(state.full_uploaded))
        });
        let mut conditions = vec![
            self.restorable_condition(settings, &state),
            self.predecessor_condition(settings),
            self.lost_writes_condition(settings),
            Condition::from_problem(ConditionName::BackupAge, lag_problem, BACKUP_FAILURE_REMEDY),
            Condition::from_problem(
                ConditionName::BackupFull,
                overdue_problem,
                BACKUP_FAILURE_REMEDY,
            ),
            self.writers_condition(settings, &state),
        ];
        conditions.extend(
            settings.verify_interval.map(|interval| self.verification_condition(&state, interval)),
        );
        conditions
    }
}

impl Reporter for Backup {
    fn conditions(&self) -> Vec<Condition> {
        match &self.settings {
            None => Vec::new(),
            Some(settings) if self.member.upstream.has_complete_data() => {
                self.active_backup_conditions(settings)
            }
            Some(_) => vec![Condition::unknown(
                ConditionName::BackupAge,
                "the backup is waiting for the source cluster to be copied (--follow)",
            )],
        }
    }

    fn collect_metrics(&self) {
        self.set_gauges();
    }

    fn add_status(&self, reply: &mut StandingReply) {
        if let Some(settings) = &self.settings {
            reply.backup_settings = Some(settings.into());
            let state = self.state();
            reply.backup_is_stuck = self.status.is_stuck(&state);
            // Without this state, the other members skip this one in the upload order.
            reply.backup = (!self.has_foreign_history(&state)).then_some(state);
            reply.backup_failure = self.status.failure().map(BackupFailure::from);
        }
    }
}
