//! Starts a single member from files that were copied while it ran.
//!
//! Its log [ends early](kvd_raft::wal::Error::EndsEarly), so it starts as a forced cluster does. The file
//! `member/copied` exists until then, because the repaired log would not tell a start after a crash to leave
//! the history of the backup.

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

/// Time limit for listing the backup.
const BACKUP_WAIT: Duration = Duration::from_secs(10);

fn path(config: &Config) -> PathBuf {
    config.member_dir().join("copied")
}

/// Returns true between [`accept`] and [`finish`].
pub fn is_pending(config: &Config) -> bool {
    path(config).exists()
}

/// Checks that the backup has nothing after the entry `last_index`, if it can be read.
///
/// Errors: [`StartError::Unrepairable`] with both ways to go on.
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
    let listed = tokio::time::timeout(BACKUP_WAIT, Catalog::read(repository, &history)).await;
    let Ok(Ok(catalog)) = listed else {
        tracing::warn!(%url, history, "the backup cannot be read, and may have later writes than this member");
        return Ok(());
    };
    let later = catalog.segments().iter().filter(|it| LogIndex(it.segment.index) > last_index);
    let Some(revision) = later.map(|it| it.segment.revision).max() else {
        return Ok(());
    };
    Err(StartError::Unrepairable(format!(
        "the files of this member were most likely copied while it ran, and its backup is ahead of them, at \
         revision {revision}. To keep those writes, move the data directory away, and run `kvutl restore {} \
         --history={} {}`. To continue without them, start once with --force-new-cluster",
        shell_word(url.to_string()),
        shell_word(history),
        remedies::restore_flags(config, remedies::Members::Single)
    )).into())
}

/// Lets the next open go on without the lost writes.
///
/// Errors: [`Error::Io`].
pub fn accept(config: &Config) -> Result<()> {
    tracing::warn!(
        "the files of this member were most likely copied while it ran: it starts as with \
         --force-new-cluster, and acknowledged writes may be lost"
    );
    Checks::update(config, |checks, now| checks.started_from_copy = Some(now));
    identity::write_durably(&path(config), b"")
}

/// Records that the member has started.
///
/// Errors: [`Error::Io`].
pub fn finish(config: &Config) -> Result<()> {
    let path = path(config);
    match std::fs::remove_file(&path) {
        Ok(()) => identity::sync_parent(&path),
        Err(source) => Err(Error::Io { path, source }),
    }
}
