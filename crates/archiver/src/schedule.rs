//! Decides when this member uploads changes, makes a full backup, or verifies the backup. The members take
//! turns; see `turns`.

use std::time::Duration;

use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_base::clock::unix_seconds;
use kvd_state::apply;
use tokio::time::Instant;

use crate::uploader::Uploader;
use crate::verification::{self, Scope};

/// Longest time between two polls for changes, so that a compaction does not wait long.
const POLL: Duration = Duration::from_millis(500);
/// Shortest time between two polls.
const POLL_MIN: Duration = Duration::from_millis(10);
/// Longest time between two full backups.
pub(crate) const FULL_AGE: u64 = 24 * 3600;
/// Shortest time between two full backups, and the bytes of deltas that are worth one.
const FULL_AGE_MIN: u64 = 3600;
const FULL_BYTES_MIN: u64 = 256 << 20;
/// Seconds after a failed verification until the next one, at most.
const VERIFICATION_RETRY: u64 = 3600;
/// Longest pause after a failed full backup or verification. The first one is the interval of uploads.
const PAUSE_MAX: Duration = Duration::from_secs(120);

/// The name of the upload of a delta in the status.
pub(crate) const UPLOAD_CHANGES: &str = "upload changes";

/// Work that takes long.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Work {
    Begin,
    Full,
    Verify,
}

impl Work {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Work::Begin => "begin a backup",
            Work::Full => "upload a full backup",
            Work::Verify => "verify the backup",
        }
    }
}

/// Returns the seconds between a time and now. A time in the future counts, too: a clock that was ahead for a
/// while must not stop full backups and verifications for as long.
pub(crate) fn age(seconds: i64) -> u64 {
    unix_seconds().abs_diff(seconds)
}

impl Uploader {
    /// Runs this member's part of the backup. Never returns.
    pub(crate) async fn run(&self) {
        tokio::join!(
            self.upload_deltas(),
            self.run_full_backups(),
            self.monitor(),
            self.watch_mismatch(),
            self.watch_ends()
        );
    }

    /// The time between two polls of the state.
    pub(crate) fn poll(&self) -> Duration {
        (self.settings.interval / 10).clamp(POLL_MIN, POLL)
    }

    /// Uploads the changes every interval, when it is this member's turn.
    async fn upload_deltas(&self) {
        let store = &self.member.store;
        let mut last_try: Option<Instant> = None;
        let mut waiting: Option<(u64, Instant)> = None;
        loop {
            tokio::time::sleep(self.poll()).await;
            let Ok(state) = self.state() else { continue };
            if !self.has_begun(&state) {
                continue; // a full backup begins the history
            }
            store.note_backup(state.index, state.revision);
            // A destination that lists but refuses writes lets a chain begin, and leaves it without its full
            // backup. Such a chain restores nothing, so compactions need not wait for it.
            store.set_backup_paused(state.full_bytes == 0 && self.backup.status.is_stuck(&state));
            let has_changed = store.has_changed(state.revision, state.index);
            self.backup.status.note_changes(has_changed, state.index);
            if !has_changed {
                waiting = None;
                continue;
            }
            let same = waiting.filter(|(number, _)| *number == state.number);
            let (_, since) = *waiting.insert(same.unwrap_or((state.number, Instant::now())));
            let is_awaited = store.backup_is_awaited();
            let is_old = |begun: Instant| is_awaited || begun.elapsed() >= self.pace();
            let Some(before) = self.before(&state) else { continue };
            if !last_try.is_none_or(is_old) {
                continue;
            }
            let had_turns = self.had_their_turns(&before, since);
            let is_turn = had_turns || is_old(since) && self.cannot_upload(&before).await;
            if !is_turn {
                continue;
            }
            last_try = Some(Instant::now());
            let is_last = had_turns && before.len() + 1 == self.member.status().voters.len();
            let result = self.upload_delta(&state, is_last).await;
            if result.is_err() {
                self.backup.status.note_stuck(&state);
            }
            self.backup.status.note(&self.member.metrics, UPLOAD_CHANGES, &result);
        }
    }

    /// Makes full backups and verifies the backup, when it is this member's turn.
    async fn run_full_backups(&self) {
        let started = Instant::now();
        let mut pause = self.settings.interval;
        loop {
            tokio::time::sleep(POLL).await;
            let Ok(state) = self.state() else { continue };
            if apply::cluster_version(&self.member.store).is_none() {
                continue;
            }
            let Some(before) = self.before(&state) else { continue };
            let work = if !self.has_begun(&state) || self.backup.status.needs_history(&state) {
                Work::Begin
            } else if self.full_is_due(&state) {
                Work::Full
            } else if self.verification_is_due(&state) {
                Work::Verify
            } else {
                continue;
            };
            // The first member may be there and not reach the destination.
            let is_late = state.number == 0 && self.had_their_turns(&before, started);
            if !is_late && !self.are_away(&before).await {
                continue;
            }
            let result = match work {
                Work::Begin => self.begin(&state).await,
                Work::Full => self.upload_full(Some(&state)).await,
                Work::Verify => verification::verify(self, Scope::Sample).await,
            };
            self.backup.status.note(&self.member.metrics, work.name(), &result);
            if result.is_err() {
                tokio::time::sleep(pause).await;
                pause = (pause * 2).min(PAUSE_MAX);
            } else {
                pause = self.settings.interval;
            }
        }
    }

    fn full_is_due(&self, state: &BackupState) -> bool {
        let age = age(state.full_uploaded);
        let has_changed = state.revision > state.full_revision || state.part_bytes > 0;
        let is_worth_it = state.part_bytes > state.full_bytes.max(FULL_BYTES_MIN);
        // Nothing can be removed before a later full backup is old enough.
        let age_max = self.settings.keep.map_or(FULL_AGE, |keep| keep.as_secs().min(FULL_AGE));
        state.full_uploaded == 0
            || age >= FULL_AGE
            || self.backup.status.needs_full(state)
            || has_changed && (age >= age_max || is_worth_it && age >= FULL_AGE_MIN)
    }

    fn verification_is_due(&self, state: &BackupState) -> bool {
        let Some(interval) = self.settings.verify_interval else {
            return false;
        };
        let mut interval = interval.as_secs();
        if !state.proof_failure.is_empty() {
            interval = interval.min(VERIFICATION_RETRY);
        }
        // A backup that the audit has found broken is repaired first.
        let audit = self.backup.status.current_audit(state);
        age(state.proved) >= interval && audit.is_some_and(|audit| audit.problem.is_none())
    }
}
