//! The state of the continuous backup, as all members know it.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | [`Table::Cluster`] | `backup` | encoded `BackupState`, while there is a continuous backup |

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::BackupState;
use kvd_mvcc::{Store, Table, Writer};
use prost::Message;

use super::outcome::{Applied, Failure, Outcome};
use crate::error::{Error, Result};

const KEY: &[u8] = b"backup";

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
