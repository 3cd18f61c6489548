//! etcd's KV service.
//!
//! Writes go through the log, and respond with the result of applying them. Reads wait for the read barrier,
//! unless they are serializable, and then run on the local store.
//!
//! A read that may touch many keys, or that misses the page cache, moves to another thread, so that the other
//! calls on the connection's thread do not wait for it.
//!
//! Source: etcd `server/etcdserver/api/v3rpc/{key,quota}.go`, `server/etcdserver/v3_server.go`.

mod deletions;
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
use kvd_member::admission::budget::Reservation;
use kvd_member::limits;
use kvd_member::replica::off_thread::{read_from_disk, read_off_thread, wait_for_store};
use kvd_member::replica::upstream::Freshness;
use kvd_mvcc::{RangeOptions, Store, cached_only};
use kvd_state::apply::{self, Applied, Deferred, Workload, commands, v2};
use kvd_state::auth::Held;
use kvd_state::config::Config;
use kvd_telemetry::traces;
use prost::Message;

use super::call::Call;
use super::leader_check::Replies;
use super::responses::layout::{Layout, begin_list};
use super::responses::long::Payload;
use super::responses::reads;
use super::responses::reads::Effect;
use super::{header, range_stream, rate_limit, validate};
use crate::error::{Error, Result};

pub(crate) async fn range(call: Call, request: RangeRequest) -> Result<Payload<RangeResponse>> {
    validate::range(&request)?;
    let member = Arc::clone(&call.member);
    let started = Instant::now();
    let result = read_range(call, request).await;
    member.metrics.reads.range_request.observe(result.is_ok(), started.elapsed());
    result
}

async fn read_range(call: Call, request: RangeRequest) -> Result<Payload<RangeResponse>> {
    let member = &call.member;
    prepare_read(&call, request.serializable, || as_txn(&request)).await?;
    let reading = member.auth.reading(call.current_caller()?, |view, caller| {
        view.read(caller, &request.key, &request.range_end)
    })?;
    let started = Instant::now();
    let result = local_range(&call, request).await;
    member.metrics.reads.range.observe(result.is_ok(), started.elapsed());
    reading.finish(&member.auth)?;
    result
}

async fn local_range(call: &Call, mut request: RangeRequest) -> Result<Payload<RangeResponse>> {
    let _span = traces::start_child_span("storage.range");
    let member = &call.member;
    hide_v2(&member.config, &mut request);
    member.metrics.mvcc_range.inc();
    let is_small =
        request.range_end.is_empty() || Workload::with_response().range(&member.store, &request);
    if is_small
        && let Some(response) = read_within(call, &request, limits::SHORT_RESPONSE_BYTES).await?
    {
        // `read_within` does not enforce its size limit on a keys-only read, so check that response's size
        // here.
        if !request.keys_only || response.encoded_len() <= limits::SHORT_RESPONSE_BYTES {
            return Ok(Payload::Whole(response, None));
        }
    }
    Box::pin(long_range(call, request, is_small)).await
}

/// Reads a small range. Returns `None` if it exceeds `bytes_max` bytes; 0 means no limit.
async fn read_within(
    call: &Call,
    request: &RangeRequest,
    bytes_max: usize,
) -> Result<Option<RangeResponse>> {
    let response = read_short(call, request, move |store, request| {
        let bounds = RangeOptions { bytes_max, ..RangeOptions::default() };
        apply::range_within(store, request, bounds)
    })
    .await;
    match response {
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

/// Reads a range that is too large to serve without a memory reservation, or that takes long to read.
async fn long_range(
    call: &Call,
    request: RangeRequest,
    is_small: bool,
) -> Result<Payload<RangeResponse>> {
    let member = &call.member;
    let reads = vec![request.clone()];
    if is_small && let Some(bytes) = reads::short_size(&member.store, &reads) {
        let reservation = reads::reserve_short(call, &reads, bytes).await?;
        member.wait_installed().await?;
        // Read with a size limit again, because the range may have grown during the wait for memory.
        let is_one_key = request.range_end.is_empty();
        let bytes_max = if is_one_key { 0 } else { limits::INLINE_RANGE_BYTES };
        if let Some(response) = read_within(call, &request, bytes_max).await? {
            return Ok(Payload::Whole(response, reservation));
        }
    }
    let reservation = reads::reserve_long(call, reads, None).await?;
    let context = Arc::clone(member);
    let pieces = begin_list(call, reservation, move |store| {
        Layout::of_range(store, &request, |at| context.header(at))
    })
    .await?;
    Ok(Payload::Long(pieces))
}

pub(crate) async fn range_stream(
    call: Call,
    mut request: RangeRequest,
) -> Result<Replies<RangeStreamResponse>> {
    validate::range_stream(&request)?;
    let member = &call.member;
    prepare_read(&call, request.serializable, || as_txn(&request)).await?;
    let caller = call.current_caller()?;
    // Check the permission now, so that the call fails before any chunk is sent. Each chunk checks it again.
    let reading = member.auth.reading(caller.clone(), |view, caller| {
        view.read(caller, &request.key, &request.range_end)
    })?;
    reading.finish(&member.auth)?;
    let held = Held::new(&member.auth, caller)?;
    hide_v2(&member.config, &mut request);
    if call.peer.gateway {
        let chunks = range_stream::stream_on_demand(&call, held, request)?;
        return Ok(rate_limit::throttle_replies(call.meter, chunks));
    }
    // Reserve memory for two chunks, because one is sent while the next is read. Each may be up to twice the
    // target chunk size.
    let chunks = member.config.request_bytes_max.min(limits::PIECE_BYTES / 2) as u64 * 4;
    let reservation = reads::reserve(&call, false, chunks).await?;
    let chunks = range_stream::stream(&call, held, reservation, request)?;
    Ok(rate_limit::throttle_replies(call.meter, chunks))
}

pub(crate) async fn put(call: Call, request: PutRequest) -> Result<Payload<PutResponse>> {
    let validation = validate::put(&request);
    let previous = (request.prev_kv).then(|| apply::previous_pairs(&request.key, &Bytes::new()));
    let request = command::Request::Put(request);
    let reservation = match previous {
        Some(read) if validation.is_ok() => {
            Box::pin(reserve_before(&call, &request, vec![read])).await?
        }
        _ => None,
    };
    let client = call.client();
    let Call { member, caller, when_late, .. } = call;
    let reply = member.submit_write(client, caller, request, validation, when_late).await?;
    match reply.applied {
        Applied::Put(mut response) => {
            header::fill(&mut response.header, &member);
            Ok(Payload::Whole(response, reservation))
        }
        other => Err(mismatch("put", &other)),
    }
}

pub(crate) async fn delete_range(
    call: Call,
    request: DeleteRangeRequest,
) -> Result<Payload<DeleteRangeResponse>> {
    let validation = validate::delete_range(&request);
    let previous = request.prev_kv.then(|| apply::previous_pairs(&request.key, &request.range_end));
    let reads = previous.into_iter().collect();
    let request = command::Request::DeleteRange(request);
    let (applied, deferred, reservation) = write(&call, request, validation, reads).await?;
    let Applied::DeleteRange(mut response) = applied else {
        return Err(mismatch("delete", &applied));
    };
    header::fill(&mut response.header, &call.member);
    if deferred.is_empty() {
        return Ok(Payload::Whole(response, reservation));
    }
    Box::pin(reads::complete(&call, Effect::Committed, deferred, reservation, move |deferred| {
        Layout::of_delete(&response, deferred)
    }))
    .await
}

/// Submits a write. `reads` are the ranges that its response may include. Returns the result of applying the
/// write, the large reads that were postponed until the response is sent, and the memory reserved for them.
async fn write(
    call: &Call,
    request: command::Request,
    validation: Result<(), WireError>,
    reads: Vec<RangeRequest>,
) -> Result<(Applied, Vec<Deferred>, Option<Reservation>)> {
    let reservation = if validation.is_ok() && !reads.is_empty() {
        Box::pin(reserve_before(call, &request, reads)).await?
    } else {
        None
    };
    let client = call.client();
    let caller = call.caller.clone();
    let reply =
        call.member.submit_write(client, caller, request, validation, call.when_late).await?;
    Ok(match reply.applied {
        Applied::Unread(applied, deferred) => (*applied, deferred, reservation),
        applied => (applied, Vec::new(), reservation),
    })
}

/// Reserves memory for the `reads` of a write before it is proposed. Checks the permission first, so that an
/// unauthorized caller cannot hold memory.
async fn reserve_before(
    call: &Call,
    request: &command::Request,
    reads: Vec<RangeRequest>,
) -> Result<Option<Reservation>> {
    let Call { member, caller, .. } = call;
    member
        .authorize(|view| commands::permit(view, &*member.leases, request, caller.as_ref()))
        .await?;
    member.wait_installed().await?;
    if let Some(bytes) = reads::short_size(&member.store, &reads) {
        return reads::reserve_short(call, &reads, bytes).await;
    }
    let txn = match request {
        command::Request::Txn(txn) => Some(txn.clone()),
        _ => None,
    };
    let Some(response) = Box::pin(reads::reserve_long(call, reads, txn)).await? else {
        return Ok(None);
    };
    Box::pin(deletions::reserve(call, request, response)).await.map(Some)
}

pub(crate) async fn txn(call: Call, request: TxnRequest) -> Result<Payload<TxnResponse>> {
    let Call { member, caller, .. } = &call;
    let validation = validate::txn(&request, member.config.txn_ops_max);
    let mut reads = Vec::new();
    apply::possible_reads(&request, &mut reads);
    let mut effect = Effect::Committed;
    let (mut response, deferred, reservation) = if apply::is_read_only(&request) {
        effect = Effect::None;
        validation?;
        member.authorize(|view| view.txn(caller.as_ref(), &request, &*member.leases)).await?;
        let started = Instant::now();
        let result = read_only_txn(&call, request, reads).await;
        member.metrics.reads.read_only_txn_request.observe(result.is_ok(), started.elapsed());
        result?
    } else {
        match write(&call, command::Request::Txn(request), validation, reads).await? {
            (Applied::Txn(response), deferred, reservation) => (response, deferred, reservation),
            (other, ..) => return Err(mismatch("transaction", &other)),
        }
    };
    header::fill(&mut response.header, member);
    // Check the actual size. A transaction can read its own puts many times, so its response may be far
    // larger than the memory that was reserved for it.
    let length = response.encoded_len();
    let is_reserved = reservation.is_some() || length <= limits::SHORT_RESPONSE_BYTES;
    if deferred.is_empty() && is_reserved && length <= limits::INLINE_RANGE_BYTES {
        return Ok(Payload::Whole(response, reservation));
    }
    let reservation =
        reservation.or_else(|| deferred.is_empty().then(|| reads::force(&call, length as u64)));
    let lay_out = move |deferred| Layout::of_txn(response, deferred);
    Box::pin(reads::complete(&call, effect, deferred, reservation, lay_out)).await
}

async fn read_only_txn(
    call: &Call,
    request: TxnRequest,
    reads: Vec<RangeRequest>,
) -> Result<(TxnResponse, Vec<Deferred>, Option<Reservation>)> {
    let member = &call.member;
    prepare_read(call, apply::is_serializable(&request), || request.clone()).await?;
    // Large reads reserve their memory later, once it is known which branch runs.
    let reservation = match reads::short_size(&member.store, &reads) {
        Some(bytes) => reads::reserve_short(call, &reads, bytes).await?,
        None => None,
    };
    member.wait_installed().await?;
    let reading = member.auth.reading(call.current_caller()?, |view, caller| {
        view.txn(caller, &request, &*member.leases)
    })?;
    let store = &member.store;
    let (response, deferred) = if Workload::with_response().txn(store, &request) {
        let response = read_short(call, &request, apply::read_only_txn).await?;
        (response, Vec::new())
    } else {
        read_off_thread(store, call.client(), move |store| {
            Ok(apply::deferred_txn(store, &request)?)
        })
        .await?
    };
    member.metrics.mvcc_range.inc_by(response.responses.len() as u64);
    reading.finish(&member.auth)?;
    Ok((response, deferred, reservation))
}

pub(crate) async fn compact(call: Call, request: CompactionRequest) -> Result<CompactionResponse> {
    let client = call.client();
    let Call { member, caller, .. } = call;
    let CompactionRequest { revision, physical } = request;
    let request = command::Request::Compaction(request);
    let result = member.submit(client, caller, request).await;
    // As in etcd, a repeated request for a compaction in progress also waits for it, and only then fails
    // because the revision is compacted.
    let compacted = match &result {
        Ok(_) => Some(revision),
        Err(Error::Store(kvd_mvcc::Error::Compacted { compacted, .. })) => Some(*compacted),
        Err(_) => None,
    };
    if physical && let Some(revision) = compacted {
        let reclaimer = member.budget.reclaimer.clone();
        wait_for_store(&member.store, move |store| {
            // Wait for the compaction to finish, unless a slow reader blocks it. As in etcd, such a reader
            // does not delay the response.
            store.wait_compacted_unless(revision, || !reclaimer.blocking(revision).is_empty());
            // Flush, so that a crash does not repeat a compaction whose hash was already reported.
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

/// Shortens a range to exclude the keys of the v2 API, unless the configuration makes them visible.
fn hide_v2(config: &Config, request: &mut RangeRequest) {
    if !config.v2_keys_visible {
        v2::hide(&request.key, &mut request.range_end);
    }
}

/// Waits until the local store is fresh enough: for a linearizable read, until it has every write
/// acknowledged before the call. During a migration, the source cluster also checks the caller's permission
/// for `reads`. Fails for a linearizable read on a learner or without a quorum.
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

/// Wraps `range` in a transaction that checks its permission without reading it: the failure branch never
/// runs, but permissions are checked for both branches.
fn as_txn(range: &RangeRequest) -> TxnRequest {
    let request = Some(request_op::Request::RequestRange(range.clone()));
    TxnRequest { failure: vec![RequestOp { request }], ..TxnRequest::default() }
}

fn mismatch(what: &str, applied: &Applied) -> Error {
    Error::Internal(format!("unexpected result for a {what}: {applied:?}"))
}
