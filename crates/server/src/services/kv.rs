//! etcd's KV service.
//!
//! Writes go through the log and are answered with what apply made of them. Reads wait for the
//! read barrier, unless they are serializable, and run on the store as it stands here.
//!
//! A read that may touch many keys, or that misses the page cache, leaves the thread that took the call, so
//! that the other calls of that thread do not wait for it.
//!
//! Source: etcd `server/etcdserver/api/v3rpc/{key,quota}.go`, `server/etcdserver/v3_server.go`.

pub(crate) mod folders;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeStreamResponse, RequestOp, TxnRequest, TxnResponse, request_op,
};
use kvd_api::pb::kvdcommandpb::command;
use kvd_api::wire::RangeResponse;
use kvd_member::admission::budget::Share;
use kvd_member::limits;
use kvd_member::replica::off_thread::{off_thread, read_from_disk, read_off_thread};
use kvd_member::replica::upstream::Freshness;
use kvd_mvcc::{RangeOptions, Store, cached_only};
use kvd_state::apply::{self, Applied, Deferred, Work, commands, v2};
use kvd_state::auth::Held;
use kvd_state::config::Config;
use kvd_telemetry::traces;
use prost::Message;

use super::answers::layout::Layout;
use super::answers::long::Answer;
use super::answers::reads;
use super::answers::reads::Effect;
use super::call::Call;
use super::leader_check::Replies;
use super::{header, range_stream, rate_limit, validate};
use crate::error::{Error, Result};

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
    let reading = member.auth.reading(call.current_caller()?, |view, caller| {
        view.read(caller, &request.key, &request.range_end)
    })?;
    let started = Instant::now();
    let result = local_range(&call, request).await;
    let durations = &member.metrics.reads.range;
    durations.observe(result.is_ok(), started.elapsed());
    reading.finish(&member.auth)?;
    result
}

async fn local_range(call: &Call, mut request: RangeRequest) -> Result<Answer<RangeResponse>> {
    let _span = traces::span("storage.range");
    let member = &call.member;
    hide_v2(&member.config, &mut request);
    member.metrics.mvcc_range.inc();
    let is_small = request.range_end.is_empty() || Work::new(true).range(&member.store, &request);
    if is_small
        && let Some(response) = read_within(call, &request, limits::SHORT_ANSWER_BYTES).await?
    {
        // Keys alone are read whatever their size.
        if !request.keys_only || response.encoded_len() <= limits::SHORT_ANSWER_BYTES {
            return Ok(Answer::Whole(response, None));
        }
    }
    Box::pin(long_range(call, request, is_small)).await
}

/// Reads a short range. Returns `None` if it has more than `bytes_max` bytes, unless that is 0.
async fn read_within(
    call: &Call,
    request: &RangeRequest,
    bytes_max: usize,
) -> Result<Option<RangeResponse>> {
    let response = read_short(call, request, move |store, request| {
        let bounds = RangeOptions { bytes_max, ..RangeOptions::default() };
        apply::range_within(store, request, bounds)
    });
    match response.await {
        Err(Error::Store(kvd_mvcc::Error::TooLong)) => Ok(None),
        response => {
            let mut response = response?;
            header::fill(&mut response.header, &call.member);
            Ok(Some(response))
        }
    }
}

/// Runs `read` on this thread if its pairs are cached, and otherwise on a thread that may wait for the disk.
async fn read_short<R: Clone + Send + 'static, T: Send + 'static>(
    call: &Call,
    request: &R,
    read: impl Fn(&Store, &R) -> kvd_mvcc::Result<T> + Send + 'static,
) -> Result<T> {
    match cached_only(|| read(&call.member.store, request)) {
        Err(kvd_mvcc::Error::NotCached) => {}
        result => return Ok(result?),
    }
    let store = call.member.store.clone();
    let request = request.clone();
    Box::pin(read_from_disk(call.client(), move || Ok(read(&store, &request)?))).await
}

/// Reads a range whose answer needs a share of the memory, or that takes long.
async fn long_range(
    call: &Call,
    request: RangeRequest,
    is_small: bool,
) -> Result<Answer<RangeResponse>> {
    let member = &call.member;
    let reads = vec![request.clone()];
    if is_small && let Some(bytes) = reads::short_size(&member.store, &reads) {
        let share = reads::reserve_short(call, &reads, bytes).await?;
        // The range may have grown during the wait.
        let is_one_key = request.range_end.is_empty();
        let bytes_max = if is_one_key { 0 } else { limits::INLINE_RANGE_BYTES };
        if let Some(response) = read_within(call, &request, bytes_max).await? {
            return Ok(Answer::Whole(response, share));
        }
    }
    let share = reads::reserve_long(call, reads, None).await?;
    let client = call.client();
    let context = Arc::clone(member);
    let layout = read_off_thread(&member.store, client, move |store| {
        Layout::of_range(store, &request, |at| context.header(at))
    })
    .await?;
    Ok(Answer::Long(layout.pieces(call, share)?))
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
    hide_v2(&member.config, &mut request);
    if call.peer.gateway {
        let chunks = range_stream::stream_on_demand(&call, held, request)?;
        return Ok(rate_limit::throttle_replies(call.bill, chunks));
    }
    // One chunk is sent while the next one is read.
    let chunks = member.config.request_bytes_max.min(limits::PIECE_BYTES / 2) as u64 * 4;
    let share = reads::reserve(&call, false, chunks).await?;
    let chunks = range_stream::stream(&call, held, share, request)?;
    Ok(rate_limit::throttle_replies(call.bill, chunks))
}

/// Answers Put.
pub(crate) async fn put(call: Call, request: PutRequest) -> Result<Answer<PutResponse>> {
    let form = validate::put(&request);
    let previous = (request.prev_kv).then(|| apply::previous_pairs(&request.key, &Bytes::new()));
    let request = command::Request::Put(request);
    let share = match previous.filter(|_| form.is_ok()) {
        Some(read) => Box::pin(reserve_before(&call, &request, vec![read])).await?,
        None => None,
    };
    let client = call.client();
    let Call { member, caller, .. } = call;
    let submitted = member.submit(client, caller, request, form);
    match submitted.await?.applied {
        Applied::Put(mut response) => {
            header::fill(&mut response.header, &member);
            Ok(Answer::Whole(response, share))
        }
        other => Err(mismatch("put", &other)),
    }
}

/// Answers DeleteRange.
pub(crate) async fn delete_range(
    call: Call,
    request: DeleteRangeRequest,
) -> Result<Answer<DeleteRangeResponse>> {
    let form = validate::delete_range(&request);
    let previous = request.prev_kv.then(|| apply::previous_pairs(&request.key, &request.range_end));
    let reads = previous.into_iter().collect();
    let request = command::Request::DeleteRange(request);
    let (applied, deferred, share) = write(&call, request, form, reads).await?;
    let Applied::DeleteRange(mut response) = applied else {
        return Err(mismatch("delete", &applied));
    };
    header::fill(&mut response.header, &call.member);
    if deferred.is_empty() {
        return Ok(Answer::Whole(response, share));
    }
    Box::pin(reads::complete(&call, Effect::Committed, deferred, share, move |deferred| {
        Layout::of_delete(&response, deferred)
    }))
    .await
}

/// Carries out a write whose answer may have the results of `reads`. Returns its response, the reads that it
/// lacks, and the memory for them.
async fn write(
    call: &Call,
    request: command::Request,
    form: Result<(), WireError>,
    reads: Vec<RangeRequest>,
) -> Result<(Applied, Vec<Deferred>, Option<Share>)> {
    let share = if form.is_ok() && !reads.is_empty() {
        Box::pin(reserve_before(call, &request, reads)).await?
    } else {
        None
    };
    let client = call.client();
    let caller = call.caller.clone();
    let submitted = call.member.submit(client, caller, request, form);
    Ok(match submitted.await?.applied {
        Applied::Unread(applied, deferred) => (*applied, deferred, share),
        applied => (applied, Vec::new(), share),
    })
}

/// Waits for the memory that the `reads` of a write take. A caller without permission gets none.
async fn reserve_before(
    call: &Call,
    request: &command::Request,
    reads: Vec<RangeRequest>,
) -> Result<Option<Share>> {
    let Call { member, caller, .. } = call;
    member
        .authorize(|view| commands::permit(view, &*member.leases, request, caller.as_ref()))
        .await?;
    match (reads::short_size(&member.store, &reads), request) {
        (Some(bytes), _) => reads::reserve_short(call, &reads, bytes).await,
        (None, command::Request::Txn(txn)) => {
            Box::pin(reads::reserve_long(call, reads, Some(txn.clone()))).await
        }
        (None, _) => Box::pin(reads::reserve_long(call, reads, None)).await,
    }
}

/// Answers Txn.
pub(crate) async fn txn(call: Call, request: TxnRequest) -> Result<Answer<TxnResponse>> {
    let Call { member, caller, .. } = &call;
    let form = validate::txn(&request, member.config.txn_ops_max);
    let mut reads = Vec::new();
    apply::possible_reads(&request, &mut reads);
    let mut effect = Effect::Committed;
    let (mut response, deferred, share) = if apply::is_read_only(&request) {
        effect = Effect::None;
        form?;
        member.authorize(|view| view.txn(caller.as_ref(), &request, &*member.leases)).await?;
        let started = Instant::now();
        let result = read_only_txn(&call, request, reads).await;
        let durations = &member.metrics.reads.read_only_txn_request;
        durations.observe(result.is_ok(), started.elapsed());
        result?
    } else {
        match write(&call, command::Request::Txn(request), form, reads).await? {
            (Applied::Txn(response), deferred, share) => (response, deferred, share),
            (other, ..) => return Err(mismatch("transaction", &other)),
        }
    };
    header::fill(&mut response.header, member);
    // A transaction may read its own puts many times, which no reservation has seen.
    let length = response.encoded_len();
    let is_reserved = share.is_some() || length <= limits::SHORT_ANSWER_BYTES;
    if deferred.is_empty() && is_reserved && length <= limits::INLINE_RANGE_BYTES {
        return Ok(Answer::Whole(response, share));
    }
    let share = share.or_else(|| deferred.is_empty().then(|| reads::force(&call, length as u64)));
    let lay_out = move |deferred| Layout::of_txn(response, deferred);
    Box::pin(reads::complete(&call, effect, deferred, share, lay_out)).await
}

async fn read_only_txn(
    call: &Call,
    request: TxnRequest,
    reads: Vec<RangeRequest>,
) -> Result<(TxnResponse, Vec<Deferred>, Option<Share>)> {
    let member = &call.member;
    prepare_read(call, apply::is_serializable(&request), || request.clone()).await?;
    // Long reads get their memory when the branch is known.
    let share = match reads::short_size(&member.store, &reads) {
        Some(bytes) => reads::reserve_short(call, &reads, bytes).await?,
        None => None,
    };
    let reading = member.auth.reading(call.current_caller()?, |view, caller| {
        view.txn(caller, &request, &*member.leases)
    })?;
    let store = &member.store;
    let (response, deferred) = if Work::new(true).txn(store, &request) {
        let response = read_short(call, &request, apply::read_only_txn).await?;
        (response, Vec::new())
    } else {
        read_off_thread(store, call.client(), move |store| {
            Ok(apply::deferred_txn(store, &request)?)
        })
        .await?
    };
    let ranges = &member.metrics.mvcc_range;
    ranges.inc_by(response.responses.len() as u64);
    reading.finish(&member.auth)?;
    Ok((response, deferred, share))
}

/// Answers Compact.
pub(crate) async fn compact(call: Call, request: CompactionRequest) -> Result<CompactionResponse> {
    let client = call.client().urgent();
    let Call { member, caller, .. } = call;
    let CompactionRequest { revision, physical } = request;
    let request = command::Request::Compaction(request);
    let result = member.submit(client, caller, request, Ok(())).await;
    // As in etcd, who asks again for a compaction that is under way waits for it, too, before
    // being told that the revision is compacted.
    let scrubbed = match &result {
        Ok(_) => Some(revision),
        Err(Error::Store(kvd_mvcc::Error::Compacted { compacted, .. })) => Some(*compacted),
        Err(_) => None,
    };
    if let Some(revision) = scrubbed.filter(|_| physical) {
        let loans = member.budget.loans.clone();
        off_thread(&member.store, move |store| {
            // As in etcd, a slow reader delays the return of the space, but not the answer.
            store.wait_compacted_unless(revision, || !loans.blocking(revision).is_empty());
            // After a crash the compaction must not run again: its hash was reported.
            Ok(store.flush()?)
        })
        .await?;
    }
    match result?.applied {
        Applied::Compacted { revision } => {
            Ok(CompactionResponse { header: Some(member.header(revision)) })
        }
        other => Err(mismatch("compaction", &other)),
    }
}

/// Cuts the v2 tree off a range, unless a flag shows it.
fn hide_v2(config: &Config, request: &mut RangeRequest) {
    if !config.v2_keys_visible {
        v2::hide(&request.key, &mut request.range_end);
    }
}

/// Waits until the local state may be read: for a linearizable read, until it holds everything that was
/// acknowledged before the call. An upstream checks the caller's permission for `reads`.
///
/// Errors: those of `wait_readable`; [`WireError::NotSupportedForLearner`] on a learner.
async fn prepare_read(
    call: &Call,
    is_serializable: bool,
    reads: impl FnOnce() -> TxnRequest,
) -> Result<()> {
    let Call { member, caller, .. } = call;
    if is_serializable {
        return member.wait_readable(Freshness::Serializable).await;
    }
    if member.raft.is_learner() {
        return Err(WireError::NotSupportedForLearner.into());
    }
    member.check_reachable()?;
    member.wait_readable(Freshness::Linearizable).await?;
    match member.upstream.get() {
        Some(upstream) => upstream.authorize_reads(caller.as_ref(), reads()).await,
        None => Ok(()),
    }
}

/// Returns a transaction that needs the permission for `range` but does not read it, because permissions
/// count for both branches.
fn as_txn(range: &RangeRequest) -> TxnRequest {
    let request = Some(request_op::Request::RequestRange(range.clone()));
    TxnRequest { failure: vec![RequestOp { request }], ..TxnRequest::default() }
}

fn mismatch(what: &str, applied: &Applied) -> Error {
    Error::Internal(format!("a {what} was answered with {applied:?}"))
}
