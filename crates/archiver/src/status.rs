//! The facts about the backup that only this member knows: its last audit, and its last failure.

use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_api::pb::kvdpeerpb::BackupFailure;
use kvd_backup::{Audit, Overview, RestorableRange};
use kvd_base::clock::unix_seconds;
use kvd_state::error::Result;
use kvd_telemetry::metrics::Metrics;
use parking_lot::Mutex;

use crate::mismatch::SettingsMismatch;
use crate::ownership::Ownership;
use crate::survey::Survey;

/// The interval between warnings about the same fault.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The most entries in [`Status::pending_changes`]. Beyond that, the two oldest are merged.
const SIGHTINGS_MAX: usize = 1024;

/// Identifies the period from one full backup to the next. An audit's result is valid only within its epoch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct FullBackupEpoch {
    history: String,
    /// The upload time, revision and size of the newest full backup.
    full_backup: (i64, i64, u64),
}

impl FullBackupEpoch {
    pub(crate) fn of(state: &BackupState) -> FullBackupEpoch {
        FullBackupEpoch {
            history: state.history.clone(),
            full_backup: (state.full_uploaded, state.full_revision, state.full_bytes),
        }
    }
}

pub(crate) struct AuditOutcome {
    pub(crate) epoch: FullBackupEpoch,
    pub(crate) audit: kvd_backup::Result<Audit>,
    /// True if a new full backup is needed, because the backup is broken or depends on an old encryption key.
    pub(crate) needs_full_backup: bool,
    /// True if the full backup must start a new history, because a restore from this one would follow a
    /// clone's uploads.
    pub(crate) needs_new_history: bool,
}

/// The verdict on whether the last upload can be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Restorability {
    /// The history has not been audited, or an operator's command has failed since the last audit.
    Unknown,
    Restorable,
    /// The last upload cannot be restored, or the destination cannot be read.
    Broken {
        cause: String,
        since: Instant,
    },
}

/// The newest point of a history, as read from the destination.
pub(crate) struct HistoryEnd {
    pub(crate) history: String,
    /// The last revision, or 0 if it is not known.
    pub(crate) revision: i64,
    pub(crate) state: EndState,
}

/// Tells whether an operator could recover this cluster from a [`HistoryEnd`].
#[derive(Clone, Copy)]
pub(crate) enum EndState {
    /// The history can restore this cluster's state up to the log index `index`.
    Restorable {
        index: u64,
    },
    Unreadable,
    /// Another cluster has written to the history, so its log indexes cannot be compared with this member's.
    Diverged,
}

impl HistoryEnd {
    pub(crate) fn new(history: &str, revision: i64, state: EndState) -> HistoryEnd {
        HistoryEnd { history: history.to_owned(), revision, state }
    }
}

/// A failed upload or verification on this member.
#[derive(Clone)]
pub(crate) struct Failure {
    pub(crate) text: String,
    pub(crate) action: &'static str,
    /// When the action failed, in seconds since 1970.
    pub(crate) seconds: i64,
    logged_at: Instant,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "cannot {}: {}", self.action, self.text)
    }
}

impl From<Failure> for BackupFailure {
    fn from(failure: Failure) -> BackupFailure {
        BackupFailure {
            action: failure.action.to_owned(),
            error: failure.text,
            seconds: failure.seconds,
        }
    }
}

/// This member's latest observations of the backup.
pub(crate) struct Status {
    /// When the backup task started.
    started_at: Mutex<Instant>,
    /// When this member last had every acknowledged write. `None` until it first catches up.
    pub(crate) last_contact: Mutex<Option<Instant>>,
    failure: Mutex<Option<Failure>>,
    /// Ascending log indexes that are waiting to be uploaded, each with when this member first saw it.
    pending_changes: Mutex<Vec<(u64, Instant)>>,
    /// Log indexes that were waiting when this member regained contact, each with its earliest possible time.
    /// That may be far too early, so it counts for the age, but raises no alarm.
    missed_changes: Mutex<Vec<(u64, Instant)>>,
    /// The `BackupState::number` at which this member last failed to upload a delta, or 0.
    stuck_state_number: AtomicU64,
    pub(crate) ownership: Mutex<Option<Ownership>>,
    pub(crate) survey: Mutex<Option<Survey>>,
    /// True if somebody has asked for the status, so that the next audit checks whether the survey is stale.
    pub(crate) was_reported: AtomicBool,
    /// If this cluster started empty, the earlier histories that it should perhaps have been restored from.
    pub(crate) predecessors: Mutex<Vec<Overview>>,
    /// The histories that contain writes lost by `--force-new-cluster`, each with the first and last lost
    /// revision.
    pub(crate) lost_writes: Mutex<Vec<(String, i64, i64)>>,
    /// How far each relevant backup history reaches, so that the operator can find the newest data after a
    /// quorum loss. Empty while this member has a leader.
    pub(crate) history_ends: Mutex<Vec<HistoryEnd>>,
    /// A difference in the members' backup settings that explains why this member cannot find or read some
    /// objects.
    pub(crate) mismatch: Mutex<Option<SettingsMismatch>>,
    /// True if `--backup-key-file` lacks the key in use.
    pub(crate) is_key_replaced: AtomicBool,
    /// The last audit, and when the backup last changed between restorable and broken.
    audit_outcome: Mutex<Option<(AuditOutcome, Instant)>>,
    /// True if an immediate audit is needed, because a requested upload or verification has failed.
    is_audit_due: AtomicBool,
}

impl Default for Status {
    fn default() -> Status {
        Status {
            started_at: Mutex::new(Instant::now()),
            last_contact: Mutex::default(),
            failure: Mutex::default(),
            pending_changes: Mutex::default(),
            missed_changes: Mutex::default(),
            stuck_state_number: AtomicU64::new(0),
            lost_writes: Mutex::default(),
            ownership: Mutex::default(),
            survey: Mutex::default(),
            was_reported: AtomicBool::new(false),
            predecessors: Mutex::default(),
            history_ends: Mutex::default(),
            mismatch: Mutex::default(),
            is_key_replaced: AtomicBool::new(false),
            audit_outcome: Mutex::default(),
            is_audit_due: AtomicBool::new(false),
        }
    }
}

impl AuditOutcome {
    fn problem(&self) -> Option<String> {
        match &self.audit {
            Ok(audit) => audit.problem.clone(),
            Err(error) => Some(error.to_string()),
        }
    }
}

fn earliest_after(changes: &[(u64, Instant)], uploaded_index: u64) -> Option<Instant> {
    changes.iter().filter(|(index, _)| *index > uploaded_index).map(|(_, time)| *time).min()
}

impl Status {
    /// Records that the task has started, and discards the previous run's audit.
    pub(crate) fn record_start(&self) {
        *self.started_at.lock() = Instant::now();
        *self.audit_outcome.lock() = None;
    }

    pub(crate) fn started_at(&self) -> Instant {
        *self.started_at.lock()
    }

    /// Records that changes up to the log index `pending_index` are waiting to be uploaded, or that none are.
    pub(crate) fn record_pending_changes(&self, state: &BackupState, pending_index: Option<u64>) {
        self.missed_changes
            .lock()
            .retain(|(index, _)| pending_index.is_some() && *index > state.index);
        let mut sightings = self.pending_changes.lock();
        let Some(pending_index) = pending_index else {
            sightings.clear();
            return;
        };
        sightings.retain(|(index, _)| *index > state.index);
        if sightings.last().is_none_or(|(index, _)| *index < pending_index) {
            sightings.push((pending_index, Instant::now()));
        }
        while sightings.len() > SIGHTINGS_MAX {
            // Keep the earlier time, so that the age is never too low.
            let (index, seen_at) = sightings.remove(1);
            sightings[0] = (index, seen_at.min(sightings[0].1));
        }
    }

    /// Records that the changes up to the log index `index` may already have `waited` for their upload.
    pub(crate) fn record_missed_changes(&self, index: u64, waited: Duration) {
        if let Some(since) = Instant::now().checked_sub(waited) {
            self.missed_changes.lock().push((index, since));
        }
    }

    /// Returns when this member first saw the oldest change that `state` lacks, or `None` if there is none.
    pub(crate) fn pending_since(&self, state: &BackupState) -> Option<Instant> {
        earliest_after(&self.pending_changes.lock(), state.index)
    }

    /// Returns the earliest possible time of the changes that `state` lacks, and that this member found after
    /// it was out of contact. Returns `None` if there are none.
    pub(crate) fn missed_since(&self, state: &BackupState) -> Option<Instant> {
        earliest_after(&self.missed_changes.lock(), state.index)
    }

    /// Records that this member cannot upload the changes after `state`, so that another member takes over.
    pub(crate) fn mark_stuck(&self, state: &BackupState) {
        self.stuck_state_number.store(state.number, Ordering::Relaxed);
    }

    /// Returns true if this member failed to upload a delta, and the replicated backup state has not changed
    /// since.
    pub(crate) fn is_stuck(&self, state: &BackupState) -> bool {
        state.number > 0 && self.stuck_state_number.load(Ordering::Relaxed) == state.number
    }

    /// Records and logs an action's failure, or clears its earlier failure if it has succeeded.
    pub(crate) fn record_outcome(
        &self,
        metrics: &Metrics,
        action: &'static str,
        result: &Result<()>,
    ) {
        let mut failure = self.failure.lock();
        let previous_failure = failure.take_if(|failure| failure.action == action);
        let Err(error) = result else {
            if previous_failure.is_some() {
                tracing::info!(action, "the backup works again");
            }
            return;
        };
        metrics.backup_failures.inc();
        let text = error.to_string();
        let logged_at = previous_failure
            .map(|previous_failure| previous_failure.logged_at)
            .filter(|at| at.elapsed() < LOG_INTERVAL);
        if logged_at.is_none() {
            tracing::warn!(action, error = text, "the backup failed; trying again");
        }
        *failure = Some(Failure {
            text,
            action,
            seconds: unix_seconds(),
            logged_at: logged_at.unwrap_or_else(Instant::now),
        });
    }

    /// Returns true if the destination is known to contain a restorable backup up to `revision`. Relies on
    /// `history_ends`, which is filled in only while the member has no leader.
    pub(crate) fn is_restorable_without_quorum(&self, revision: i64) -> bool {
        let history_ends = self.history_ends.lock();
        history_ends
            .iter()
            .any(|end| matches!(end.state, EndState::Restorable { .. }) && end.revision >= revision)
    }

    pub(crate) fn failure(&self) -> Option<Failure> {
        self.failure.lock().clone()
    }

    /// Requests an immediate audit, because the last audit's result may be outdated.
    pub(crate) fn request_audit(&self) {
        self.is_audit_due.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_audit_due(&self) -> bool {
        self.is_audit_due.load(Ordering::Relaxed)
    }

    /// Stores an audit's outcome, and warns when a new full backup first becomes necessary.
    pub(crate) fn record_audit(&self, audit_outcome: AuditOutcome) {
        let mut last_audit = self.audit_outcome.lock();
        if audit_outcome.needs_full_backup
            && !last_audit.as_ref().is_some_and(|(last_audit, _)| last_audit.needs_full_backup)
        {
            let cause = audit_outcome.problem().unwrap_or_else(|| "the key has changed".to_owned());
            tracing::warn!(cause, "a new full backup is needed");
        }
        let audit_with_same_verdict = last_audit.take().filter(|(last_audit, _)| {
            last_audit.problem().is_some() == audit_outcome.problem().is_some()
        });
        *last_audit = Some((
            audit_outcome,
            audit_with_same_verdict.map_or_else(Instant::now, |(_, since)| since),
        ));
        self.is_audit_due.store(false, Ordering::Relaxed);
    }

    /// Returns whether the backup that `state` describes can be restored, according to the last audit.
    pub(crate) fn restorability(&self, state: &BackupState) -> Restorability {
        let audit_outcome = self.audit_outcome.lock();
        match audit_outcome
            .as_ref()
            .filter(|(audit_outcome, _)| audit_outcome.epoch.history == state.history)
        {
            Some((audit_outcome, since)) => match audit_outcome.problem() {
                Some(cause) => Restorability::Broken { cause, since: *since },
                None if self.is_audit_due() => Restorability::Unknown,
                None => Restorability::Restorable,
            },
            None if state.number > 0 => Restorability::Unknown,
            None => Restorability::Broken {
                cause: "the first full backup has not started".to_owned(),
                since: self.started_at(),
            },
        }
    }

    /// Returns true if the last audit could list the destination, but found objects missing or unusable.
    pub(crate) fn has_unusable_objects(&self) -> bool {
        let audit_outcome = self.audit_outcome.lock();
        audit_outcome.as_ref().is_some_and(|(it, _)| it.audit.is_ok() && it.problem().is_some())
    }

    /// Returns the last audit of the cluster's history, or `None` if it failed.
    pub(crate) fn last_audit(&self, state: &BackupState) -> Option<Audit> {
        let audit_outcome = self.audit_outcome.lock();
        let (outcome, _) = audit_outcome.as_ref()?;
        outcome.audit.clone().ok().filter(|_| outcome.epoch.history == state.history)
    }

    /// Returns true if the last audit found nothing to restore, and ran before the history's first full
    /// backup was complete.
    pub(crate) fn awaits_first_full_backup(&self) -> bool {
        self.audit_outcome.lock().as_ref().is_some_and(|(outcome, _)| {
            let (_, _, full_bytes) = outcome.epoch.full_backup;
            full_bytes == 0 && outcome.audit.as_ref().is_ok_and(|audit| audit.ranges.is_empty())
        })
    }

    /// Returns the last audit, or `None` if it failed or predates the newest full backup.
    pub(crate) fn current_audit(&self, state: &BackupState) -> Option<Audit> {
        let audit_outcome = self.audit_outcome.lock();
        let (audit_outcome, _) = audit_outcome
            .as_ref()
            .filter(|(audit_outcome, _)| audit_outcome.epoch == FullBackupEpoch::of(state))?;
        audit_outcome.audit.clone().ok()
    }

    /// Returns true if the last audit found that a new full backup is needed, and none has been uploaded
    /// since that audit.
    pub(crate) fn needs_full_backup(&self, state: &BackupState) -> bool {
        let audit_outcome = self.audit_outcome.lock();
        audit_outcome.as_ref().is_some_and(|(audit_outcome, _)| {
            audit_outcome.needs_full_backup && audit_outcome.epoch == FullBackupEpoch::of(state)
        })
    }

    /// Returns true if the last audit found that a new history must be started, and no full backup has been
    /// uploaded since that audit.
    pub(crate) fn needs_new_history(&self, state: &BackupState) -> bool {
        let audit_outcome = self.audit_outcome.lock();
        audit_outcome.as_ref().is_some_and(|(audit_outcome, _)| {
            audit_outcome.needs_new_history && audit_outcome.epoch == FullBackupEpoch::of(state)
        })
    }

    /// Returns the restorable revision ranges that the last audit found, with the newest range extended by
    /// the deltas uploaded since then.
    pub(crate) fn ranges(&self, state: &BackupState) -> Vec<RestorableRange> {
        let audit_outcome = self.audit_outcome.lock();
        let Some((AuditOutcome { epoch, audit: Ok(audit), .. }, _)) = audit_outcome
            .as_ref()
            .filter(|(audit_outcome, _)| audit_outcome.epoch.history == state.history)
        else {
            return Vec::new();
        };
        let mut ranges = audit.ranges.clone();
        let can_extend_last_range = audit.problem.is_none() && *epoch == FullBackupEpoch::of(state);
        if let Some(last_range) = ranges
            .last_mut()
            .filter(|last_range| can_extend_last_range && last_range.last < state.revision)
        {
            (last_range.last, last_range.until) = (state.revision, state.seconds);
        }
        ranges
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_change_is_kept_apart_from_the_measured_lag() {
        let status = Status::default();
        let state = BackupState { index: 5, ..BackupState::default() };
        status.record_missed_changes(7, Duration::from_secs(1));
        assert!(status.pending_since(&state).is_none());
        status.record_pending_changes(&state, Some(7));
        assert!(status.missed_since(&state).is_some());
        status.record_pending_changes(&state, None);
        assert!(status.missed_since(&state).is_none());
    }
}
