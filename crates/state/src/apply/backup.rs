//! The replicated state of the continuous backup, which tells every member how far uploads have progressed.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | [`Table::Cluster`] | `backup` | encoded `BackupState`, while there is a continuous backup |

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_backup::Fork;
use kvd_mvcc::{Store, Table, Writer};
use prost::Message;

use super::outcome::{Applied, Failure, Outcome};
use crate::error::{Error, Result};

const KEY: &[u8] = b"backup";
/// Key prefix in [`Table::Meta`] that records which backups this store's data came from. The rest of the key
/// names a backup history (one cluster's series of backups). The value holds the command-line flags of the
/// restore. If `--force-new-cluster` ended that series instead, the value is a [`Fork`].
pub(crate) const RESTORED_FROM: &[u8] = b"restoredFrom/";

/// Returns the names of the backup histories (each one cluster's series of backups) that this store's data
/// came from, oldest first. A name has a [`Fork`] if the store stopped continuing that series because of
/// `--force-new-cluster`, and `None` if the store was restored from it.
pub fn ancestors(store: &Store) -> Vec<(String, Option<Fork>)> {
    store
        .table_rows(Table::Meta)
        // The many revision times come later.
        .take_while(|(key, _)| &key[..] < RESTORED_FROM || key.starts_with(RESTORED_FROM))
        .filter_map(|(key, value)| {
            let name = str::from_utf8(key.strip_prefix(RESTORED_FROM)?).ok()?;
            kvd_backup::is_history(name).then(|| (name.to_owned(), Fork::parse(&value)))
        })
        .collect()
}

/// Returns the replicated state of the continuous backup, or the default if there has never been a backup.
///
/// Fails with [`Error::Internal`] if the stored record cannot be decoded.
pub fn backup(store: &Store) -> Result<BackupState> {
    let record = store.table_get(Table::Cluster, KEY).unwrap_or_default();
    BackupState::decode(record)
        .map_err(|error| Error::Internal(format!("the stored backup state is damaged: {error}")))
}

/// Stores how far the continuous backup has progressed. Ignores the update if its sequence number is not
/// above the stored one, because another member's update then came first.
pub(super) fn set(writer: &mut Writer, store: &Store, next: &BackupState) -> Outcome<Applied> {
    // Allow gaps in the sequence numbers, because a member that ran an older kvd has skipped some updates.
    let is_next = next.number > backup(store).map_err(Failure::fault)?.number;
    if is_next {
        let record = next.encode_to_vec().into();
        writer.table_put(Table::Cluster, Bytes::from_static(KEY), record);
        store.note_backup(next.index, next.revision);
    }
    Ok(Applied::BackupNoted { is_next })
}

/// Makes the next upload start a new backup history (a separate series of backups) after
/// `--force-new-cluster`, because the expelled members may keep uploading to the old one. Records that this
/// store matches the old history up to `revision`. Does nothing if the cluster has no backup.
pub(super) fn leave_history(writer: &mut Writer, store: &Store, revision: i64) -> Result<()> {
    let mut state = backup(store)?;
    if state.history.is_empty() {
        return Ok(());
    }
    let ancestor = [RESTORED_FROM, state.history.as_bytes()].concat();
    // Keep an existing entry. It exists if `--force-new-cluster` is used twice without a backup upload in
    // between, and the revisions written between the two uses are not in the old backup.
    if store.table_get(Table::Meta, &ancestor).is_none() {
        let fork = Fork { revision, last_upload_index: state.index };
        writer.table_put(Table::Meta, ancestor.into(), fork.to_string().into());
    }
    state.place.clear();
    writer.table_put(Table::Cluster, KEY.into(), state.encode_to_vec().into());
    Ok(())
}
