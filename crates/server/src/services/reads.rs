//! Reserves the memory for the pairs in an answer, before they are read.
//!
//! A write reserves it before it is proposed, because a committed write must not be refused.

use kvd_api::call::prefix;
use kvd_api::error::WireError;
use kvd_api::pb::etcdserverpb::RangeRequest;
use kvd_mvcc::{RangeSize, Store};
use prost::Message;

use super::call::Call;
use super::layout::{AHEAD, Layout};
use super::long::Answer;
use crate::error::Result;
use crate::limits;
use crate::replica::budget::{Share, Use};
use crate::replica::off_thread::read_off_thread;
use crate::state::apply::{self, Deferred, Work};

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
    /// Adds a range. `measure` gets its limit. A range that fails takes nothing, and fails again later.
    fn add(
        &mut self,
        request: &RangeRequest,
        measure: impl FnOnce(usize) -> kvd_mvcc::Result<RangeSize>,
    ) {
        if request.count_only {
            return;
        }
        let size = measure(apply::limit_at_store(request)).unwrap_or_default();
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
        let pieces = ((AHEAD + 1) * limits::PIECE_BYTES) as u64;
        let bytes = self.kept + self.dropped + self.content.min(pieces);
        (bytes > limits::SHORT_ANSWER_BYTES as u64).then(|| bytes + as_json(call, self.content))
    }
}

/// Returns the memory that the JSON gateway needs for a message of so many bytes, if `call` came through it.
fn as_json(call: &Call, bytes: u64) -> u64 {
    u64::from(call.peer.gateway) * limits::JSON_ANSWER_FACTOR * bytes
}

/// Waits for the memory of an answer that is encoded at once. A short one needs none.
///
/// Errors: [`WireError::NoMemory`].
pub(super) async fn reserve(call: &Call, is_one_key: bool, bytes: u64) -> Result<Option<Share>> {
    if bytes <= limits::SHORT_ANSWER_BYTES as u64 {
        return Ok(None);
    }
    let bytes = bytes + as_json(call, bytes);
    let kind = if is_one_key {
        Use::Key
    } else {
        Use::of_answer(bytes)
    };
    let share = call.member.budget.share(call.client(), kind, bytes);
    Ok(Some(Box::pin(share).await?))
}

/// Answers a read with a `message` that is in memory already. It cannot wait, because waiting would keep it.
///
/// Errors: [`WireError::NoMemory`].
pub(super) fn keep<M: Message>(call: &Call, message: M) -> Result<Answer<M>> {
    let length = message.encoded_len() as u64;
    if length <= limits::SHORT_ANSWER_BYTES as u64 {
        return Ok(Answer::Short(message));
    }
    let bytes = length + as_json(call, length);
    let share = (call.member.budget).take(call.client(), Use::of_answer(bytes), bytes);
    Ok(Answer::new(
        message,
        Some(share.ok_or(WireError::NoMemory)?),
    ))
}

/// Takes the memory for sending a message of so many bytes, even above the limit.
pub(super) fn force(call: &Call, content: u64) -> Share {
    let needs = Needs {
        content,
        ..Needs::default()
    };
    let bytes = needs.bytes(call).unwrap_or(content);
    (call.member.budget).force(call.client(), Use::of_answer(bytes), bytes)
}

/// Waits for the memory of an answer with the results of these `reads`.
///
/// Errors: [`WireError::NoMemory`], [`WireError::AnswerTooLong`].
pub(super) async fn reserve_for(call: &Call, reads: Vec<RangeRequest>) -> Result<Option<Share>> {
    let (store, mut work) = (&call.member.store, Work::new(true));
    let is_one_key = matches!(&reads[..], [only] if only.range_end.is_empty());
    if reads.iter().all(|read| work.range(store, read)) || is_one_key {
        return reserve(call, is_one_key, work.bytes).await;
    }
    Box::pin(reserve_long(call, reads)).await
}

/// Does the same for reads that are known to be long.
pub(super) async fn reserve_long(call: &Call, reads: Vec<RangeRequest>) -> Result<Option<Share>> {
    let measure = move |store: &Store| {
        let mut needs = Needs::default();
        for read in &reads {
            let measure = |limit| store.measure(&read.key, &read.range_end, read.revision, limit);
            needs.add(read, measure);
        }
        Ok(needs)
    };
    let needs = read_off_thread(&call.member.store, call.client(), measure).await?;
    prefix(needs.content).ok_or(WireError::AnswerTooLong)?;
    let Some(bytes) = needs.bytes(call) else {
        return Ok(None);
    };
    let budget = &call.member.budget;
    Ok(Some(
        budget
            .share(call.client(), Use::of_answer(bytes), bytes)
            .await?,
    ))
}

/// Answers with a response that lacks the results of `reads`. `lay_out` adds them.
///
/// Without a `share` the ranges were short when the request arrived. If they have grown since, the answer
/// waits for memory and then takes it anyway.
///
/// Errors: faults of the store.
pub(super) async fn complete<M>(
    call: &Call,
    reads: Vec<Deferred>,
    mut share: Option<Share>,
    lay_out: impl FnOnce(Vec<Deferred>) -> Result<Layout> + Send + 'static,
) -> Result<Answer<M>> {
    let (store, budget, client) = (&call.member.store, &call.member.budget, call.client());
    if share.is_none() {
        let reads = reads.clone();
        let measure = move |_: &Store| {
            let mut needs = Needs::default();
            for Deferred { request, pin, .. } in &reads {
                needs.add(request, |limit| {
                    pin.measure(&request.key, &request.range_end, limit)
                });
            }
            Ok(needs)
        };
        if let Some(bytes) = read_off_thread(store, client, measure).await?.bytes(call) {
            let kind = Use::of_answer(bytes);
            let granted = budget.share(client, kind, bytes).await;
            share = Some(granted.unwrap_or_else(|_| budget.force(client, kind, bytes)));
        }
    }
    let layout = read_off_thread(store, client, move |_| lay_out(reads)).await?;
    Ok(Answer::Long(layout.pieces(client, share)?))
}
