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
/// Key prefix in [`Table::Meta`] for the store's ancestors: the backup histories that its data came from. The
/// value is a [`Fork`] after `--force-new-cluster`, or the flags that selected the restore point.
pub(crate) const RESTORED_FROM: &[u8] = b"restoredFrom/";

/// Returns the names of the backup histories that this store's data came from, oldest first. A history that
/// was left through `--force-new-cluster` comes with the point at which the store forked from it.
pub fn ancestors(store: &Store) -> Vec<(String, Option<Fork>)> {
    store
        .table_scan(Table::Meta)
        .into_iter()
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

/// Stores a new backup state, unless another member has stored one since this one was proposed.
pub(super) fn set(writer: &mut Writer, store: &Store, next: &BackupState) -> Outcome<Applied> {
    // Any higher number is accepted, because a member that ran an older version has missed some states.
    let is_next = next.number > backup(store).map_err(Failure::fault)?.number;
    if is_next {
        let record = next.encode_to_vec().into();
        writer.table_put(Table::Cluster, Bytes::from_static(KEY), record);
        store.note_backup(next.index, next.revision);
    }
    Ok(Applied::BackupNoted { is_next })
}

/// Makes the next upload start a new backup history after `--force-new-cluster`, because the expelled members
/// may keep writing to the old one. Records the old history as an ancestor whose writes this store shares up
/// to `revision`. Returns false if the cluster has no backup history.
pub(super) fn leave_history(writer: &mut Writer, store: &Store, revision: i64) -> Result<bool> {
    let mut state = backup(store)?;
    if state.history.is_empty() {
        return Ok(false);
    }
    let ancestor = [RESTORED_FROM, state.history.as_bytes()].concat();
    // Keep the first fork point if the cluster is forced twice before an upload: the revisions in between are
    // not part of the old history.
    if store.table_get(Table::Meta, &ancestor).is_none() {
        let fork = Fork { revision, noted_index: state.index };
        writer.table_put(Table::Meta, ancestor.into(), fork.to_string().into());
    }
    state.place.clear();
    writer.table_put(Table::Cluster, KEY.into(), state.encode_to_vec().into());
    Ok(true)
}
