//! Keeps a cluster out of a history that belongs to another `--backup-owner`.
//!
//! A clone of a cluster's volumes inherits the name of its history. Before a member first writes to a history
//! or deletes from it, it therefore reads the history's labels. An unlabelled history gets the member's
//! label. A history with only other labels is *foreign*: the member only reads it, and tells its peers that
//! it does not upload.
//!
//! The cluster starts a new history only when the history is foreign to all reachable voters. While a new
//! label is rolled out, the members with the old label continue the old history, so it changes only once.

use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_backup::is_foreign;
use kvd_base::ids::MemberId;
use kvd_state::error::{Error, Result};

use crate::feature::Backup;
use crate::uploader::Uploader;

/// The result of the last listing of a history's labels.
pub(crate) struct Ownership {
    history: String,
    is_foreign: bool,
}

impl Backup {
    /// Returns true if the cluster's history is known to be foreign to this member.
    pub(crate) fn has_foreign_history(&self, state: &BackupState) -> bool {
        self.is_history_foreign(state) == Some(true)
    }

    /// Returns `None` if the labels have not been read.
    fn is_history_foreign(&self, state: &BackupState) -> Option<bool> {
        if !self.has_started_history(state) {
            return Some(false);
        }
        let ownership = self.status.ownership.lock();
        ownership.as_ref().filter(|last| last.history == state.history).map(|last| last.is_foreign)
    }
}

impl Uploader {
    /// Returns true if this member may write to the cluster's history. Reads the labels only the first time.
    pub(crate) async fn may_write(&self, state: &BackupState) -> Result<bool> {
        match self.backup.is_history_foreign(state) {
            Some(is_foreign) => Ok(!is_foreign),
            None => self.claim(&state.history).await,
        }
    }

    /// Like [`Uploader::may_write`], but fails if the history is foreign.
    pub(crate) async fn check_may_write(&self, state: &BackupState) -> Result<()> {
        if self.may_write(state).await? {
            return Ok(());
        }
        Err(Error::Unknown(format!(
            "the backup history {} belongs to another --backup-owner than this member's: give all members \
             the same --backup-owner",
            state.history
        )))
    }

    /// Labels `history` with `--backup-owner` if it has no label. Returns false if it is foreign.
    pub(crate) async fn claim(&self, history: &str) -> Result<bool> {
        let Some(owner) = &self.settings.owner else {
            return Ok(true);
        };
        // Another owner's labels may be unreadable, which must not stop the backup.
        let labels = if self.repository.has_owner(history, owner).await? {
            vec![owner.clone()]
        } else {
            self.repository.owners().await?.remove(history).unwrap_or_default()
        };
        if labels.is_empty() {
            self.repository.set_owner(history, owner).await?;
        }
        let is_foreign = is_foreign(&labels, Some(owner));
        let ownership = Ownership { history: history.to_owned(), is_foreign };
        let previous = self.backup.status.ownership.lock().replace(ownership);
        if is_foreign && previous.is_none_or(|previous| previous.history != history) {
            tracing::warn!(
                history,
                ?labels,
                "the backup history belongs to another --backup-owner, so this member leaves it alone. \
                 The cluster starts its own history once no running member has that owner"
            );
        }
        Ok(!is_foreign)
    }

    /// Returns true if the history is foreign to this member, and no reachable voter may continue it.
    pub(crate) async fn must_leave_history(&self, state: &BackupState) -> bool {
        if !self.backup.has_foreign_history(state) {
            return false;
        }
        let mut others: Vec<MemberId> = self.member.status().voters.clone();
        others.retain(|id| *id != self.member.member_id);
        self.are_all_absent(&others).await
    }
}
