//! Reserves memory for the key-value pairs in a response before they are read.
//!
//! A write reserves before it is proposed, because a committed write must not be refused. A transaction
//! reserves for the branches that it would take at that moment.

use kvd_api::call::grpc_prefix;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{RangeRequest, TxnRequest};
use kvd_member::admission::budget::{PAGE_MAX, Purpose, Reservation};
use kvd_member::admission::refusal::Overload;
use kvd_member::limits;
use kvd_member::replica::off_thread::read_off_thread;
use kvd_mvcc::{RangeOptions, RangeSize, Store};
use kvd_state::apply::{self, Deferred, Workload};
use prost::Message;
use tokio::time::timeout;

use super::layout::{AHEAD, Layout, begin_list};
use super::long::Payload;
use crate::error::{Error, Result};
use crate::services::call::Call;

/// Most bytes of a streamed response that are encoded but not sent yet.
const PIECES_BYTES: u64 = ((AHEAD + 1) * limits::PIECE_BYTES) as u64;
/// A response may exceed the memory reserved for it by `1 / GROWTH_PART` before it needs a new reservation.
const GROWTH_PART: u64 = 4;
/// The response to a committed write may take up to this many bytes even above `--memory-limit`, because the
/// write can no longer be refused.
const FORCED_MAX: u64 = 64 << 20;

/// The estimated memory needs of the ranges in a response, in bytes.
#[derive(Clone, Copy, Default)]
struct Needs {
    /// Total size of the returned key-value pairs.
    content: u64,
    /// Memory that is held until the whole response has been sent.
    kept: u64,
    /// The most memory that any one range needs temporarily, for pairs that it reads but then drops because
    /// of its `limit`.
    dropped: u64,
    /// The part of `kept` for the ranges that are read as a whole before they are sent.
    held: u64,
    /// True if such a range is more than a list of keys in key order.
    has_whole_list: bool,
}

impl Needs {
    /// Adds the needs of one range. A range that cannot be measured adds nothing, and fails when it is read.
    fn add(
        &mut self,
        request: &RangeRequest,
        measure: impl FnOnce(&RangeOptions) -> kvd_mvcc::Result<RangeSize>,
    ) {
        if request.count_only {
            return;
        }
        let size = measure(&apply::options_at_store(request)).unwrap_or_default();
        let content = apply::pair_bytes(request, size);
        // Pairs that need no sorting or filtering are read while they are sent. Otherwise the whole result is
        // held in memory.
        if apply::is_plain(request) {
            self.content += content;
            self.kept += limits::LONG_RESPONSE_KEY_BYTES * size.pairs;
            return;
        }
        let limit = u64::try_from(request.limit).ok().filter(|limit| *limit > 0);
        let returned = |bytes: u64| match limit.filter(|limit| *limit < size.pairs) {
            Some(limit) => bytes / size.pairs * limit,
            None => bytes,
        };
        let read = limits::SORTED_RESPONSE_KEY_BYTES * size.pairs + content;
        self.held += returned(read);
        self.has_whole_list |= !(request.keys_only && apply::is_in_key_order(request));
        self.content += returned(content);
        self.kept += returned(read);
        self.dropped = self.dropped.max(read - returned(read));
    }

    /// Classifies the response to `call`, for which `bytes` are reserved.
    fn purpose(self, call: &Call, bytes: u64) -> Purpose {
        // A few sorted pairs must not count against a plain list in the same transaction.
        let held_bytes = self.held + self.dropped + as_json(call, self.content);
        if held_bytes <= PAGE_MAX {
            Purpose::of_response(bytes)
        } else if self.has_whole_list || call.peer.gateway {
            Purpose::WholeList
        } else {
            Purpose::KeyList
        }
    }

    /// Returns the bytes to reserve for the response to `call`, or `None` if it is too small to need any.
    fn bytes(self, call: &Call) -> Option<u64> {
        let bytes = self.kept + self.dropped + self.content.min(PIECES_BYTES);
        (bytes > limits::SHORT_RESPONSE_BYTES as u64).then(|| bytes + as_json(call, self.content))
    }
}

/// Returns the extra memory for converting a message of `bytes` to JSON, or 0 if `call` is plain gRPC.
fn as_json(call: &Call, bytes: u64) -> u64 {
    u64::from(call.peer.gateway) * limits::JSON_RESPONSE_FACTOR * bytes
}

/// Reserves memory for a response of `bytes`. Fails with `too many requests` if none is free in time.
pub(crate) async fn reserve(call: &Call, is_one_key: bool, bytes: u64) -> Result<Reservation> {
    let bytes = bytes + as_json(call, bytes);
    let kind = if is_one_key { Purpose::Key } else { Purpose::of_response(bytes) };
    Box::pin(call.member.budget.reserve(call.client(), kind, bytes)).await
}

/// Reserves memory for a `message` that is already built. Fails at once with `too many requests` if none is
/// free, because waiting would keep the message in memory.
pub(crate) fn keep<M: Message>(call: &Call, message: M) -> Result<Payload<M>> {
    let length = message.encoded_len() as u64;
    if length <= limits::SHORT_RESPONSE_BYTES as u64 {
        return Ok(Payload::Whole(message, None));
    }
    let bytes = length + as_json(call, length);
    let reservation = call
        .member
        .budget
        .try_reserve(call.client(), Purpose::of_response(bytes), bytes)
        .ok_or_else(|| Overload::Memory.into_error())?;
    Ok(Payload::Whole(message, Some(reservation)))
}

/// Reserves memory for sending a message of `content` bytes, even above the limit.
pub(crate) fn force(call: &Call, content: u64) -> Reservation {
    let bytes = content.min(PIECES_BYTES) + as_json(call, content);
    (call.member.budget).force(call.client(), Purpose::of_response(bytes), bytes)
}

/// Returns the size of the results of `reads` in bytes, or `None` if they are too large to measure quickly.
pub(crate) fn short_size(store: &Store, reads: &[RangeRequest]) -> Option<u64> {
    let mut work = Workload::with_response();
    let is_short = reads.iter().all(|read| work.range(store, read)) || is_one_key(reads);
    is_short.then_some(work.bytes)
}

fn is_one_key(reads: &[RangeRequest]) -> bool {
    matches!(reads, [only] if only.range_end.is_empty())
}

/// Reserves memory for `reads` whose [size](short_size) is known, or returns `None` if they are too small to
/// need it. Fails if a rate limit or the memory limit refuses them.
pub(crate) async fn reserve_short(
    call: &Call,
    reads: &[RangeRequest],
    bytes: u64,
) -> Result<Option<Reservation>> {
    if bytes <= limits::SHORT_RESPONSE_BYTES as u64 {
        return Ok(None);
    }
    Box::pin(call.prepay(bytes)).await?;
    reserve(call, is_one_key(reads), bytes).await.map(Some)
}

/// Measures large `reads` on another thread and reserves memory for their results. If they belong to `txn`,
/// only those in the branches that it would take now count. Fails like [`reserve_short`], or if the response
/// is too long for gRPC.
pub(crate) async fn reserve_long(
    call: &Call,
    mut reads: Vec<RangeRequest>,
    txn: Option<TxnRequest>,
) -> Result<Option<Reservation>> {
    if txn.is_some() && call.member.upstream.get().is_none() {
        // Catch up first, because a stale store could choose other branches.
        call.member.read_barrier().await?;
    }
    let needs = read_off_thread(&call.member.store, call.client(), move |store| {
        if let Some(txn) = txn {
            reads.clear();
            apply::likely_reads(store, &txn, &mut reads)?;
        }
        let mut needs = Needs::default();
        for read in &reads {
            needs.add(read, |it| store.measure(&read.key, &read.range_end, it));
        }
        Ok(needs)
    })
    .await?;
    reserve_needs(call, needs).await
}

async fn reserve_needs(call: &Call, needs: Needs) -> Result<Option<Reservation>> {
    grpc_prefix(needs.content).ok_or(WireError::AnswerTooLong)?;
    let Some(bytes) = needs.bytes(call) else {
        return Ok(None);
    };
    call.prepay(needs.content).await?;
    let kind = needs.purpose(call, bytes);
    Ok(Some(call.member.budget.reserve_if_possible(call.client(), kind, bytes).await?))
}

/// Reserves memory for the response to a committed write that turned out larger than estimated. If no memory
/// is free in time, up to [`FORCED_MAX`] bytes are reserved anyway.
///
/// A larger response could get the member killed, so it fails with [`Error::Unknown`]. `too many requests`
/// would wrongly tell the client that the write had no effect.
async fn reserve_committed(call: &Call, needs: Needs, bytes: u64) -> Result<Reservation> {
    let budget = &call.member.budget;
    let client = call.client();
    // Unlike a read, it may use all of the headroom, because the client cannot ask again.
    let kind = Purpose::of_response(bytes);
    let waiting = budget.reserve_eventually(client, kind, bytes);
    if bytes <= FORCED_MAX {
        let reservation = timeout(limits::REQUEST_TIMEOUT_BASE, waiting).await;
        return Ok(reservation.unwrap_or_else(|_| budget.force(client, kind, bytes)));
    }
    if grpc_prefix(needs.content).is_some()
        && let Ok(reservation) = timeout(limits::MEMORY_WAIT, waiting).await
    {
        return Ok(reservation);
    }
    Err(Error::Unknown(format!(
        "kvd: the write is committed, but there is no memory for its response of {} bytes: read its ranges \
        in pages",
        needs.content
    )))
}

/// Whether a request has changed the store, which decides whether its response may still be refused.
#[derive(Clone, Copy)]
pub(crate) enum Effect {
    /// The request only reads, so it can be refused.
    None,
    /// The request is a committed write, so it must not appear to have been refused.
    Committed,
}

/// Completes a response whose large `reads` were postponed when the request was applied. Reserves more memory
/// if `reservation` is too small, then calls `lay_out` to add their results. Fails if no memory is free in
/// time or the store cannot be read.
pub(crate) async fn complete<M>(
    call: &Call,
    effect: Effect,
    reads: Vec<Deferred>,
    mut reservation: Option<Reservation>,
    lay_out: impl FnOnce(Vec<Deferred>) -> Result<Layout> + Send + 'static,
) -> Result<Payload<M>> {
    let store = &call.member.store;
    let client = call.client();
    let (needs, reads) = read_off_thread(store, client, move |_| {
        let mut needs = Needs::default();
        for Deferred { request, pin, .. } in &reads {
            needs.add(request, |options| pin.measure(&request.key, &request.range_end, options));
        }
        Ok((needs, reads))
    })
    .await?;
    let reserved = reservation.as_ref().map_or(0, Reservation::bytes);
    if let Some(bytes) = needs.bytes(call)
        && bytes > reserved + reserved / GROWTH_PART
    {
        // Release the old reservation before waiting for a larger one, or two responses could deadlock.
        drop(reservation);
        reservation = match effect {
            Effect::None => reserve_needs(call, needs).await?,
            Effect::Committed => Some(reserve_committed(call, needs, bytes).await?),
        };
    }
    Ok(Payload::Long(match effect {
        Effect::None => begin_list(call, reservation, move |_| lay_out(reads)).await?,
        Effect::Committed => {
            let layout = read_off_thread(store, client, move |_| lay_out(reads)).await?;
            layout.pieces(call, reservation, None)?
        }
    }))
}
