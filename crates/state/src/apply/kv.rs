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

use super::deferred::{Deferred, Reads, lacking, previous_pairs};
use super::outcome::{Applied, Failure, Outcome};
use super::quotas::{self, Write};
use super::range::decode;
use super::v2;
use crate::leases::Leases;

/// Writes one pair at a revision of its own.
///
/// Answers: [`WireError::RequestedLeaseNotFound`]; [`WireError::KeyNotFound`] if the request keeps
/// the value or the lease of a key that does not exist; those of [`quotas::admit`].
pub(super) fn put(
    writer: &mut Writer,
    store: &Store,
    leases: &Leases,
    metrics: &Metrics,
    request: PutRequest,
) -> Outcome<Applied> {
    check_lease(store, &request)?;
    if store.is_metered() {
        if keeps_something(&request) && writer.txn().head(&request.key).is_none() {
            return Err(WireError::KeyNotFound.into());
        }
        quotas::admit(writer, store, metrics, &[Write::Put(&request)])?;
    }
    let mut txn = writer.txn();
    let previous = previous(&txn, &request)?;
    if keeps_something(&request) && previous.is_none() {
        txn.end();
        return Err(WireError::KeyNotFound.into());
    }
    let response = put_in(&mut txn, request, previous)?;
    leases.change(txn.lease_changes());
    txn.end();
    Ok(Applied::Put(response))
}

/// Checks that the lease of a put exists.
///
/// Answers: [`WireError::RequestedLeaseNotFound`].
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

/// Returns true if the put keeps the value or the lease of the pair that it replaces.
pub(super) fn keeps_something(request: &PutRequest) -> bool {
    request.ignore_value || request.ignore_lease
}

/// Returns the pair that the put replaces, if the put needs it.
pub(super) fn previous(txn: &WriteTxn<'_>, request: &PutRequest) -> Outcome<Option<KeyValue>> {
    if request.prev_kv || keeps_something(request) { Ok(txn.get(&request.key)?) } else { Ok(None) }
}

/// Writes one pair as a part of `txn`. `previous` is the result of [`previous`].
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
                "a put keeps the value of a missing pair although it was checked",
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
        prev_kv: previous.filter(|_| request.prev_kv),
    })
}

/// Deletes a range of keys at one revision. An empty range takes no revision.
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
    Ok(lacking(Applied::DeleteRange(response), deferred))
}

/// Deletes a range of keys as a part of `txn`. Passes the transaction's lease changes so far to `leases`.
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

/// Returns the revision for the header of an operation: the transaction's own if it has changed
/// anything, else the current one.
pub(super) fn revision_in(txn: &WriteTxn<'_>) -> i64 {
    if txn.changed() { txn.main() } else { txn.main() - 1 }
}

/// Schedules a compaction. The store removes the records later.
///
/// Answers: [`WireError::Compacted`] at or below the compacted revision,
/// [`WireError::FutureRevision`] above the current one.
pub(super) fn compact(
    writer: &mut Writer,
    store: &Store,
    request: &CompactionRequest,
) -> Outcome<Applied> {
    writer.compact(request.revision)?;
    Ok(Applied::Compacted { revision: store.current_revision() })
}

/// Makes a header that holds only a revision.
pub(super) fn header(revision: i64) -> ResponseHeader {
    ResponseHeader { revision, ..ResponseHeader::default() }
}
