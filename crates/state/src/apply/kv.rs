//! Put, DeleteRange and Compact.
//!
//! Source: etcd `server/etcdserver/txn/{put,delete}.go`, `server/etcdserver/apply/backend.go`.

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{
    CompactionRequest, DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse,
    ResponseHeader,
};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_mvcc::{Store, Table, WriteTxn, Writer};
use kvd_telemetry::metrics::Metrics;

use super::deferred::{Deferred, Reads, previous_pairs, with_deferred};
use super::outcome::{Applied, Failure, Outcome};
use super::quotas::{self, Write};
use super::range::decode;
use super::v2;
use crate::leases::Leases;

/// Applies a put outside a transaction, which creates one new revision.
///
/// Rejects the put if its lease does not exist, if it keeps the value or lease of a missing key, or if it
/// exceeds a prefix quota.
pub(super) fn put(
    writer: &mut Writer,
    store: &Store,
    leases: &Leases,
    metrics: &Metrics,
    request: PutRequest,
) -> Outcome<Applied> {
    check_lease(store, &request)?;
    if store.is_metered() {
        if keeps_value_or_lease(&request) && writer.txn().head(&request.key).is_none() {
            return Err(WireError::KeyNotFound.into());
        }
        quotas::admit(writer, store, metrics, &[Write::Put(&request)])?;
    }
    let mut txn = writer.txn();
    let previous = previous(&txn, &request)?;
    if keeps_value_or_lease(&request) && previous.is_none() {
        txn.end();
        return Err(WireError::KeyNotFound.into());
    }
    let response = put_in(&mut txn, request, previous)?;
    leases.change(txn.lease_changes());
    txn.end();
    Ok(Applied::Put(response))
}

/// Fails with [`WireError::RequestedLeaseNotFound`] if the put names a lease that does not exist.
pub(super) fn check_lease(store: &Store, request: &PutRequest) -> Result<(), WireError> {
    if request.lease != 0 && !lease_exists(store, request.lease) {
        return Err(WireError::RequestedLeaseNotFound);
    }
    Ok(())
}

/// Returns true if the lease was granted and neither revoked nor expired.
fn lease_exists(store: &Store, lease: i64) -> bool {
    store.table_get(Table::Lease, &lease.to_be_bytes()).is_some()
}

/// Returns true if the put keeps the key's current value or lease, in which case the key must exist.
pub(super) fn keeps_value_or_lease(request: &PutRequest) -> bool {
    request.ignore_value || request.ignore_lease
}

/// Reads the key-value pair that the put overwrites. Returns `None` without reading unless the put sets
/// `prev_kv`, `ignore_value` or `ignore_lease`.
pub(super) fn previous(txn: &WriteTxn<'_>, request: &PutRequest) -> Outcome<Option<KeyValue>> {
    if request.prev_kv || keeps_value_or_lease(request) {
        Ok(txn.get(&request.key)?)
    } else {
        Ok(None)
    }
}

/// Writes one key as part of `txn`. `previous` must be the result of [`previous`] for this request.
pub(super) fn put_in(
    txn: &mut WriteTxn<'_>,
    request: PutRequest,
    previous: Option<KeyValue>,
) -> Outcome<PutResponse> {
    let mut value = request.value;
    let mut lease = request.lease;
    if request.ignore_value || request.ignore_lease {
        let Some(kept) = &previous else {
            return Err(Failure::broken(
                "a put with ignore_value or ignore_lease passed its check, but the key does not exist",
            ));
        };
        if request.ignore_value {
            value = kept.value.clone();
        }
        if request.ignore_lease {
            lease = kept.lease;
        }
    }
    txn.put(request.key, value, lease)?;
    Ok(PutResponse {
        header: Some(header(txn.main())),
        prev_kv: if request.prev_kv { previous } else { None },
    })
}

/// Deletes a range of keys in one revision. If no key matches, the revision does not change.
pub(super) fn delete_range(
    writer: &mut Writer,
    leases: &Leases,
    mut request: DeleteRangeRequest,
    reads: Reads,
) -> Outcome<Applied> {
    let mut txn = writer.txn();
    let mut deferred = Vec::new();
    if request.prev_kv && reads == Reads::Later {
        let previous = previous_pairs(&request.key, &request.range_end);
        deferred.push(Deferred::new(&txn, 0, previous)?);
    }
    request.prev_kv &= reads == Reads::Now;
    let response = delete_range_in(&mut txn, leases, &request)?;
    txn.end();
    Ok(with_deferred(Applied::DeleteRange(response), deferred))
}

/// Deletes a range of keys as part of `txn`. Also updates `leases` with the keys that `txn` has attached or
/// detached so far.
pub(super) fn delete_range_in(
    txn: &mut WriteTxn<'_>,
    leases: &Leases,
    request: &DeleteRangeRequest,
) -> Outcome<DeleteRangeResponse> {
    let mut range_end = request.range_end.clone();
    v2::hide(&request.key, &mut range_end);
    let (deleted, previous) =
        txn.delete_range_with(&request.key, &range_end, request.prev_kv, |changes| {
            leases.change(changes);
            changes.clear();
        })?;
    let prev_kvs = previous.iter().map(decode).collect::<Result<_, _>>()?;
    Ok(DeleteRangeResponse {
        header: Some(header(revision_in(txn))),
        deleted: i64::try_from(deleted).unwrap_or(i64::MAX),
        prev_kvs,
    })
}

/// Returns the revision for an operation's response header: the new revision if `txn` has written anything so
/// far, or else the store's current revision.
pub(super) fn revision_in(txn: &WriteTxn<'_>) -> i64 {
    if txn.changed() { txn.main() } else { txn.main() - 1 }
}

/// Schedules a compaction. The store removes the records later.
///
/// Fails with [`WireError::Compacted`] at or below the compacted revision, [`WireError::FutureRevision`]
/// above the current one.
pub(super) fn compact(
    writer: &mut Writer,
    store: &Store,
    request: &CompactionRequest,
) -> Outcome<Applied> {
    writer.compact(request.revision)?;
    Ok(Applied::Compacted { revision: store.current_revision() })
}

/// Creates a response header with only the revision set. The service fills in the other fields.
pub(super) fn header(revision: i64) -> ResponseHeader {
    ResponseHeader { revision, ..ResponseHeader::default() }
}
