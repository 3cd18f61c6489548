//! The cluster's protocol level: all members understand the commands and messages up to it.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | [`Table::Cluster`] | `protocolLevel` | 4 bytes, big endian; absent for level 0 |

use bytes::Bytes;
use kvd_api::PROTOCOL_LEVEL;
use kvd_api::pb::kvdcommandpb::SetProtocolLevel;
use kvd_mvcc::{Store, Table, Writer};

use super::cluster::members;
use super::outcome::{Applied, Failure, Outcome};
use crate::error::{Result, StartError};

const KEY: &[u8] = b"protocolLevel";

/// Returns the cluster's protocol level: the kvd feature version that all members are known to support.
/// Returns 0 if none was ever stored.
pub fn protocol_level(store: &Store) -> u32 {
    let record = store.table_get(Table::Cluster, KEY);
    record.map_or(0, |record| record.first_chunk().map_or(0, |level| u32::from_be_bytes(*level)))
}

/// Returns the table, key and value that store `level` as the cluster's protocol level (the kvd feature
/// version that all members support).
pub(crate) fn level_entry(level: u32) -> (Table, Bytes, Bytes) {
    let record = Bytes::copy_from_slice(&level.to_be_bytes());
    (Table::Cluster, Bytes::from_static(KEY), record)
}

/// Fails with [`StartError::Config`] if the cluster uses a higher protocol level than this version supports.
pub fn check_supported(store: &Store) -> Result<()> {
    match protocol_level(store) {
        level if level > PROTOCOL_LEVEL => Err(StartError::Config(format!(
            "the cluster uses protocol level {level}, but this version of kvd supports level \
             {PROTOCOL_LEVEL}: update kvd on this member"
        ))
        .into()),
        _ => Ok(()),
    }
}

/// Raises the cluster's protocol level, which enables newer commands. Does nothing if a member has joined
/// since the proposer checked that every member supports that level.
pub(super) fn set(
    writer: &mut Writer,
    store: &Store,
    request: &SetProtocolLevel,
) -> Outcome<Applied> {
    let members = members(store).map_err(Failure::fault)?;
    let all_support = members.iter().all(|member| request.members.contains(&member.id));
    if all_support && request.level > protocol_level(store) {
        let (table, key, record) = level_entry(request.level);
        writer.table_put(table, key, record);
    }
    check_supported(store).map_err(Failure::fault)?;
    Ok(Applied::ClusterVersionSet)
}
