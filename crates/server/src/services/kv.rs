//! etcd's KV service.
//!
//! Writes go through the log and are answered with what apply made of them. Reads wait for the
//! read barrier, unless they are serializable, and run on the store as it stands here.
//!
//! A read that may touch many keys leaves the thread that took the call, so that the other calls
//! of that thread do not wait for it.
//!
//! Source: etcd `server/etcdserver/api/v3rpc/{key,quota}.go`, `server/etcdserver/v3_server.go`.

use std::sync::Arc;
use std::time::Instant;

use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeStreamResponse, RequestOp, ResponseHeader, TxnRequest,
    TxnResponse, request_op,
};
use kvd_api::pb::kvdcommandpb::command;
use kvd_api::wire::RangeResponse;
use kvd_mvcc::{ListOptions, Listing, LongRange, RangeOptions, Store};

use super::call::Call;
use super::leader_check::Replies;
use super::long::{self, Answer};
use super::{header, range_stream, validate};
use crate::error::{Error, Result};
use crate::limits;
use crate::replica::budget::Share;
use crate::replica::context::MemberContext;
use crate::replica::off_thread::{off_thread, read_off_thread};
use crate::replica::upstream::Freshness;
use crate::state::apply::{self, Applied, v2};
use crate::state::auth::{Held, View};
use crate::telemetry::traces;

/// Answers Range.
pub(crate) async fn range(call: Call, request: RangeRequest) -> Result<Answer<RangeResponse>> {
    validate::range(&request)?;
    let member = Arc::clone(&call.member);
    let started = Instant::now();
    let result = read_range(call, request).await;
    let durations = &member.metrics.reads.range_request;
    durations.observe(result.is_ok(), started.elapsed());
    result
}

async fn read_range(call: Call, request: RangeRequest) -> Result<Answer<RangeResponse>> {
    let member = &call.member;
    prepare_read(&call, request.serializable, || as_txn(&request)).await?;
    let reading = member
        .auth
        .reading(call.current_caller()?, |view, caller| {
            view.read(caller, &request.key, &request.range_end)
        })?;
    let started = Instant::now();
    let result = local_range(member, request, call.peer.gateway).await;
    let durations = &member.metrics.reads.range;
    durations.observe(result.is_ok(), started.elapsed());
    reading.finish(&member.auth)?;
    result
}

async fn local_range(
    member: &MemberContext,
    mut request: RangeRequest,
    for_gateway: bool,
) -> Result<Answer<RangeResponse>> {
    let _span = traces::span("storage.range");
    hide_v2(member, &mut request);
    member.metrics.mvcc_range.inc();
    let store = &member.store;
    if apply::reads_few_keys(store, &request) {
        let bounds = RangeOptions {
            bytes_max: limits::INLINE_RANGE_BYTES,
            ..RangeOptions::default()
        };
        match apply::range_within(store, &request, bounds) {
            Err(kvd_mvcc::Error::TooLong) => {}
            response => {
                let mut response = response?;
                header::fill(&mut response.header, member);
                return Ok(Answer::Short(response));
            }
        }
    }
    let share = memory_for(member, &request).await?;
    let (mut response, long) = read_off_thread(store, move |store| list(store, &request)).await?;
    header::fill(&mut response.header, member);
    let mut answer = match long {
        Some(long) => long::long_range(store, response, long),
        None => long::range(store, response),
    }?;
    if let Some(share) = share {
        answer.hold(member, share, for_gateway).await?;
    }
    Ok(answer)
}

/// Waits for the memory that the answer takes. Counts and short answers need none of their own.
///
/// Errors: [`WireError::NoMemory`].
async fn memory_for(member: &MemberContext, request: &RangeRequest) -> Result<Option<Share>> {
    if request.count_only {
        return Ok(None);
    }
    let (store, budget) = (&member.store, &member.budget);
    let is_page = (1..=limits::INLINE_RANGE_KEYS as i64).contains(&request.limit);
    let bytes = match (apply::is_plain(request), is_page) {
        (true, true) => long::memory_for(store, request)?,
        (true, false) => {
            let keys = store.keys_count();
            let most = limits::LONG_ANSWER_BYTES + limits::LONG_ANSWER_KEY_BYTES * keys;
            if let Some(share) = budget.take(most) {
                // Enough for any range, so this one need not be measured.
                return Ok(Some(share));
            }
            measured(store, request).await?
        }
        (false, _) => measured(store, request).await?,
    };
    if bytes <= limits::INLINE_RANGE_BYTES as u64 {
        return Ok(None);
    }
    Ok(Some(budget.share(bytes).await?))
}

async fn measured(store: &Store, request: &RangeRequest) -> Result<u64> {
    let request = request.clone();
    read_off_thread(store, move |store| long::memory_for(store, &request)).await
}

/// Answers RangeStream.
pub(crate) async fn range_stream(
    call: Call,
    mut request: RangeRequest,
) -> Result<Replies<RangeStreamResponse>> {
    validate::range_stream(&request)?;
    let member = &call.member;
    prepare_read(&call, request.serializable, || as_txn(&request)).await?;
    let caller = call.current_caller()?;
    // Each chunk is checked; this is for the status of the call itself.
    let reading = member.auth.reading(caller.clone(), |view, caller| {
        view.read(caller, &request.key, &request.range_end)
    })?;
    reading.finish(&member.auth)?;
    let held = Held::new(&member.auth, caller)?;
    hide_v2(member, &mut request);
    Ok(range_stream::stream(call.member, held, request))
}

/// Answers Put.
pub(crate) async fn put(call: Call, request: PutRequest) -> Result<PutResponse> {
    let Call { member, caller, .. } = call;
    let form = validate::put(&request);
    let request = command::Request::Put(request);
    match member.submit(caller, request, form).await?.applied {
        Applied::Put(mut response) => {
            header::fill(&mut response.header, &member);
            Ok(response)
        }
        other => Err(mismatch("put", &other)),
    }
}

/// Answers DeleteRange.
pub(crate) async fn delete_range(
    call: Call,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse> {
    let Call { member, caller, .. } = call;
    let form = validate::delete_range(&request);
    let request = command::Request::DeleteRange(request);
    match member.submit(caller, request, form).await?.applied {
        Applied::DeleteRange(mut response) => {
            header::fill(&mut response.header, &member);
            Ok(response)
        }
        other => Err(mismatch("delete", &other)),
    }
}

/// Answers Txn.
pub(crate) async fn txn(call: Call, request: TxnRequest) -> Result<Answer<TxnResponse>> {
    let Call { member, caller, .. } = &call;
    let form = validate::txn(&request, member.config.txn_ops_max);
    let mut response = if apply::is_read_only(&request) {
        form?;
        let check = |view: &View| view.txn(caller.as_ref(), &request, &*member.leases);
        member.authorize(check).await?;
        let started = Instant::now();
        let result = read_only_txn(&call, request).await;
        let durations = &member.metrics.reads.read_only_txn_request;
        durations.observe(result.is_ok(), started.elapsed());
        result?
    } else {
        let request = command::Request::Txn(request);
        match member.submit(caller.clone(), request, form).await?.applied {
            Applied::Txn(response) => response,
            other => return Err(mismatch("transaction", &other)),
        }
    };
    header::fill(&mut response.header, member);
    long::txn(&member.store, response).await
}

async fn read_only_txn(call: &Call, request: TxnRequest) -> Result<TxnResponse> {
    let member = &call.member;
    prepare_read(call, apply::is_serializable(&request), || request.clone()).await?;
    let reading = member
        .auth
        .reading(call.current_caller()?, |view, caller| {
            view.txn(caller, &request, &*member.leases)
        })?;
    let store = &member.store;
    let small = apply::txn_is_small(store, &request)
        .then(|| apply::read_only_txn_within(store, &request, limits::INLINE_RANGE_BYTES));
    let response = match small {
        Some(Err(kvd_mvcc::Error::TooLong)) | None => {
            read_off_thread(store, move |store| {
                Ok(apply::read_only_txn(store, &request)?)
            })
            .await?
        }
        Some(response) => response?,
    };
    let ranges = &member.metrics.mvcc_range;
    ranges.inc_by(response.responses.len() as u64);
    reading.finish(&member.auth)?;
    Ok(response)
}

/// Answers Compact.
pub(crate) async fn compact(call: Call, request: CompactionRequest) -> Result<CompactionResponse> {
    let Call { member, caller, .. } = call;
    let CompactionRequest { revision, physical } = request;
    let request = command::Request::Compaction(request);
    let result = member.submit(caller, request, Ok(())).await;
    // As in etcd, who asks again for a compaction that is under way waits for it, too, before
    // being told that the revision is compacted.
    let scrubbed = match &result {
        Ok(_) => Some(revision),
        Err(Error::Store(kvd_mvcc::Error::Compacted { compacted, .. })) => Some(*compacted),
        Err(_) => None,
    };
    if let Some(revision) = scrubbed.filter(|_| physical) {
        off_thread(&member.store, move |store| {
            store.wait_compacted(revision);
            // After a crash the compaction must not run again: its hash was reported.
            Ok(store.flush()?)
        })
        .await?;
    }
    match result?.applied {
        Applied::Compacted { revision } => Ok(CompactionResponse {
            header: Some(member.header(revision)),
        }),
        other => Err(mismatch("compaction", &other)),
    }
}

/// Cuts the v2 tree off a range, unless a flag shows it.
fn hide_v2(member: &MemberContext, request: &mut RangeRequest) {
    if !member.config.v2_keys_visible {
        v2::hide(&request.key, &mut request.range_end);
    }
}

/// Waits until the local state may be read: for a linearizable read, until it holds everything that was
/// acknowledged before the call. An upstream checks the caller's permission for `reads`.
///
/// Errors: those of [`MemberContext::wait_readable`]; [`WireError::NotSupportedForLearner`] on a learner.
async fn prepare_read(
    call: &Call,
    is_serializable: bool,
    reads: impl FnOnce() -> TxnRequest,
) -> Result<()> {
    let Call { member, caller, .. } = call;
    if is_serializable {
        return member.wait_readable(Freshness::Serializable).await;
    }
    if member.is_learner() {
        return Err(WireError::NotSupportedForLearner.into());
    }
    member.wait_readable(Freshness::Linearizable).await?;
    match member.upstream() {
        Some(upstream) => upstream.authorize_reads(caller.as_ref(), reads()).await,
        None => Ok(()),
    }
}

/// Returns a transaction that needs the permission for `range` but does not read it, because permissions
/// count for both branches.
fn as_txn(range: &RangeRequest) -> TxnRequest {
    let request = Some(request_op::Request::RequestRange(range.clone()));
    TxnRequest {
        failure: vec![RequestOp { request }],
        ..TxnRequest::default()
    }
}

/// Reads a range of any length. Returns the answer and, if they do not fit into memory, its pairs.
fn list(store: &Store, request: &RangeRequest) -> Result<(RangeResponse, Option<LongRange>)> {
    if !apply::is_plain(request) {
        return Ok((apply::range(store, request)?, None));
    }
    let limit = usize::try_from(request.limit).unwrap_or(0);
    let options = ListOptions {
        revision: request.revision,
        limit,
        whole_bytes: limits::WHOLE_RANGE_BYTES,
    };
    let (kvs, long, count, revision) =
        match store.list(&request.key, &request.range_end, &options)? {
            Listing::Whole(whole) => (whole.kvs, None, whole.count, whole.revision),
            Listing::Long(long) => {
                let (count, revision) = (long.count, long.revision);
                (Vec::new(), Some(long), count, revision)
            }
        };
    let header = Some(ResponseHeader {
        revision,
        ..ResponseHeader::default()
    });
    let response = RangeResponse {
        header,
        kvs,
        more: limit > 0 && count > limit as i64,
        count,
    };
    Ok((response, long))
}

fn mismatch(what: &str, applied: &Applied) -> Error {
    Error::Internal(format!("a {what} was answered with {applied:?}"))
}
