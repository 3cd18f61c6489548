//! Builds the key index from the keys in the footers of the segments, when a store is opened.

use bytes::Bytes;

use crate::backend::schema::Table;
use crate::error::Result;
use crate::index::key_index::KeyState;
use crate::index::{IndexContent, IndexLoader};
use crate::jobs::{self, FINISHED, Job, SCHEDULED};
use crate::revision::RevKey;
use crate::storage::segments::Segments;
use crate::storage::tables::Tables;

/// Builds the key index from the segment files. Call [`resume`] next to restore the compaction state.
pub(crate) fn build_index(segments: &Segments) -> Result<IndexContent> {
    let mut loader = IndexLoader::default();
    segments.each_key(|change| {
        let modified = change.summary.key.revision();
        if change.summary.key.is_tombstone() {
            return loader.add_tombstone(change.key, modified);
        }
        let key_state = KeyState {
            modified,
            created: change.created,
            version: change.version,
            length: change.summary.length,
        };
        loader.add_put(change.key, key_state, change.lease);
    })?;
    Ok(loader.finish())
}

/// Completes a newly built index: restores the compacted revision, and counts the keys and bytes under each
/// prefix that has a quota. Returns the revision of the last finished compaction, or -1, and any unfinished
/// compaction, which must run again.
pub(crate) fn resume(state: &mut IndexContent, tables: &Tables) -> Result<(i64, Option<Job>)> {
    let finished = jobs::stored_revision(tables, FINISHED)?;
    let scheduled = jobs::stored_revision(tables, SCHEDULED)?;
    // Compaction may have removed even the store's newest record, so the records alone may give too low a
    // revision.
    state.raise_current(finished.unwrap_or(0).max(scheduled.unwrap_or(0)));
    if let Some(finished) = finished {
        state.set_compacted(finished);
    }
    for (prefix, _) in tables.rows(Table::Quotas) {
        while !state.count_prefix(&prefix) {}
    }
    let unfinished = scheduled.filter(|scheduled| *scheduled > state.compacted());
    let previous = state.compacted();
    if let Some(revision) = unfinished {
        // Some records below this revision may be gone already.
        state.set_compacted(revision);
    }
    Ok((previous, unfinished.map(|revision| Job { revision, previous, previous_finished: false })))
}

/// Adds a stored record to the index. It must be newer than all records added before.
pub(crate) fn restore_record(state: &mut IndexContent, key: &RevKey, pair: Bytes) -> Result<()> {
    let modified = key.revision();
    let length = pair.len();
    let pair = key.decode_pair(pair)?;
    if key.is_tombstone() {
        state.restore_tombstone(&pair.key, modified);
        return Ok(());
    }
    let latest = KeyState {
        modified,
        created: pair.create_revision,
        version: pair.version,
        // A record is no larger than the log entry that carried it, so its length always fits.
        length: u32::try_from(length).unwrap_or(u32::MAX),
    };
    state.restore_put(&pair.key, latest, pair.lease);
    Ok(())
}
