//! Starts a single member from files that were copied while it ran.
//!
//! Such a copy has a log that [ends early](kvd_raft::wal::Error::EndsEarly), so the member starts as with
//! `--force-new-cluster`. The file `member/copied` exists until that start has completed. Without it, a start
//! after a crash would find an intact log and wrongly continue the old backup history.

use std::path::PathBuf;
use std::time::Duration;

use kvd_backup::{Catalog, Location, Repository};
use kvd_base::escape::shell_word;
use kvd_base::ids::LogIndex;
use kvd_mvcc::Store;

use super::damage::Checks;
use super::{identity, remedies};
use crate::apply;
use crate::config::Config;
use crate::error::{Error, Result, StartError};

/// Time limit for listing the backup's files at startup, to check whether it is newer than the local data.
const BACKUP_WAIT: Duration = Duration::from_secs(10);

fn path(config: &Config) -> PathBuf {
    config.member_dir().join("copied")
}

/// Returns true if a start from a data directory that was copied while in use is still in progress:
/// [`accept`] has been called, but [`finish`] has not.
pub fn is_pending(config: &Config) -> bool {
    path(config).exists()
}

/// Checks whether it is safe to start from a data directory that was copied while in use. Fails with
/// [`StartError::Unrepairable`] if the continuous backup has writes after the copy's last log entry,
/// `last_index`. Only warns if the backup cannot be read.
pub async fn check_backup(
    config: &Config,
    store: &Store,
    (url, repository): (&Location, &Repository),
    last_index: LogIndex,
) -> Result<()> {
    let history = apply::backup(store)?.history;
    if history.is_empty() {
        return Ok(());
    }
    let listing = Catalog::last_revision_after(repository, &history, last_index.0);
    let Ok(Ok(later_revision)) = tokio::time::timeout(BACKUP_WAIT, listing).await else {
        tracing::warn!(%url, history, "the backup cannot be read, and may contain writes that this member lacks");
        return Ok(());
    };
    let Some(revision) = later_revision else {
        return Ok(());
    };
    Err(StartError::Unrepairable(format!(
        "the files of this member were most likely copied while it ran, and its backup is ahead of them, at \
         revision {revision}. To keep those writes, move the data directory away, and run `kvutl restore {} \
         --history={} {}`. {}. To continue without them, start once with --force-new-cluster",
        shell_word(url.to_string()),
        shell_word(history),
        remedies::restore_flags(config, remedies::Members::Single),
        remedies::SUFFIX_ADVICE
    )).into())
}

/// Durably records that the member is starting from a data directory that was copied while in use, and warns
/// that writes may be lost.
pub fn accept(config: &Config) -> Result<()> {
    tracing::warn!(
        "the files of this member were most likely copied while it ran: it starts as a new single-member \
         cluster, as with --force-new-cluster, and acknowledged writes may be lost"
    );
    Checks::update(config, |checks, now| checks.started_from_copy = Some(now));
    identity::write_durably(&path(config), b"")
}

/// Removes the `member/copied` file that [`accept`] wrote. Call this once the member has started.
pub fn finish(config: &Config) -> Result<()> {
    let path = path(config);
    match std::fs::remove_file(&path) {
        Ok(()) => identity::sync_parent(&path),
        Err(source) => Err(Error::Io { path, source }),
    }
}
