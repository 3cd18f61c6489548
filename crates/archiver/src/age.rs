//! The age of the backup: a restore contains every write that was acknowledged more than this long ago.
//!
//! The age is the longest of three times:
//!
//! - how long a change has waited for its upload,
//! - how long ago the last restorable revision was written, if later uploads cannot be restored, and
//! - how long this member has been out of contact, because the others may have accepted writes since.

use std::time::{Duration, Instant};

use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_base::clock::unix_seconds;

use crate::feature::Backup;
use crate::status::Restorability;

/// The time between two checks that this member has every acknowledged write.
const CONTACT_INTERVAL: Duration = Duration::from_secs(1);

fn seconds_since(since: Instant) -> i64 {
    i64::try_from(since.elapsed().as_secs()).unwrap_or(i64::MAX)
}

/// Returns 0 for a time in the future.
fn seconds_since_unix(time: i64) -> i64 {
    unix_seconds().saturating_sub(time).max(0)
}

impl Backup {
    /// Returns the age in seconds of the oldest change that a restore could lose.
    pub(crate) fn age_seconds(&self, state: &BackupState) -> i64 {
        self.lag_seconds(state)
            .max(self.status.missed_since(state).map_or(0, seconds_since))
            .max(self.unrestorable_seconds(state))
            .max(self.seconds_out_of_contact(state).unwrap_or(0))
    }

    /// Returns the age in seconds of the oldest change that this member has, and that is not uploaded.
    pub(crate) fn lag_seconds(&self, state: &BackupState) -> i64 {
        let store = &self.member.store;
        if state.number == 0 || !store.has_changed(state.revision, state.index) {
            return 0;
        }
        let written_at = match store.times_after(state.revision).next() {
            Some((revision, time)) if revision == state.revision + 1 => Some(time),
            // A compaction removes the times with their revisions.
            _ if store.compacted_revision() > state.revision => Some(state.seconds),
            later => later.map(|(_, time)| time),
        };
        // Revision timestamps alone are not enough: lease and user changes have no revision, and a clock may
        // have been wrong. So also use the wait that this member has measured.
        let pending_seconds = self.status.pending_since(state).map_or(0, seconds_since);
        pending_seconds.max(written_at.map_or(0, seconds_since_unix))
    }

    fn unrestorable_seconds(&self, state: &BackupState) -> i64 {
        let mut seconds = 0;
        if state.full_bytes == 0 || !self.has_started_history(state) {
            seconds = seconds_since_unix(self.restorable_until(state));
        }
        if let Restorability::Broken { since, .. } = self.status.restorability(state) {
            let range_age = self.status.ranges(state).last().map(|it| seconds_since_unix(it.until));
            seconds = seconds.max(seconds_since(since)).max(range_age.unwrap_or(0));
        }
        seconds
    }

    /// Returns the Unix time of the last revision that has a full backup before it. If `--backup-to` has
    /// none, returns when the backup was started.
    pub(crate) fn restorable_until(&self, state: &BackupState) -> i64 {
        let has_started = self.has_started_history(state);
        if has_started && state.full_bytes > 0 {
            state.seconds
        } else if has_started && state.oldest > 0 {
            state.oldest
        } else {
            unix_seconds() - seconds_since(self.status.started_at())
        }
    }

    /// Returns for how long this member may have missed writes, or `None` if it keeps up with a leader.
    pub(crate) fn seconds_out_of_contact(&self, state: &BackupState) -> Option<i64> {
        let Some(contact) = *self.status.last_contact.lock() else {
            // The last contact was before the restart, and no earlier than the last upload that it knows of.
            return Some(if state.uploaded > 0 { seconds_since_unix(state.uploaded) } else { 0 });
        };
        let patience = CONTACT_INTERVAL + 2 * self.member.config.election_timeout;
        (self.member.raft.leader().is_none() || contact.elapsed() > patience)
            .then(|| seconds_since(contact))
    }

    /// Records when this member last had every acknowledged write. Having a leader does not prove that,
    /// because the member may be far behind it. Never returns.
    pub(crate) async fn track_contact(&self) {
        loop {
            let asked_at = Instant::now();
            if let Ok(index) = self.member.node.read_index().await
                && self.member.raft.wait_applied(index).await.is_ok()
            {
                self.date_missed_changes();
                *self.status.last_contact.lock() = Some(asked_at);
            }
            tokio::time::sleep(CONTACT_INTERVAL.saturating_sub(asked_at.elapsed())).await;
        }
    }

    /// Dates the changes that this member finds after a restart or a partition. Leases and users have no
    /// timestamps, so they count from the last contact or the last upload, whichever is later.
    fn date_missed_changes(&self) {
        let state = self.state();
        if let Some(seconds) = self.seconds_out_of_contact(&state)
            && self.member.store.has_changed(state.revision, state.index)
        {
            let seconds = seconds.min(seconds_since_unix(state.uploaded));
            let waited = Duration::from_secs(seconds.unsigned_abs());
            self.status.record_missed_changes(self.member.raft.applied_index().0, waited);
        }
    }
}
