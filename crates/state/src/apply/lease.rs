//! Leases: grant, revoke, expiry and checkpoints.
//!
//! | Table | Key | Value |
//! |---|---|---|
//! | [`Table::Lease`] | lease ID, 8 bytes, big endian | encoded `LeaseRecord` |
//!
//! The record does not list the lease's keys, because every key-value pair stores its lease ID.
//!
//! All keys of a lease are deleted in a single revision. Revisions are ordered, so other writes wait for the
//! deletion. Reads and renewals continue, because the index stages the deletions in slices above the current
//! revision.
//!
//! Source: etcd `server/lease/lessor.go`.

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::LeaseGrantRequest;
use kvd_api::pb::kvdcommandpb::{LeaseCheckpoint, LeaseExpire, LeaseRecord};
use kvd_base::ids::Term;
use kvd_mvcc::{Table, Writer};
use kvd_telemetry::metrics::Metrics;
use prost::Message;

use super::outcome::{Applied, Outcome};
use super::v2;
use crate::leases::Leases;
use crate::limits;

/// Grants a lease, unless its ID is in use or its TTL is too large. The proposer has already chosen the ID
/// and raised the TTL to the minimum.
pub(super) fn grant(
    writer: &mut Writer,
    leases: &Leases,
    request: &LeaseGrantRequest,
) -> Outcome<Applied> {
    let LeaseGrantRequest { id, ttl } = *request;
    if id == 0 {
        return Err(WireError::RequestedLeaseNotFound.into());
    }
    if u64::try_from(ttl).is_ok_and(|ttl| ttl > limits::LEASE_TTL_MAX_SECONDS) {
        return Err(WireError::TooLargeLeaseTtl.into());
    }
    if leases.contains(id) {
        return Err(WireError::LeaseAlreadyExists.into());
    }
    store(writer, &LeaseRecord { id, ttl, remaining_ttl: 0 });
    leases.grant(id, ttl);
    Ok(Applied::LeaseGranted { id, ttl })
}

/// Revokes a lease for a v3 client. Leases that kvd uses internally for v2 TTLs are reported as not found.
pub(super) fn revoke(writer: &mut Writer, leases: &Leases, id: i64) -> Outcome<Applied> {
    if leases.is_v2(id) {
        Err(WireError::RequestedLeaseNotFound.into())
    } else {
        end(writer, leases, id)
    }
}

/// Deletes a lease and all its keys, in key order and in a single revision. If the lease belongs to a v2
/// directory, everything below that directory expires too.
///
/// A lease with very many keys delays later writes, but neither reads nor renewals.
fn end(writer: &mut Writer, leases: &Leases, id: i64) -> Outcome<Applied> {
    let Some(mut keys) = leases.take_keys(id) else {
        return Err(WireError::RequestedLeaseNotFound.into());
    };
    // Collect the keys that store v2 API nodes. They sort after all ordinary keys.
    let mut v2_keys = Vec::new();
    while keys.last().is_some_and(|key| v2::is_reserved(key)) {
        v2_keys.extend(keys.pop_last());
    }
    let mut txn = writer.txn();
    // Pass the set by value, so that its memory is freed as the deletion proceeds.
    txn.delete_keys(keys);
    let mut gone = vec![id];
    if !v2_keys.is_empty() {
        for key in v2_keys.iter().rev() {
            v2::expire(&mut txn, &Bytes::copy_from_slice(key))?;
        }
        let detached = v2::detach(&txn, leases);
        gone.extend(detached.into_iter().filter(|other| *other != id));
    }
    // As in etcd, the lease is gone before a watcher sees the deletions.
    for lease in &gone {
        leases.revoke(*lease);
    }
    txn.end();
    for lease in gone {
        forget(writer, leases, lease);
    }
    Ok(Applied::LeaseRevoked)
}

/// Removes a lease from the store and from memory, without deleting any keys.
pub(super) fn forget(writer: &mut Writer, leases: &Leases, id: i64) {
    writer.table_delete(Table::Lease, &id.to_be_bytes());
    leases.revoke(id);
}

/// Revokes a lease that has expired according to the leader's clock.
///
/// Fails with [`WireError::LeaderChanged`] if the leader that saw the expiry is not the leader of `term`, in
/// which the entry was logged. The new leader may have renewed the lease.
pub(super) fn expire(
    writer: &mut Writer,
    leases: &Leases,
    metrics: &Metrics,
    request: &LeaseExpire,
    term: Term,
) -> Outcome<Applied> {
    if Term(request.term) != term {
        return Err(WireError::LeaderChanged.into());
    }
    if leases.is_v2(request.id) {
        metrics.v2.count_expiry();
    }
    end(writer, leases, request.id)
}

/// Stores the remaining TTL of each listed lease that still exists.
///
/// Fails with [`WireError::LeaderChanged`] if the checkpoint was proposed in a term other than the entry's.
pub(super) fn checkpoint(
    writer: &mut Writer,
    leases: &Leases,
    request: &LeaseCheckpoint,
    term: Term,
) -> Outcome<Applied> {
    if Term(request.term) != term {
        return Err(WireError::LeaderChanged.into());
    }
    leases.declare(term, request.renewals());
    for left in &request.leases {
        if let Some(record) = leases.checkpoint(left.id, left.remaining_ttl) {
            store(writer, &record);
        }
    }
    Ok(Applied::LeasesCheckpointed)
}

/// Writes a lease's record to the store, without changing the in-memory [`Leases`].
pub(super) fn store(writer: &mut Writer, record: &LeaseRecord) {
    let key = Bytes::copy_from_slice(&record.id.to_be_bytes());
    writer.table_put(Table::Lease, key, record.encode_to_vec().into());
}
