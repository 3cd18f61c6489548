//! Writes one revision of kvd to etcd, so that etcd stores the same records in the same order.
//!
//! A revision normally becomes a transaction with one operation per change. If that is too large for etcd,
//! the deletions are turned back into what caused them: the end of a lease, or range deletes.
//!
//! A transaction that timed out may be applied after its retry, so each one has a [`duplicate_guard`].

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use kvd_client::{
    Code, Compare, DeleteOptions, Error, EventType, GetOptions, KeyValue, Op, PutOptions, Span,
    Txn, WireError,
};

use super::cluster::{Cluster, ClusterContext as _, StepError, StepResult, blocked};
use super::history::{Revision, diverged, needs_restore};
use super::leases;

/// etcd's default for `--max-txn-ops`.
const OPERATIONS_MAX: usize = 128;

/// Whether etcd accepted a revision.
pub(super) enum ReplayOutcome {
    Applied,
    /// etcd was not at the preceding revision, and nothing was written.
    Overtaken,
}

pub(super) async fn replay(
    kvd: &Cluster,
    etcd: &Cluster,
    revision: &Revision,
) -> StepResult<ReplayOutcome> {
    let number = revision.number;
    let header = if let Some(lease) = ended_lease(kvd, etcd, revision).await? {
        match etcd.client.lease_revoke(lease).await {
            Err(error) if error.is_lease_not_found() => return Ok(ReplayOutcome::Overtaken),
            answer => answer.on_cluster(etcd)?.header,
        }
    } else {
        let attached = revision.changes.iter().map(|(_, pair)| pair.lease);
        let attached: BTreeSet<i64> = attached.filter(|id| *id != 0).collect();
        leases::for_each(attached, |id| leases::copy(kvd, etcd, id)).await?;
        let operations = build_operations(etcd, revision).await?;
        let count = operations.len();
        let txn = Txn::new().when(duplicate_guard(revision)).and_then(operations);
        match etcd.client.txn(txn).await {
            Ok(answer) if answer.succeeded => answer.header,
            Ok(_) => return Ok(ReplayOutcome::Overtaken),
            Err(error) => return explain_rejection(etcd, revision, count, error),
        }
    };
    match header.unwrap_or_default().revision {
        stored if stored == number => Ok(ReplayOutcome::Applied),
        stored => Err(diverged(format!("etcd stored revision {number} as revision {stored}"))),
    }
}

/// Returns conditions that hold before `revision`, and not after it.
///
/// If the revision changes an existing key, the conditions stay false forever. If it only creates keys, they
/// hold again once its first key is deleted, because etcd cannot compare against a deleted key. A duplicate
/// that arrives that late is reported as a foreign write.
fn duplicate_guard(revision: &Revision) -> Vec<Compare> {
    let mut seen = HashSet::new();
    let pairs = revision.changes.iter().map(|(_, pair)| pair);
    let mut first_changes = pairs.filter(|pair| seen.insert(&pair.key));
    match first_changes.find(|pair| pair.version != 1) {
        Some(existing) => vec![
            Compare::version(&existing.key).greater(0),
            Compare::mod_revision(&existing.key).less(revision.number),
        ],
        None => vec![Compare::version(&revision.changes[0].1.key).equal(0)],
    }
}

fn explain_rejection(
    etcd: &Cluster,
    revision: &Revision,
    operations: usize,
    error: Error,
) -> StepResult<ReplayOutcome> {
    let cause = format!("etcd refuses revision {}: {error}", revision.number);
    let is_too_large = error.wire() == Some(WireError::RequestIsTooLarge)
        || error.wire().is_none() && error.code() == Some(Code::ResourceExhausted);
    let limit = match error.wire() {
        Some(WireError::TooManyOps) => format!("--max-txn-ops={}", operations.max(2)),
        Some(WireError::DuplicateKey) => return Err(needs_restore(cause)),
        Some(WireError::RequestedLeaseNotFound) => return Err(StepError::Retry(cause)),
        _ if is_too_large => {
            // The guard repeats a key twice, and each operation has some framing.
            let pairs = revision.changes.iter().map(|(_, pair)| pair);
            let bytes: usize = pairs.map(|it| 3 * it.key.len() + it.value.len() + 32).sum();
            format!("--max-request-bytes={}", bytes + 1024)
        }
        _ => return Err(error).on_cluster(etcd),
    };
    Err(blocked(cause, &format!("Restart etcd's members with {limit} or more.")))
}

/// Returns the lease whose end caused `revision`. Returns `None` for a revision that fits a transaction.
async fn ended_lease(
    kvd: &Cluster,
    etcd: &Cluster,
    revision: &Revision,
) -> StepResult<Option<i64>> {
    let changes = &revision.changes;
    if changes.len() <= OPERATIONS_MAX || changes.iter().any(|(kind, _)| *kind == EventType::Put) {
        return Ok(None);
    }
    let first = etcd.client.get(&changes[0].1.key, GetOptions::new()).await;
    let lease = first.on_cluster(etcd)?.kvs.first().map_or(0, |pair| pair.lease);
    if lease == 0 || leases::granted_ttl(kvd, lease).await?.is_some() {
        return Ok(None);
    }
    let mut attached = etcd.client.lease_time_to_live(lease, true).await.on_cluster(etcd)?;
    attached.keys.sort();
    let deleted = changes.iter().map(|(_, pair)| &pair.key);
    Ok(attached.keys.iter().eq(deleted).then_some(lease))
}

async fn build_operations(etcd: &Cluster, revision: &Revision) -> StepResult<Vec<Op>> {
    let changes = &revision.changes;
    let puts = changes.iter().filter(|(kind, _)| *kind == EventType::Put);
    let puts: BTreeSet<&Bytes> = puts.map(|(_, pair)| &pair.key).collect();
    let mut operations = Vec::new();
    // A run is a put, or deletions in the order in which one range delete would make them.
    let runs = changes.chunk_by(|(kind, pair), (next_kind, next)| {
        (*kind, *next_kind) == (EventType::Delete, EventType::Delete) && pair.key < next.key
    });
    for run in runs {
        let (kind, first) = &run[0];
        if *kind == EventType::Put {
            let options = PutOptions::new().lease(first.lease);
            operations.push(Op::put(&first.key, &first.value, options));
            continue;
        }
        let mut keys: &[&KeyValue] = &Vec::from_iter(run.iter().map(|(_, pair)| pair));
        while let Some(first) = keys.first() {
            // Merge deletions into ranges only while that can keep the transaction within etcd's limit,
            // because the search is slow.
            let should_merge = changes.len() > OPERATIONS_MAX && operations.len() < OPERATIONS_MAX;
            let (length, span) = next_deletion(etcd, keys, &puts, should_merge).await?;
            operations.push(Op::delete(&first.key, DeleteOptions::new().span(span)));
            keys = &keys[length..];
        }
    }
    Ok(operations)
}

/// Returns how many of the first `keys` one operation deletes, and its span from the first key.
async fn next_deletion(
    etcd: &Cluster,
    keys: &[&KeyValue],
    puts: &BTreeSet<&Bytes>,
    should_merge: bool,
) -> StepResult<(usize, Span)> {
    let first = &keys[0].key;
    // etcd lets a transaction put a key that it has deleted only if the range has no end.
    let is_put_again = !puts.is_empty() && keys.iter().any(|pair| puts.contains(&pair.key));
    if is_put_again && count_keys(etcd, first, Span::FromKey).await? == keys.len() {
        return Ok((keys.len(), Span::FromKey));
    }
    let span_of_first =
        |length: usize| Span::Range([&keys[length - 1].key[..], b"\0"].concat().into());
    // A binary search for the longest range that contains no other key. It tries all keys first.
    let mut valid_length = 1;
    let mut too_long = if should_merge { keys.len() + 1 } else { 2 };
    let mut length = keys.len();
    while too_long - valid_length > 1 {
        let has_put = puts.range::<&Bytes, _>(first..=&keys[length - 1].key).next().is_some();
        if !has_put && count_keys(etcd, first, span_of_first(length)).await? == length {
            valid_length = length;
        } else {
            too_long = length;
        }
        length = valid_length.midpoint(too_long);
    }
    Ok((valid_length, if valid_length == 1 { Span::Key } else { span_of_first(valid_length) }))
}

async fn count_keys(etcd: &Cluster, key: &[u8], span: Span) -> StepResult<usize> {
    let options = GetOptions::new().span(span).count_only();
    let answer = etcd.client.get(key, options).await.on_cluster(etcd)?;
    Ok(usize::try_from(answer.count).unwrap_or_default())
}
