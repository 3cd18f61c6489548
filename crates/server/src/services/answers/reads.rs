//! Reserves the memory for the pairs in an answer, before they are read.
//!
//! A write reserves it before it is proposed, because a committed write must not be refused. A transaction
//! reserves it for the branches that it would take at that moment.

use kvd_api::call::prefix;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::{RangeRequest, TxnRequest};
use kvd_member::admission::budget::{Share, Use};
use kvd_member::admission::refusal::Overload;
use kvd_member::limits;
use kvd_member::replica::off_thread::read_off_thread;
use kvd_mvcc::{RangeOptions, RangeSize, Store};
use kvd_state::apply::{self, Deferred, Work};
use prost::Message;
use tokio::time::timeout;

use super::layout::{AHEAD, Layout};
use super::long::Answer;
use crate::error::{Error, Result};
use crate::services::call::Call;

/// Most bytes of an answer that are encoded and not sent.
const PIECES_BYTES: u64 = ((AHEAD + 1) * limits::PIECE_BYTES) as u64;
/// Part of its share by which an answer may have grown since the reservation.
const GROWTH_PART: u64 = 4;
/// Most memory that the answer to a committed write takes above the limit, in bytes.
const FORCED_MAX: u64 = 64 << 20;

/// The size of the ranges in an answer.
#[derive(Clone, Copy, Default)]
struct Needs {
    /// Size of their pairs.
    content: u64,
    /// Memory that they take from the beginning to the end of the answer.
    kept: u64,
    /// Most memory that one of them takes besides, for pairs that its limit cuts off.
    dropped: u64,
}

impl Needs {
    /// Adds a range. A range that fails takes nothing, and fails again later.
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
        // Only a plain range can be read while it is sent.
        if apply::is_plain(request) {
            self.content += content;
            self.kept += limits::LONG_ANSWER_KEY_BYTES * size.pairs;
            return;
        }
        let limit = u64::try_from(request.limit).ok().filter(|limit| *limit > 0);
        let returned = |bytes: u64| match limit.filter(|limit| *limit < size.pairs) {
            Some(limit) => bytes / size.pairs * limit,
            None => bytes,
        };
        let read = limits::SORTED_ANSWER_KEY_BYTES * size.pairs + content;
        self.content += returned(content);
        self.kept += returned(read);
        self.dropped = self.dropped.max(read - returned(read));
    }

    /// Returns the memory for the answer to `call`, or `None` if it is short.
    fn bytes(self, call: &Call) -> Option<u64> {
        let bytes = self.kept + self.dropped + self.content.min(PIECES_BYTES);
        (bytes > limits::SHORT_ANSWER_BYTES as u64).then(|| bytes + as_json(call, self.content))
    }
}

/// Returns the memory that the JSON gateway needs for a message of so many bytes, if `call` came through it.
fn as_json(call: &Call, bytes: u64) -> u64 {
    u64::from(call.peer.gateway) * limits::JSON_ANSWER_FACTOR * bytes
}

/// Waits for the memory of an answer that is encoded at once.
///
/// Errors: [`WireError::NoMemory`].
pub(crate) async fn reserve(call: &Call, is_one_key: bool, bytes: u64) -> Result<Share> {
    let bytes = bytes + as_json(call, bytes);
    let kind = if is_one_key { Use::Key } else { Use::of_answer(bytes) };
    Box::pin(call.member.budget.share(call.client(), kind, bytes)).await
}

/// Answers a read with a `message` that is in memory already. It cannot wait, because waiting would keep it.
///
/// Errors: [`WireError::NoMemory`].
pub(crate) fn keep<M: Message>(call: &Call, message: M) -> Result<Answer<M>> {
    let length = message.encoded_len() as u64;
    if length <= limits::SHORT_ANSWER_BYTES as u64 {
        return Ok(Answer::Whole(message, None));
    }
    let bytes = length + as_json(call, length);
    let share = (call.member.budget).take(call.client(), Use::of_answer(bytes), bytes);
    let share = share.ok_or_else(|| Overload::Memory.into_error())?;
    Ok(Answer::Whole(message, Some(share)))
}

/// Takes the memory for sending a message of so many bytes, even above the limit.
pub(crate) fn force(call: &Call, content: u64) -> Share {
    let bytes = content.min(PIECES_BYTES) + as_json(call, content);
    (call.member.budget).force(call.client(), Use::of_answer(bytes), bytes)
}

/// Returns the size of the results of `reads`, or `None` if finding it takes long.
pub(crate) fn short_size(store: &Store, reads: &[RangeRequest]) -> Option<u64> {
    let mut work = Work::new(true);
    let is_short = reads.iter().all(|read| work.range(store, read)) || is_one_key(reads);
    is_short.then_some(work.bytes)
}

fn is_one_key(reads: &[RangeRequest]) -> bool {
    matches!(reads, [only] if only.range_end.is_empty())
}

/// Waits for the memory of an answer whose `reads` have a known [size](short_size). A short one needs none.
///
/// Errors: [`WireError::NoMemory`].
pub(crate) async fn reserve_short(
    call: &Call,
    reads: &[RangeRequest],
    bytes: u64,
) -> Result<Option<Share>> {
    if bytes <= limits::SHORT_ANSWER_BYTES as u64 {
        return Ok(None);
    }
    Box::pin(call.prepay(bytes)).await?;
    reserve(call, is_one_key(reads), bytes).await.map(Some)
}

/// Does the same for long `reads`. With a `txn`, only those of the branches that it would take count.
///
/// Errors: also [`WireError::AnswerTooLong`].
pub(crate) async fn reserve_long(
    call: &Call,
    mut reads: Vec<RangeRequest>,
    txn: Option<TxnRequest>,
) -> Result<Option<Share>> {
    if txn.is_some() && call.member.upstream.get().is_none() {
        // A stale state would choose other branches.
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
    });
    reserve_needs(call, needs.await?).await
}

async fn reserve_needs(call: &Call, needs: Needs) -> Result<Option<Share>> {
    prefix(needs.content).ok_or(WireError::AnswerTooLong)?;
    let Some(bytes) = needs.bytes(call) else {
        return Ok(None);
    };
    call.prepay(needs.content).await?;
    let share = (call.member.budget).share_for_list(call.client(), bytes);
    Ok(Some(share.await?))
}

/// Waits for the memory of the answer to a committed write, whose reservation was too small: its ranges have
/// grown, or another write has made it take other branches. In the end it takes the memory anyway.
///
/// Errors: [`Error::Unknown`] if so much could get the member killed. A refusal would claim that the write
/// had no effect.
async fn reserve_committed(call: &Call, needs: Needs, bytes: u64) -> Result<Share> {
    let budget = &call.member.budget;
    let client = call.client();
    let kind = Use::of_answer(bytes);
    let waiting = budget.wait(client, kind, bytes);
    if bytes <= FORCED_MAX {
        let share = timeout(limits::REQUEST_TIMEOUT_BASE, waiting).await;
        return Ok(share.unwrap_or_else(|_| budget.force(client, kind, bytes)));
    }
    if prefix(needs.content).is_some()
        && let Ok(share) = timeout(limits::MEMORY_WAIT, waiting).await
    {
        return Ok(share);
    }
    Err(Error::Unknown(format!(
        "kvd: the write is committed, but there is no memory for its answer of {} bytes: read its ranges \
         in pages",
        needs.content
    )))
}

/// The kind of request whose answer is completed.
#[derive(Clone, Copy)]
pub(crate) enum Effect {
    /// It only reads, so it can be refused.
    None,
    /// It is committed.
    Committed,
}

/// Answers with a response that lacks the results of `reads`. `lay_out` adds them. Waits for their memory,
/// unless `share` is enough.
///
/// Errors: those of [`reserve_long`] or [`reserve_committed`]; faults of the store.
pub(crate) async fn complete<M>(
    call: &Call,
    effect: Effect,
    reads: Vec<Deferred>,
    mut share: Option<Share>,
    lay_out: impl FnOnce(Vec<Deferred>) -> Result<Layout> + Send + 'static,
) -> Result<Answer<M>> {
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
    let reserved = share.as_ref().map_or(0, Share::bytes);
    if let Some(bytes) = needs.bytes(call)
        && bytes > reserved + reserved / GROWTH_PART
    {
        // Two answers must not each keep what the other waits for.
        drop(share);
        share = match effect {
            Effect::None => reserve_needs(call, needs).await?,
            Effect::Committed => Some(reserve_committed(call, needs, bytes).await?),
        };
    }
    let layout = read_off_thread(store, client, move |_| lay_out(reads)).await?;
    Ok(Answer::Long(layout.pieces(call, share)?))
}
