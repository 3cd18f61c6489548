//! Transactions.
//!
//! A transaction runs in three steps. Nested transactions take each step together with their
//! parents.
//!
//! 1. *Choose* evaluates every compare against the state before the transaction, and keeps the
//!    chosen branches in order.
//! 2. *Check* looks for anything that could fail in these branches. If it finds something, nothing
//!    is written.
//! 3. *Run* carries out the operations in order. Each sees the writes of those before it, and all
//!    writes share one revision.
//!
//! Example: `if a = 1 then { if b = 2 then X else Y; Z } else W`, where only `a = 1` holds,
//! gives the choices `[true, false]`, and runs Y and Z.
//!
//! Source: etcd `server/etcdserver/txn/txn.go`.

use std::cmp::Ordering;
use std::slice;

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::response_op::Response;
use kvd_api::pb::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, ResponseHeader, ResponseOp, TxnRequest,
    TxnResponse,
};
use kvd_api::pb::mvccpb::KeyValue;
use kvd_api::wire::RangeResponse;
use kvd_mvcc::{Error, RangeOptions, Store, WriteTxn, Writer};
use kvd_telemetry::metrics::Metrics;

use super::deferred::{Deferred, Reads, previous_pairs, read_of, with_deferred, without_v2};
use super::kv::{
    check_lease, delete_range_in, header, keeps_value_or_lease, previous, put_in, revision_in,
};
use super::outcome::{Applied, Failure, Outcome};
use super::quotas::{self, Write};
use super::range::{Pinned, View, decode, key_after, range};
use super::v2;
use crate::leases::Leases;
use crate::limits;

/// Maximum number of attempts at a read-only transaction. It is retried when a concurrent compaction removes
/// the revision that it was reading.
const PINS_MAX: usize = 8;

/// Returns true if the transaction only reads and so needs no log entry.
///
/// A nested transaction counts as a write even if it only reads. A transaction without operations
/// is read-only. Source: etcd `IsTxnReadonly`.
pub fn is_read_only(request: &TxnRequest) -> bool {
    ops(request).all(|op| matches!(op.request, Some(Request::RequestRange(_))))
}

/// Returns true if all operations are serializable ranges. Such a transaction may be answered from local
/// state, which may be stale. Source: etcd `IsTxnSerializable`.
///
/// Differs from etcd: a transaction that only compares is linearizable, because clients use it to ask
/// whether they hold a lock.
pub fn is_serializable(request: &TxnRequest) -> bool {
    if ops(request).next().is_none() {
        return request.compare.is_empty();
    }
    ops(request)
        .all(|op| matches!(&op.request, Some(Request::RequestRange(range)) if range.serializable))
}

fn ops(request: &TxnRequest) -> impl Iterator<Item = &RequestOp> {
    request.success.iter().chain(&request.failure)
}

/// Executes a read-only transaction (see [`is_read_only`]) against a single revision.
///
/// Fails if one of its ranges requests a compacted or future revision, or on a storage error.
pub fn read_only_txn(store: &Store, request: &TxnRequest) -> Result<TxnResponse, Error> {
    let mut pins = 1;
    loop {
        let pinned = Pinned::new(store);
        let read = |request: &RangeRequest| range(&pinned, &without_v2(request));
        match read_at(&pinned, pinned.revision(), store, request, read) {
            // Retry if the revision that this function pinned was compacted meanwhile. If the client asked
            // for a compacted revision, return the error.
            Err(Error::Compacted { requested, .. })
                if requested == pinned.revision() && pins < PINS_MAX =>
            {
                pins += 1;
            }
            result => return result,
        }
    }
}

/// Like [`read_only_txn`], but only evaluates the comparisons. The range results in the response are left
/// empty, and the caller must run the returned reads to fill them in.
pub fn deferred_txn(
    store: &Store,
    request: &TxnRequest,
) -> Result<(TxnResponse, Vec<Deferred>), Error> {
    let current = store.pin(0)?;
    let mut deferred = Vec::new();
    let response = read_at(&current, current.revision(), store, request, |request| {
        let pin = match request.revision {
            ..=0 => current.clone(),
            revision => store.pin(revision)?,
        };
        let op = deferred.len();
        let request = without_v2(request);
        deferred.push(Deferred { op, request, pin });
        Ok(RangeResponse { header: Some(header(current.revision())), ..RangeResponse::default() })
    })?;
    Ok((response, deferred))
}

/// Appends to `reads` the reads that the response would need if the transaction were applied right now. Fails
/// on a storage error.
pub fn likely_reads(
    store: &Store,
    request: &TxnRequest,
    reads: &mut Vec<RangeRequest>,
) -> Result<(), Error> {
    let branch = if holds(store, &request.compare)? { &request.success } else { &request.failure };
    for request in branch.iter().filter_map(|op| op.request.as_ref()) {
        match request {
            Request::RequestTxn(nested) => likely_reads(store, nested, reads)?,
            request => reads.extend(read_of(request)),
        }
    }
    Ok(())
}

/// Evaluates a read-only transaction against `view`, which is at `revision`, calling `read` for each range in
/// the chosen branch.
fn read_at(
    view: &impl View,
    revision: i64,
    store: &Store,
    request: &TxnRequest,
    mut read: impl FnMut(&RangeRequest) -> Result<RangeResponse, Error>,
) -> Result<TxnResponse, Error> {
    let succeeded = holds(view, &request.compare)?;
    let branch = if succeeded { &request.success } else { &request.failure };
    for request in select_ranges(branch) {
        check_range(request, revision, store.compacted_revision())?;
    }
    let mut responses = Vec::with_capacity(branch.len());
    for request in select_ranges(branch) {
        responses.push(ResponseOp { response: Some(Response::ResponseRange(read(request)?)) });
    }
    Ok(TxnResponse { header: Some(header(revision)), succeeded, responses })
}

fn select_ranges(branch: &[RequestOp]) -> impl Iterator<Item = &RangeRequest> {
    branch.iter().filter_map(|op| match &op.request {
        Some(Request::RequestRange(range)) => Some(range),
        _ => None,
    })
}

/// Applies a transaction. All its writes share one revision.
///
/// Nothing is written if a range requests a compacted or future revision, if a put refers to a missing lease
/// or key, or if a prefix quota would be exceeded.
pub(super) fn txn(
    writer: &mut Writer,
    store: &Store,
    leases: &Leases,
    metrics: &Metrics,
    request: TxnRequest,
    reads: Reads,
) -> Outcome<Applied> {
    let mut choices = Vec::new();
    choose(store, &request, &mut choices)?;
    let mut check = Check {
        store,
        revision: store.current_revision(),
        compacted: store.compacted_revision(),
        deleted: Vec::new(),
        writes: store.is_metered().then(Vec::new),
    };
    check.txn(&request, &mut choices.iter())?;
    if let Some(writes) = check.writes {
        quotas::admit(writer, store, metrics, &writes)?;
    }
    let mut run = Run { txn: writer.txn(), leases, reads, ops: 0, deferred: Vec::new() };
    let mut response = run.txn(request, &mut choices.iter())?;
    leases.change(run.txn.lease_changes());
    let revision = run.txn.end();
    response.header = Some(header(revision));
    Ok(with_deferred(Applied::Txn(response), run.deferred))
}

/// The comparison outcome (true for the success branch) of a transaction and of each transaction nested in
/// it, in depth-first order. They are computed once, and then used to validate and to execute it.
type Choices<'a> = slice::Iter<'a, bool>;

fn next(choices: &mut Choices<'_>) -> Outcome<bool> {
    match choices.next() {
        Some(choice) => Ok(*choice),
        None => Err(Failure::broken(
            "cannot choose a transaction's branch: its comparisons were not \
            evaluated",
        )),
    }
}

fn choose(view: &Store, request: &TxnRequest, choices: &mut Vec<bool>) -> Result<(), Error> {
    let succeeded = holds(view, &request.compare)?;
    choices.push(succeeded);
    for op in if succeeded { &request.success } else { &request.failure } {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            choose(view, nested, choices)?;
        }
    }
    Ok(())
}

/// Validates the operations that a transaction will execute, before anything is written.
struct Check<'a> {
    store: &'a Store,
    revision: i64,
    compacted: i64,
    /// The ranges deleted by earlier operations of this transaction.
    deleted: Vec<(&'a [u8], &'a [u8])>,
    /// The writes seen so far, collected for the quota check. `None` if no prefix has a quota.
    writes: Option<Vec<Write<'a>>>,
}

impl<'a> Check<'a> {
    fn txn(&mut self, request: &'a TxnRequest, choices: &mut Choices<'_>) -> Outcome<()> {
        let branch = if next(choices)? { &request.success } else { &request.failure };
        for op in branch {
            match &op.request {
                Some(Request::RequestRange(range)) => {
                    check_range(range, self.revision, self.compacted)?;
                }
                Some(Request::RequestPut(put)) => {
                    self.put(put)?;
                    self.note(Write::Put(put));
                }
                Some(Request::RequestDeleteRange(delete)) => {
                    self.deleted.push((&delete.key, &delete.range_end));
                    self.note(Write::Delete(delete));
                }
                Some(Request::RequestTxn(nested)) => self.txn(nested, choices)?,
                None => {}
            }
        }
        Ok(())
    }

    fn note(&mut self, write: Write<'a>) {
        if let Some(writes) = &mut self.writes {
            writes.push(write);
        }
    }

    /// Checks that the put's lease exists, and that the key exists if the put keeps its value or lease.
    ///
    /// Differs from etcd: refuses a put that keeps the value of a key which the same transaction
    /// deletes first. etcd panics.
    fn put(&self, put: &PutRequest) -> Outcome<()> {
        check_lease(self.store, put)?;
        if !keeps_value_or_lease(put) {
            return Ok(());
        }
        let options = RangeOptions { keys_only: true, ..RangeOptions::default() };
        let is_there = !self.store.range(&put.key, &[], &options)?.kvs.is_empty();
        let is_deleted = self.deleted.iter().any(|(key, end)| covers(key, end, &put.key));
        if !is_there || is_deleted {
            return Err(WireError::KeyNotFound.into());
        }
        Ok(())
    }
}

/// Returns true if `[begin, end)` contains `key`. `end` follows etcd's rules for `range_end`.
fn covers(begin: &[u8], end: &[u8], key: &[u8]) -> bool {
    match end {
        [] => key == begin,
        [0] => key >= begin,
        end => key >= begin && key < end,
    }
}

/// Fails if the range requests a compacted or future revision.
///
/// As in etcd, a negative revision is compared with the compacted revision like any other, although outside a
/// transaction it means the current revision.
fn check_range(request: &RangeRequest, current: i64, compacted: i64) -> Result<(), Error> {
    let requested = request.revision;
    if requested == 0 {
        Ok(())
    } else if requested > current {
        Err(Error::FutureRevision { requested, current })
    } else if requested < compacted {
        Err(Error::Compacted { requested, compacted })
    } else {
        Ok(())
    }
}

/// Executes the chosen branches of a transaction that has passed its checks.
struct Run<'a> {
    txn: WriteTxn<'a>,
    leases: &'a Leases,
    reads: Reads,
    /// Number of operations started so far, including the current one and those of nested transactions.
    ops: usize,
    deferred: Vec<Deferred>,
}

impl Run<'_> {
    fn txn(&mut self, request: TxnRequest, choices: &mut Choices<'_>) -> Outcome<TxnResponse> {
        let succeeded = next(choices)?;
        let branch = if succeeded { request.success } else { request.failure };
        let mut responses = Vec::with_capacity(branch.len());
        for op in branch {
            self.ops += 1;
            let response = match op.request {
                Some(request) => Some(self.op(request, choices)?),
                None => None,
            };
            responses.push(ResponseOp { response });
        }
        // The revision of a nested response stays zero, as in etcd.
        let header = Some(ResponseHeader::default());
        Ok(TxnResponse { header, succeeded, responses })
    }

    fn op(&mut self, request: Request, choices: &mut Choices<'_>) -> Outcome<Response> {
        Ok(match request {
            Request::RequestRange(request) => Response::ResponseRange(self.range(&request)?),
            Request::RequestPut(mut request) => {
                request.prev_kv = request.prev_kv
                    && self.reads_now(|| previous_pairs(&request.key, &Bytes::new()))?;
                let previous = previous(&self.txn, &request)?;
                Response::ResponsePut(put_in(&mut self.txn, request, previous)?)
            }
            Request::RequestDeleteRange(mut request) => {
                request.prev_kv = request.prev_kv
                    && self.reads_now(|| previous_pairs(&request.key, &request.range_end))?;
                Response::ResponseDeleteRange(delete_range_in(
                    &mut self.txn,
                    self.leases,
                    &request,
                )?)
            }
            Request::RequestTxn(request) => Response::ResponseTxn(self.txn(request, choices)?),
        })
    }

    /// Returns true if the current operation must read the data for its response immediately. Otherwise the
    /// read is skipped, or queued in `deferred` to run after the transaction.
    fn reads_now(&mut self, read: impl FnOnce() -> RangeRequest) -> Outcome<bool> {
        if self.reads == Reads::Later {
            self.deferred.push(Deferred::new(&self.txn, self.ops - 1, read())?);
        }
        Ok(self.reads == Reads::Now)
    }

    fn range(&mut self, request: &RangeRequest) -> Outcome<RangeResponse> {
        let mut response = if self.reads_now(|| request.clone())? {
            range(&self.txn, &without_v2(request))?
        } else {
            RangeResponse::default()
        };
        response.header = Some(header(revision_in(&self.txn)));
        Ok(response)
    }
}

/// Returns true if every comparison succeeds, or if there are none.
fn holds(view: &(impl View + ?Sized), compares: &[Compare]) -> Result<bool, Error> {
    for compare in compares {
        if !compare_holds(view, compare)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns true if a compare holds for every key in its range.
///
/// An empty range is compared as if it were one key whose fields are all zero, except that a value comparison
/// always fails.
fn compare_holds(view: &(impl View + ?Sized), compare: &Compare) -> Result<bool, Error> {
    let target = CompareTarget::try_from(compare.target).ok();
    let mut options = RangeOptions {
        // Read a range in pages, to limit memory use.
        limit: if compare.range_end.is_empty() { 0 } else { limits::INLINE_RANGE_KEYS },
        count_max: 1,
        // The in-memory key index holds revisions and versions, so only other targets need the stored record.
        keys_only: !matches!(target, Some(CompareTarget::Value | CompareTarget::Lease)),
        ..RangeOptions::default()
    };
    let mut range_end = compare.range_end.clone();
    v2::hide(&compare.key, &mut range_end);
    let mut resume: Option<Bytes> = None;
    loop {
        options.bytes_max = if options.limit > 1 { limits::PIECE_BYTES } else { 0 };
        let key = resume.as_ref().unwrap_or(&compare.key);
        let kvs = match view.range(key, &range_end, &options) {
            Err(Error::TooLong) => {
                options.limit /= 2;
                continue;
            }
            page => page?.kvs,
        };
        let Some(last) = kvs.last() else {
            let is_value = target == Some(CompareTarget::Value);
            let holds_for_none = !is_value && kv_matches(compare, target, &KeyValue::default());
            return Ok(resume.is_some() || holds_for_none);
        };
        for encoded in &kvs {
            if !kv_matches(compare, target, &decode(encoded)?) {
                return Ok(false);
            }
        }
        if kvs.len() != options.limit || range_end.is_empty() {
            return Ok(true);
        }
        resume = Some(key_after(last)?);
    }
}

/// Evaluates a comparison for one key-value pair. A missing operand counts as zero or empty. An unknown
/// target compares as equal, and an unknown operator always succeeds.
fn kv_matches(compare: &Compare, target: Option<CompareTarget>, kv: &KeyValue) -> bool {
    let wanted = compare.target_union.as_ref();
    let ordering = match target {
        Some(CompareTarget::Version) => kv.version.cmp(&match wanted {
            Some(TargetUnion::Version(version)) => *version,
            _ => 0,
        }),
        Some(CompareTarget::Create) => kv.create_revision.cmp(&match wanted {
            Some(TargetUnion::CreateRevision(revision)) => *revision,
            _ => 0,
        }),
        Some(CompareTarget::Mod) => kv.mod_revision.cmp(&match wanted {
            Some(TargetUnion::ModRevision(revision)) => *revision,
            _ => 0,
        }),
        Some(CompareTarget::Value) => kv.value[..].cmp(match wanted {
            Some(TargetUnion::Value(value)) => value,
            _ => &[],
        }),
        Some(CompareTarget::Lease) => kv.lease.cmp(&match wanted {
            Some(TargetUnion::Lease(lease)) => *lease,
            _ => 0,
        }),
        None => Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => ordering.is_eq(),
        Ok(CompareResult::NotEqual) => ordering.is_ne(),
        Ok(CompareResult::Greater) => ordering.is_gt(),
        Ok(CompareResult::Less) => ordering.is_lt(),
        Err(_) => true,
    }
}
