//! Repeats the source cluster's compactions in this cluster. Watches do not report compactions, so they are
//! found by polling.

use kvd_client::{Client, GetOptions};
use kvd_state::error::Result;

use crate::Migration;
use crate::steps::{compact, source_error};

/// Compacts the copy to match the source cluster. The only sign of a compaction is a failing read, so this
/// bisects for the oldest readable revision.
pub(crate) async fn follow_compaction(migration: &Migration, client: &Client) -> Result<()> {
    let mut unreadable_revision = migration.member.store.compacted_revision().max(1);
    let mut readable_revision = migration.member.store.current_revision();
    // There is nothing to do unless the source's compacted revision lies between `unreadable_revision` and
    // `readable_revision`. If the source has compacted past the copy's current revision, the copy task
    // catches up from a snapshot instead.
    if unreadable_revision >= readable_revision
        || !is_compacted(client, unreadable_revision).await?
        || is_compacted(client, readable_revision).await?
    {
        return Ok(());
    }
    while unreadable_revision + 1 < readable_revision {
        let middle_revision = unreadable_revision + (readable_revision - unreadable_revision) / 2;
        if is_compacted(client, middle_revision).await? {
            unreadable_revision = middle_revision;
        } else {
            readable_revision = middle_revision;
        }
    }
    compact(migration, readable_revision).await
}

/// Returns true if the source cluster has compacted `revision`, so that it can no longer be read.
pub(crate) async fn is_compacted(client: &Client, revision: i64) -> Result<bool> {
    let options = GetOptions::new().keys_only().revision(revision);
    match client.get(b"\0", options).await {
        Err(error) if error.is_compacted() => Ok(true),
        Err(error) => Err(source_error(error)),
        Ok(_) => Ok(false),
    }
}
