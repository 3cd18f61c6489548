//! The state of the continuous backup, as all members know it.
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
/// Prefix of the keys in [`Table::Meta`] that name the backup histories which the store continues. The
/// value is a [`Fork`], or the flags that chose the point of a restore.
pub(crate) const RESTORED_FROM: &[u8] = b"restoredFrom/";

/// Returns the histories that the store continues, oldest first, with the fork of those left by force.
pub fn ancestors(store: &Store) -> Vec<(String, Option<Fork>)> {
    let entries = store.table_scan(Table::Meta).into_iter();
    let ancestors = entries.filter_map(|(key, value)| {
        let name = str::from_utf8(key.strip_prefix(RESTORED_FROM)?).ok()?;
        kvd_backup::is_history(name).then(|| (name.to_owned(), Fork::parse(&value)))
    });
    ancestors.collect()
}

/// Returns the state of the continuous backup. It is empty if there was none.
///
/// Errors: [`Error::Internal`] if the stored record cannot be decoded.
pub fn backup(store: &Store) -> Result<BackupState> {
    let record = store.table_get(Table::Cluster, KEY).unwrap_or_default();
    BackupState::decode(record)
        .map_err(|error| Error::Internal(format!("the stored state of the backup: {error}")))
}

/// Sets the state. Has no effect if another member has replaced it since the proposal.
pub(super) fn set(writer: &mut Writer, store: &Store, next: &BackupState) -> Outcome<Applied> {
    // A member that ran an older version has missed some states. It takes the next one that is accepted.
    let is_next = next.number > backup(store).map_err(Failure::fault)?.number;
    if is_next {
        let record = next.encode_to_vec().into();
        writer.table_put(Table::Cluster, Bytes::from_static(KEY), record);
        store.note_backup(next.index, next.revision);
    }
    Ok(Applied::BackupNoted { is_next })
}

/// Records the history as an ancestor, and makes the next upload begin another one, because the expelled
/// members may continue it. The store has its writes up to `revision`. Returns false if there is none.
pub(super) fn leave_history(writer: &mut Writer, store: &Store, revision: i64) -> Result<bool> {
    let mut state = backup(store)?;
    if state.history.is_empty() {
        return Ok(false);
    }
    let ancestor = [RESTORED_FROM, state.history.as_bytes()].concat();
    // A second force before the next upload has revisions that are not those of the history.
    if store.table_get(Table::Meta, &ancestor).is_none() {
        let fork = Fork { revision, noted_index: state.index };
        writer.table_put(Table::Meta, ancestor.into(), fork.to_string().into());
    }
    state.place.clear();
    writer.table_put(Table::Cluster, KEY.into(), state.encode_to_vec().into());
    Ok(true)
}
