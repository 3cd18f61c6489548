//! Finds the end of the backup while this member has no leader.
//!
//! The replicated state of a survivor may be old, so only the destination tells if the backup is the newer
//! copy. The result goes into the metrics, because a login needs a quorum.

use std::time::{Duration, Instant};

use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_backup::{Auditor, Catalog, Head, Planner};
use kvd_state::backup::succession::Summary;
use kvd_state::error::Result;

use crate::status::{End, EndState};
use crate::uploader::Uploader;

/// Time between checks for a leader. A normal election finishes within it.
const INTERVAL: Duration = Duration::from_secs(2);
/// Factor by which the pause after a listing is longer than the listing, and the longest pause.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MAX: Duration = Duration::from_secs(60);

impl Uploader {
    /// Keeps the ends in the status up to date. Never returns.
    pub(crate) async fn watch_ends(&self) {
        let mut next_listing: Option<Instant> = None;
        loop {
            let now = Instant::now();
            if self.member.raft.leader().is_some() {
                self.backup.status.ends.lock().clear();
                next_listing = None;
            } else if *next_listing.get_or_insert(now) < now {
                let state = self.backup.state();
                let ends = self.read_ends(&state).await.unwrap_or_else(|error| {
                    tracing::debug!(%error, "cannot determine the newest revision in the backup");
                    vec![End::new(&state.history, 0, EndState::Unreadable)]
                });
                *self.backup.status.ends.lock() = ends;
                next_listing = Some(Instant::now() + (now.elapsed() * PAUSE_FACTOR).min(PAUSE_MAX));
            }
            tokio::time::sleep(INTERVAL).await;
        }
    }

    /// Returns the end of this cluster's history, and of those that may have continued it.
    async fn read_ends(&self, state: &BackupState) -> Result<Vec<End>> {
        let mut ends = Vec::new();
        for name in self.repository.histories().await? {
            if name == state.history {
                ends.push(self.own_end(state).await?);
                continue;
            }
            let other = Summary::read(&self.settings.to, &self.repository, name).await?;
            if other.may_continue(&state.history, state.uploaded) {
                ends.push(End::new(&other.name, other.revision, EndState::Diverged));
            }
        }
        if ends.is_empty() {
            ends.push(End::new(&state.history, 0, EndState::Unreadable));
        }
        Ok(ends)
    }

    async fn own_end(&self, state: &BackupState) -> Result<End> {
        let catalog = Catalog::read(&self.repository, &state.history).await?;
        let planner = Planner::new(&catalog, None);
        let Some(newest) = planner.newest().map(|stored| stored.segment) else {
            return Ok(End::new(&state.history, 0, EndState::Unreadable));
        };
        let head = Head { id: newest.id, index: newest.index };
        let mut auditor = Auditor::new(&self.repository, &state.history);
        // A forced cluster has left its history before it begins the next one.
        let end_state = if !planner.branches().is_empty() || !self.has_begun(state) {
            EndState::Diverged
        } else if auditor.audit(&catalog, head).await?.problem.is_some() {
            EndState::Unreadable
        } else {
            EndState::Restorable { index: newest.index }
        };
        Ok(End::new(&state.history, newest.revision, end_state))
    }
}
