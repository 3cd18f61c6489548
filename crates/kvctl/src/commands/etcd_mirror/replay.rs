//! Writes one revision of kvd to etcd, so that etcd stores the same records in the same order.
//!
//! A revision normally becomes a transaction with one operation per change. If that is too large for etcd,
//! the deletions are turned back into what caused them: the end of a lease, or range deletes.
//!
//! A transaction that timed out may be applied after its retry, so each one has a [`guard`].

use std::collections::{BTreeSet, HashSet};

use bytes::Bytes;
use kvd_client::{
    Code, Compare, DeleteOptions, Error, EventType, GetOptions, KeyValue, Op, PutOptions, Span,
    Txn, WireError,
};

use super::history::{Revision, diverged, needs_restore};
use super::leases;
use super::side::{At as _, Side, Step, Stop, blocked};

/// etcd's default for `--max-txn-ops`.
const OPERATIONS_MAX: usize = 128;

/// Whether etcd accepted a revision.
pub(super) enum Replayed {
    Applied,
    /// etcd was not at the preceding revision, and nothing was written.
    Overtaken,
}

pub(super) async fn replay(kvd: &Side, etcd: &Side, revision: &Revision) -> Step<Replayed> {
    let number = revision.number;
    let header = if let Some(lease) = ended_lease(kvd, etcd, revision).await? {
        match etcd.client.lease_revoke(lease).await {
            Err(error) if error.is_lease_not_found() => return Ok(Replayed::Overtaken),
            answer => answer.at(etcd)?.header,
        }
    } else {
        let attached = revision.changes.iter().map(|(_, pair)| pair.lease);
        let attached: BTreeSet<i64> = attached.filter(|id| *id != 0).collect();
        leases::for_each(attached, |id| leases::copy(kvd, etcd, id)).await?;
        let operations = operations(etcd, revision).await?;
        let count = operations.len();
        let txn = Txn::new().when(guard(revision)).and_then(operations);
        match etcd.client.txn(txn).await {
            Ok(answer) if answer.succeeded => answer.header,
            Ok(_) => return Ok(Replayed::Overtaken),
            Err(error) => return refusal(etcd, revision, count, error),
        }
    };
    match header.unwrap_or_default().revision {
        stored if stored == number => Ok(Replayed::Applied),
        stored => Err(diverged(format!("etcd stored revision {number} as revision {stored}"))),
    }
}

/// Returns conditions that hold before `revision`, and not after it.
///
/// A change to an existing key makes them false forever. If the revision only creates keys, they hold again
/// once its first key is deleted, because etcd can compare nothing that remembers a deleted key. A duplicate
/// that arrives so late shows as a write by somebody else.
fn guard(revision: &Revision) -> Vec<Compare> {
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

fn refusal(etcd: &Side, revision: &Revision, operations: usize, error: Error) -> Step<Replayed> {
    let cause = format!("etcd refuses revision {}: {error}", revision.number);
    let is_too_large = error.wire() == Some(WireError::RequestIsTooLarge)
        || error.wire().is_none() && error.code() == Some(Code::ResourceExhausted);
    let limit = match error.wire() {
        Some(WireError::TooManyOps) => format!("--max-txn-ops={}", operations.max(2)),
        Some(WireError::DuplicateKey) => return Err(needs_restore(cause)),
        Some(WireError::RequestedLeaseNotFound) => return Err(Stop::Retry(cause)),
        _ if is_too_large => {
            // The guard repeats a key twice, and each operation has some framing.
            let pairs = revision.changes.iter().map(|(_, pair)| pair);
            let bytes: usize = pairs.map(|it| 3 * it.key.len() + it.value.len() + 32).sum();
            format!("--max-request-bytes={}", bytes + 1024)
        }
        _ => return Err(error).at(etcd),
    };
    Err(blocked(cause, &format!("Restart etcd's members with {limit} or more.")))
}

/// Returns the lease whose end caused `revision`. Returns `None` for a revision that fits a transaction.
async fn ended_lease(kvd: &Side, etcd: &Side, revision: &Revision) -> Step<Option<i64>> {
    let changes = &revision.changes;
    if changes.len() <= OPERATIONS_MAX || changes.iter().any(|(kind, _)| *kind == EventType::Put) {
        return Ok(None);
    }
    let first = etcd.client.get(&changes[0].1.key, GetOptions::new()).await;
    let lease = first.at(etcd)?.kvs.first().map_or(0, |pair| pair.lease);
    if lease == 0 || leases::granted_ttl(kvd, lease).await?.is_some() {
        return Ok(None);
    }
    let mut attached = etcd.client.lease_time_to_live(lease, true).await.at(etcd)?;
    attached.keys.sort();
    let deleted = changes.iter().map(|(_, pair)| &pair.key);
    Ok(attached.keys.iter().eq(deleted).then_some(lease))
}

async fn operations(etcd: &Side, revision: &Revision) -> Step<Vec<Op>> {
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
            // After so many operations the limit must be raised anyway, and searching would take long.
            let merges = changes.len() > OPERATIONS_MAX && operations.len() < OPERATIONS_MAX;
            let (length, span) = next_deletion(etcd, keys, &puts, merges).await?;
            operations.push(Op::delete(&first.key, DeleteOptions::new().span(span)));
            keys = &keys[length..];
        }
    }
    Ok(operations)
}

/// Returns how many of the first `keys` one operation deletes, and its span from the first key.
async fn next_deletion(
    etcd: &Side,
    keys: &[&KeyValue],
    puts: &BTreeSet<&Bytes>,
    merges: bool,
) -> Step<(usize, Span)> {
    let first = &keys[0].key;
    // etcd lets a transaction put a key that it has deleted only if the range has no end.
    let is_put_again = !puts.is_empty() && keys.iter().any(|pair| puts.contains(&pair.key));
    if is_put_again && count(etcd, first, Span::FromKey).await? == keys.len() {
        return Ok((keys.len(), Span::FromKey));
    }
    let through = |length: usize| Span::Range([&keys[length - 1].key[..], b"\0"].concat().into());
    // A binary search for the longest range that contains no other key. It tries all keys first.
    let mut fits = 1;
    let mut too_long = if merges { keys.len() + 1 } else { 2 };
    let mut length = keys.len();
    while too_long - fits > 1 {
        let has_put = puts.range::<&Bytes, _>(first..=&keys[length - 1].key).next().is_some();
        if !has_put && count(etcd, first, through(length)).await? == length {
            fits = length;
        } else {
            too_long = length;
        }
        length = fits.midpoint(too_long);
    }
    Ok((fits, if fits == 1 { Span::Key } else { through(fits) }))
}

async fn count(etcd: &Side, key: &[u8], span: Span) -> Step<usize> {
    let options = GetOptions::new().span(span).count_only();
    let answer = etcd.client.get(key, options).await.at(etcd)?;
    Ok(usize::try_from(answer.count).unwrap_or_default())
}
