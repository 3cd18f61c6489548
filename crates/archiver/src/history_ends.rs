//! Finds the newest revision in the backup while this member has no leader.
//!
//! After a quorum loss, the operator must choose between a surviving member and the backup. The survivor's
//! replicated state may be stale, so only the destination can show which copy is newer. The result is
//! published as metrics, because logging in to ask for it would require a quorum.

use std::time::{Duration, Instant};

use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_backup::{Auditor, Catalog, Head, Planner};
use kvd_state::backup::succession::Summary;
use kvd_state::error::Result;

use crate::status::{EndState, HistoryEnd};
use crate::uploader::Uploader;

/// Time between checks for a leader. A normal election finishes within it.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a listing is this many times as long as the listing took, up to `LISTING_PAUSE_MAX`.
const LISTING_PAUSE_FACTOR: u32 = 10;
const LISTING_PAUSE_MAX: Duration = Duration::from_secs(60);

impl Uploader {
    /// Keeps `Status::history_ends` up to date while the member has no leader. Never returns.
    pub(crate) async fn monitor_history_ends(&self) {
        let mut next_listing_at: Option<Instant> = None;
        loop {
            let now = Instant::now();
            if self.member.raft.leader().is_some() {
                self.backup.status.history_ends.lock().clear();
                next_listing_at = None;
            } else if *next_listing_at.get_or_insert(now) < now {
                // This is at least the second consecutive check without a leader, so it is no ordinary
                // election.
                let state = self.backup.state();
                let history_ends = self.read_history_ends(&state).await.unwrap_or_else(|error| {
                    tracing::debug!(%error, "cannot determine the newest revision in the backup");
                    vec![HistoryEnd::new(&state.history, 0, EndState::Unreadable)]
                });
                *self.backup.status.history_ends.lock() = history_ends;
                next_listing_at = Some(
                    Instant::now() + (now.elapsed() * LISTING_PAUSE_FACTOR).min(LISTING_PAUSE_MAX),
                );
            }
            tokio::time::sleep(LEADER_CHECK_INTERVAL).await;
        }
    }

    /// Returns the newest revision of this cluster's backup history, and of each history whose cluster may
    /// have replaced this cluster.
    async fn read_history_ends(&self, state: &BackupState) -> Result<Vec<HistoryEnd>> {
        let mut history_ends = Vec::new();
        for name in self.repository.histories().await? {
            if name == state.history {
                history_ends.push(self.read_own_history_end(state).await?);
                continue;
            }
            let catalog = Catalog::read(&self.repository, &name).await?;
            let summary =
                Summary::read(&self.settings.to, &self.repository, name, &catalog).await?;
            if summary.may_continue(&state.history, state.uploaded) {
                history_ends.push(HistoryEnd::new(
                    &summary.name,
                    summary.revision,
                    EndState::Diverged,
                ));
            }
        }
        if history_ends.is_empty() {
            history_ends.push(HistoryEnd::new(&state.history, 0, EndState::Unreadable));
        }
        Ok(history_ends)
    }

    async fn read_own_history_end(&self, state: &BackupState) -> Result<HistoryEnd> {
        let catalog = Catalog::read(&self.repository, &state.history).await?;
        let planner = Planner::new(&catalog, None);
        let planner = planner.before_open_gap().unwrap_or(planner);
        let Some(newest_segment) = planner.newest().map(|stored| stored.segment) else {
            return Ok(HistoryEnd::new(&state.history, 0, EndState::Unreadable));
        };
        let head = Head { id: newest_segment.id, index: newest_segment.index };
        let mut auditor = Auditor::new(&self.repository, &state.history);
        // After `--force-new-cluster`, `state` refers to the old cluster's history until this cluster starts
        // its own. That history counts as diverged too.
        let end_state = if !planner.branches().is_empty() || !self.has_started_history(state) {
            EndState::Diverged
        } else if auditor.audit(&catalog, head).await?.problem.is_some() {
            EndState::Unreadable
        } else {
            EndState::Restorable { index: newest_segment.index }
        };
        Ok(HistoryEnd::new(&state.history, newest_segment.revision, end_state))
    }
}
