//! Reads, sets and deletes the stored quotas.

use bytes::Bytes;
use kvd_api::pb::kvdcommandpb::QuotaRecord;
use kvd_api::pb::kvdpb::{Quota, QuotaUsage};
use kvd_mvcc::{Store, Table, Usage, Writer};
use prost::Message;

use crate::apply::outcome::Applied;
use crate::error::{Error, Result};

/// Number of key batches that one `CountPrefix` command measures, to find the size of a prefix that is about
/// to get a quota. A batch has a few thousand keys.
const SLICES: usize = 4;

/// Returns all prefix quotas in order of prefix, each with the number of keys and bytes currently stored.
///
/// Fails with [`Error::Internal`] if one cannot be decoded.
pub fn quotas(store: &Store) -> Result<Vec<QuotaUsage>> {
    let mut quotas = Vec::new();
    for (prefix, record) in store.table_scan(Table::Quotas) {
        // The store tracks the size of every prefix with a quota, so `None` means the quota was just deleted.
        if let Some(Usage { keys, bytes, history_bytes }) = store.usage(&prefix) {
            let quota = decode(record)?.quota;
            quotas.push(QuotaUsage { quota, bytes, keys, history_bytes, warning: String::new() });
        }
    }
    Ok(quotas)
}

pub(super) fn read(store: &Store, prefix: &[u8]) -> Result<Option<QuotaRecord>> {
    store.table_get(Table::Quotas, prefix).map(decode).transpose()
}

pub(super) fn write(writer: &mut Writer, prefix: Bytes, record: &QuotaRecord) {
    writer.table_put(Table::Quotas, prefix, record.encode_to_vec().into());
}

fn decode(record: Bytes) -> Result<QuotaRecord> {
    QuotaRecord::decode(record)
        .map_err(|error| Error::Internal(format!("a stored quota is damaged: {error}")))
}

/// Measures the next batch of keys under a prefix. Measuring in batches before a quota is set avoids one long
/// scan that would stall writes.
pub(in crate::apply) fn count(writer: &mut Writer, prefix: &[u8]) -> Applied {
    for _ in 0..SLICES {
        writer.count_prefix(prefix);
    }
    Applied::PrefixCounted
}

/// Sets or replaces a prefix quota, after measuring any keys that `count` has not reached. Also resets the
/// prefix's overdraft: the bytes of small puts accepted beyond its limit on stored revisions.
pub(in crate::apply) fn set(writer: &mut Writer, store: &Store, quota: Quota) -> Applied {
    let prefix = Bytes::copy_from_slice(&quota.prefix);
    let existed = store.table_get(Table::Quotas, &prefix).is_some();
    while !writer.count_prefix(&prefix) {}
    let record = QuotaRecord { quota: Some(quota), overdraft: None };
    write(writer, prefix, &record);
    Applied::LimitChanged { existed }
}

/// Deletes the quota of `prefix`, and stops tracking the size of every prefix that has no quota.
pub(in crate::apply) fn delete(writer: &mut Writer, store: &Store, prefix: &[u8]) -> Applied {
    let existed = store.table_get(Table::Quotas, prefix).is_some();
    if existed {
        writer.table_delete(Table::Quotas, prefix);
    }
    writer.drop_unused_meters();
    Applied::LimitChanged { existed }
}
