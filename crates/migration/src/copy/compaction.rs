//! Follows the compactions of the source cluster, which no watch reports.

use kvd_client::{Client, GetOptions};
use kvd_state::error::Result;

use crate::Migration;
use crate::steps::{compact, source_error};

/// Compacts the copy if the source cluster was compacted. Only a read at a revision tells if that is
/// compacted, so this looks for the first one that is not.
pub(crate) async fn follow_compaction(migration: &Migration, client: &Client) -> Result<()> {
    let mut gone = migration.member.store.compacted_revision().max(1);
    let mut kept = migration.member.store.current_revision();
    // If the copy's revision itself is gone, the watch ends and a snapshot is copied.
    if gone >= kept || !is_compacted(client, gone).await? || is_compacted(client, kept).await? {
        return Ok(());
    }
    while gone + 1 < kept {
        let middle = gone + (kept - gone) / 2;
        if is_compacted(client, middle).await? {
            gone = middle;
        } else {
            kept = middle;
        }
    }
    compact(migration, kept).await
}

/// Returns true if the source cluster was compacted after `revision`.
pub(crate) async fn is_compacted(client: &Client, revision: i64) -> Result<bool> {
    let options = GetOptions::new().keys_only().revision(revision);
    match client.get(b"\0", options).await {
        Err(error) if error.is_compacted() => Ok(true),
        Err(error) => Err(source_error(error)),
        Ok(_) => Ok(false),
    }
}
