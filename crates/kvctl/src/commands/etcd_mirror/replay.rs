//! Writes one revision of kvd to etcd, so that etcd stores the same records in the same order.
//!
//! A revision normally becomes a transaction with one operation per change. If etcd would reject that many
//! operations, the deletions are replayed as the lease revocation or range deletes that caused them.
//!
//! A transaction that timed out may still be applied after its retry, so each transaction has conditions that
//! prevent it from being applied twice ([`apply_once_conditions`]).

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use kvd_client::{
    Code, Compare, DeleteOptions, Error, EventType, GetOptions, KeyValue, Op, PutOptions, Span,
    Txn, WireError,
};

use super::cluster::{
    Cluster, ClusterResultExt as _, MirrorError, MirrorResult, needs_operator_error,
};
use super::history::{Revision, divergence_error, etcd_needs_restore_error};
use super::leases;

/// etcd's default for `--max-txn-ops`.
const TXN_OPS_MAX: usize = 128;

/// Whether etcd accepted a revision.
pub(super) enum ReplayOutcome {
    Applied,
    /// Nothing was written, because etcd was not at the revision just before the one being replayed.
    UnexpectedRevision,
}

pub(super) async fn replay_revision(
    kvd: &Cluster,
    etcd: &Cluster,
    revision: &Revision,
) -> MirrorResult<ReplayOutcome> {
    let number = revision.number;
    let header = if let Some(lease) = find_lease_causing_deletes(kvd, etcd, revision).await? {
        match etcd.client.lease_revoke(lease).await {
            Err(error) if error.is_lease_not_found() => {
                return Ok(ReplayOutcome::UnexpectedRevision);
            }
            answer => answer.map_cluster_err(etcd)?.header,
        }
    } else {
        let lease_ids = revision.changes.iter().map(|(_, pair)| pair.lease);
        let lease_ids: BTreeSet<i64> = lease_ids.filter(|id| *id != 0).collect();
        leases::for_each_lease(lease_ids, |id| leases::copy_lease(kvd, etcd, id)).await?;
        let operations = build_operations(etcd, revision).await?;
        let operation_count = operations.len();
        let txn = Txn::new().when(apply_once_conditions(revision)).and_then(operations);
        match etcd.client.txn(txn).await {
            Ok(answer) if answer.succeeded => answer.header,
            Ok(_) => return Ok(ReplayOutcome::UnexpectedRevision),
            Err(error) => return classify_txn_rejection(etcd, revision, operation_count, error),
        }
    };
    match header.unwrap_or_default().revision {
        stored_revision if stored_revision == number => Ok(ReplayOutcome::Applied),
        stored_revision => Err(divergence_error(format!(
            "etcd stored revision {number} as revision {stored_revision}"
        ))),
    }
}

/// Returns transaction conditions that hold before `revision` is applied but not afterwards, so that etcd
/// cannot apply it twice.
///
/// If the revision changes an existing key, the conditions stay false forever. If it only creates keys, the
/// conditions become true again once the first key is deleted, because to etcd a deleted key looks like one
/// that never existed. A duplicate that arrives that late is reported as a divergence.
fn apply_once_conditions(revision: &Revision) -> Vec<Compare> {
    let mut seen_keys = HashSet::new();
    let pairs = revision.changes.iter().map(|(_, pair)| pair);
    let mut first_changes = pairs.filter(|pair| seen_keys.insert(&pair.key));
    match first_changes.find(|pair| pair.version != 1) {
        Some(existing_pair) => vec![
            Compare::version(&existing_pair.key).greater(0),
            Compare::mod_revision(&existing_pair.key).less(revision.number),
        ],
        None => vec![Compare::version(&revision.changes[0].1.key).equal(0)],
    }
}

fn classify_txn_rejection(
    etcd: &Cluster,
    revision: &Revision,
    operations: usize,
    error: Error,
) -> MirrorResult<ReplayOutcome> {
    let cause = format!("etcd refuses revision {}: {error}", revision.number);
    let is_too_large = error.wire() == Some(WireError::RequestIsTooLarge)
        || error.wire().is_none() && error.code() == Some(Code::ResourceExhausted);
    let required_flag = match error.wire() {
        Some(WireError::TooManyOps) => format!("--max-txn-ops={}", operations.max(2)),
        Some(WireError::DuplicateKey) => return Err(etcd_needs_restore_error(cause)),
        Some(WireError::RequestedLeaseNotFound) => return Err(MirrorError::Retry(cause)),
        _ if is_too_large => {
            // Estimate the request's size generously: a key appears once in its operation and up to twice in
            // the conditions, and each operation has some encoding overhead.
            let pairs = revision.changes.iter().map(|(_, pair)| pair);
            let request_bytes: usize = pairs.map(|it| 3 * it.key.len() + it.value.len() + 32).sum();
            format!("--max-request-bytes={}", request_bytes + 1024)
        }
        _ => return Err(error).map_cluster_err(etcd),
    };
    Err(needs_operator_error(
        cause,
        &format!("Restart etcd's members with {required_flag} or more."),
    ))
}

/// If `revision` deleted its keys because a lease expired or was revoked, returns that lease's ID. Always
/// returns `None` for a revision that fits into one transaction, because its deletions can be replayed
/// directly.
async fn find_lease_causing_deletes(
    kvd: &Cluster,
    etcd: &Cluster,
    revision: &Revision,
) -> MirrorResult<Option<i64>> {
    let changes = &revision.changes;
    if changes.len() <= TXN_OPS_MAX || changes.iter().any(|(kind, _)| *kind == EventType::Put) {
        return Ok(None);
    }
    let first_key_response = etcd.client.get(&changes[0].1.key, GetOptions::new()).await;
    let lease = first_key_response.map_cluster_err(etcd)?.kvs.first().map_or(0, |pair| pair.lease);
    if lease == 0 || leases::granted_ttl(kvd, lease).await?.is_some() {
        return Ok(None);
    }
    let mut lease_info = etcd.client.lease_time_to_live(lease, true).await.map_cluster_err(etcd)?;
    lease_info.keys.sort();
    let deleted_keys = changes.iter().map(|(_, pair)| &pair.key);
    Ok(lease_info.keys.iter().eq(deleted_keys).then_some(lease))
}

async fn build_operations(etcd: &Cluster, revision: &Revision) -> MirrorResult<Vec<Op>> {
    let changes = &revision.changes;
    let put_keys = changes.iter().filter(|(kind, _)| *kind == EventType::Put);
    let put_keys: BTreeSet<&Bytes> = put_keys.map(|(_, pair)| &pair.key).collect();
    let mut operations = Vec::new();
    // Split the changes into groups: a single put, or consecutive deletions in ascending key order, which may
    // have come from one range delete.
    let change_groups = changes.chunk_by(|(kind, pair), (next_kind, next)| {
        (*kind, *next_kind) == (EventType::Delete, EventType::Delete) && pair.key < next.key
    });
    for run in change_groups {
        let (kind, first) = &run[0];
        if *kind == EventType::Put {
            let options = PutOptions::new().lease(first.lease);
            operations.push(Op::put(&first.key, &first.value, options));
            continue;
        }
        let mut keys: &[&KeyValue] = &Vec::from_iter(run.iter().map(|(_, pair)| pair));
        while let Some(first) = keys.first() {
            // Merging single deletes into range deletes costs extra reads. Merge only if the revision has too
            // many changes for one transaction, and give up once the transaction is full anyway.
            let should_merge = changes.len() > TXN_OPS_MAX && operations.len() < TXN_OPS_MAX;
            let (length, span) = plan_range_delete(etcd, keys, &put_keys, should_merge).await?;
            operations.push(Op::delete(&first.key, DeleteOptions::new().span(span)));
            keys = &keys[length..];
        }
    }
    Ok(operations)
}

/// Plans one delete operation that starts at `keys[0]`. Returns how many of `keys` it deletes, and its key
/// range.
async fn plan_range_delete(
    etcd: &Cluster,
    keys: &[&KeyValue],
    put_keys: &BTreeSet<&Bytes>,
    should_merge: bool,
) -> MirrorResult<(usize, Span)> {
    let first = &keys[0].key;
    // etcd rejects a transaction that deletes a key and puts it again, unless the deleted range is
    // open-ended.
    let is_put_again = !put_keys.is_empty() && keys.iter().any(|pair| put_keys.contains(&pair.key));
    if is_put_again && count_keys(etcd, first, Span::FromKey).await? == keys.len() {
        return Ok((keys.len(), Span::FromKey));
    }
    let span_of_first_keys =
        |length: usize| Span::Range([&keys[length - 1].key[..], b"\0"].concat().into());
    // Find the largest n for which one range delete removes `keys[..n]` and no other key. This is a binary
    // search that tries n = `keys.len()` first.
    let mut valid_length = 1;
    let mut invalid_length = if should_merge { keys.len() + 1 } else { 2 };
    let mut length = keys.len();
    while invalid_length - valid_length > 1 {
        let has_put = put_keys.range::<&Bytes, _>(first..=&keys[length - 1].key).next().is_some();
        if !has_put && count_keys(etcd, first, span_of_first_keys(length)).await? == length {
            valid_length = length;
        } else {
            invalid_length = length;
        }
        length = valid_length.midpoint(invalid_length);
    }
    Ok((valid_length, if valid_length == 1 { Span::Key } else { span_of_first_keys(valid_length) }))
}

async fn count_keys(etcd: &Cluster, key: &[u8], span: Span) -> MirrorResult<usize> {
    let options = GetOptions::new().span(span).count_only();
    let answer = etcd.client.get(key, options).await.map_cluster_err(etcd)?;
    Ok(usize::try_from(answer.count).unwrap_or_default())
}
