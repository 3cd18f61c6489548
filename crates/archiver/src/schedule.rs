//! Decides when this member uploads changes, makes a full backup, or verifies the backup. The members take
//! turns; see `upload_order`.

use std::time::Duration;

use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_base::clock::unix_seconds;
use kvd_state::apply;
use tokio::time::Instant;

use crate::uploader::Uploader;
use crate::verification::{self, Scope};

/// The longest interval between checks for changes to upload. It is short because a compaction may be waiting
/// for the upload.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(500);
/// The shortest interval between checks for changes to upload.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// The longest time between two full backups, in seconds.
pub(crate) const FULL_BACKUP_AGE_SECONDS_MAX: u64 = 24 * 3600;
/// Large deltas trigger an early full backup, but only if the last one is this many seconds old and the
/// deltas since then exceed `DELTA_BYTES_PER_FULL_MIN`.
const FULL_BACKUP_AGE_SECONDS_MIN: u64 = 3600;
const DELTA_BYTES_PER_FULL_MIN: u64 = 256 << 20;
/// A failed verification is retried within this time.
const VERIFICATION_RETRY_SECONDS: u64 = 3600;
/// The pause after a failed full backup or verification starts at the upload interval, and doubles up to this
/// limit.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(120);

/// The name of a delta upload in failure reports.
pub(crate) const DELTA_UPLOAD_ACTION: &str = "upload changes";

/// A long-running job: starting a history, uploading a full backup, or verifying.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum BackupJob {
    Begin,
    Full,
    Verify,
}

impl BackupJob {
    pub(crate) fn name(self) -> &'static str {
        match self {
            BackupJob::Begin => "begin a backup",
            BackupJob::Full => "upload a full backup",
            BackupJob::Verify => "verify the backup",
        }
    }
}

/// Returns the distance in seconds between a Unix time and now. Future times count as old too, so that a
/// clock that was once ahead cannot postpone full backups and verifications.
pub(crate) fn age_seconds(unix_time: i64) -> u64 {
    unix_seconds().abs_diff(unix_time)
}

impl Uploader {
    /// Runs this member's part of the backup. Never returns.
    pub(crate) async fn run(&self) {
        tokio::join!(
            self.track_pending_changes(),
            self.upload_deltas(),
            self.run_backup_jobs(),
            self.monitor(),
            self.watch_mismatch(),
            self.watch_key_file(),
            self.monitor_history_ends()
        );
    }

    /// Returns how long the backup's tasks sleep between checks for work.
    pub(crate) fn poll_interval(&self) -> Duration {
        (self.settings.interval / 10).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
    }

    /// Records when changes appear, for the backup's age. It runs beside the uploads, because an upload
    /// lacks the changes that are made during it.
    async fn track_pending_changes(&self) {
        loop {
            tokio::time::sleep(self.poll_interval()).await;
            let Ok(state) = self.state() else { continue };
            let has_changed = self.has_started_history(&state)
                && self.member.store.has_changed(state.revision, state.index);
            let pending_index = has_changed.then_some(self.member.raft.applied_index().0);
            self.backup.status.record_pending_changes(&state, pending_index);
        }
    }

    /// Uploads the changes every interval, when it is this member's turn.
    async fn upload_deltas(&self) {
        let store = &self.member.store;
        let mut last_attempt: Option<Instant> = None;
        let mut current_wait: Option<(u64, Instant)> = None;
        loop {
            tokio::time::sleep(self.poll_interval()).await;
            let Ok(state) = self.state() else { continue };
            if !self.has_started_history(&state) {
                continue; // a full backup begins the history
            }
            store.note_backup(state.index, state.revision);
            // Let compactions proceed without waiting for uploads if there is no full backup and deltas fail
            // too, as in a read-only destination. Nothing could be restored from such a backup anyway.
            store.set_backup_paused(state.full_bytes == 0 && self.backup.status.is_stuck(&state));
            if !store.has_changed(state.revision, state.index) {
                current_wait = None;
                continue;
            }
            // Measure how long the changes have waited. An upload by any member increments `state.number`,
            // which restarts the measurement.
            let ongoing_wait = current_wait.filter(|(number, _)| *number == state.number);
            let (_, pending_since) =
                *current_wait.insert(ongoing_wait.unwrap_or((state.number, Instant::now())));
            let is_compaction_waiting = store.is_compaction_waiting_for_backup();
            let is_due =
                |start: Instant| is_compaction_waiting || start.elapsed() >= self.upload_delay();
            let Some(preceding_members) = self.preceding_uploaders(&state) else { continue };
            if !last_attempt.is_none_or(is_due) {
                continue;
            }
            let turns_expired = self.have_turns_expired(&preceding_members, pending_since);
            if !turns_expired {
                // Upload before this member's turn only if the upload is due, and no member earlier in the
                // upload order can perform it.
                let must_step_in =
                    is_due(pending_since) && self.are_all_absent_or_stuck(&preceding_members).await;
                if !must_step_in {
                    continue;
                }
            }
            last_attempt = Some(Instant::now());
            let is_last_candidate =
                turns_expired && preceding_members.len() + 1 == self.member.status().voters.len();
            let result = self.upload_delta(&state, is_last_candidate).await;
            if result.is_err() {
                self.backup.status.mark_stuck(&state);
            }
            self.backup.status.record_outcome(&self.member.metrics, DELTA_UPLOAD_ACTION, &result);
        }
    }

    /// Makes full backups and verifies the backup, when it is this member's turn.
    async fn run_backup_jobs(&self) {
        let started_at = Instant::now();
        let mut retry_pause = self.settings.interval;
        loop {
            tokio::time::sleep(POLL_INTERVAL_MAX).await;
            let Ok(state) = self.state() else { continue };
            if apply::cluster_version(&self.member.store).is_none() {
                continue;
            }
            let Some(preceding_members) = self.preceding_uploaders(&state) else { continue };
            let is_foreign = self.backup.has_foreign_history(&state);
            if is_foreign && !self.must_leave_history(&state).await {
                continue;
            }
            let job = if is_foreign
                || !self.has_started_history(&state)
                || self.backup.status.needs_new_history(&state)
            {
                BackupJob::Begin
            } else if self.is_full_backup_due(&state) {
                BackupJob::Full
            } else if self.is_verification_due(&state) {
                BackupJob::Verify
            } else {
                continue;
            };
            // Leave the job to a reachable member that is earlier in the upload order. For the first backup,
            // wait only for a limited time, because that member may be unable to reach the destination.
            let is_first_backup_overdue =
                state.number == 0 && self.have_turns_expired(&preceding_members, started_at);
            let is_first = if is_foreign {
                self.lack_backup_settings(&preceding_members).await
            } else {
                is_first_backup_overdue || self.are_all_absent(&preceding_members).await
            };
            if !is_first {
                continue;
            }
            let result = match job {
                BackupJob::Begin => self.begin_history(&state).await,
                BackupJob::Full => self.upload_full(Some(&state)).await,
                BackupJob::Verify => verification::verify(self, Scope::Sample).await,
            };
            self.backup.status.record_outcome(&self.member.metrics, job.name(), &result);
            if result.is_err() {
                tokio::time::sleep(retry_pause).await;
                retry_pause = (retry_pause * 2).min(RETRY_PAUSE_MAX);
            } else {
                retry_pause = self.settings.interval;
            }
        }
    }

    fn is_full_backup_due(&self, state: &BackupState) -> bool {
        let full_backup_age_seconds = age_seconds(state.full_uploaded);
        let has_changed = state.revision > state.full_revision || state.part_bytes > 0;
        let are_deltas_large = state.part_bytes > state.full_bytes.max(DELTA_BYTES_PER_FULL_MIN);
        // Old objects expire only when a later full backup replaces them, so a short retention needs more
        // frequent full backups.
        let age_seconds_max = self.settings.keep.map_or(FULL_BACKUP_AGE_SECONDS_MAX, |keep| {
            keep.as_secs().min(FULL_BACKUP_AGE_SECONDS_MAX)
        });
        let is_required = state.full_uploaded == 0
            || full_backup_age_seconds >= FULL_BACKUP_AGE_SECONDS_MAX
            || self.backup.status.needs_full_backup(state);
        let allows_expiry = full_backup_age_seconds >= age_seconds_max;
        let speeds_up_restore =
            are_deltas_large && full_backup_age_seconds >= FULL_BACKUP_AGE_SECONDS_MIN;
        is_required || has_changed && (allows_expiry || speeds_up_restore)
    }

    fn is_verification_due(&self, state: &BackupState) -> bool {
        let Some(interval) = self.settings.verify_interval else {
            return false;
        };
        let mut interval_seconds = interval.as_secs();
        if !state.proof_failure.is_empty() {
            interval_seconds = interval_seconds.min(VERIFICATION_RETRY_SECONDS);
        }
        // Verify only after a successful audit. A backup that is known to be broken must be repaired first.
        let audit = self.backup.status.current_audit(state);
        age_seconds(state.proved) >= interval_seconds
            && audit.is_some_and(|audit| audit.problem.is_none())
    }
}
