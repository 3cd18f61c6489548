//! Reserves memory for a large deletion that returns its key-value pairs (`prev_kv`).
//!
//! A deletion alone reserves nothing and is never refused, because NOSPACE keeps enough memory free for it.
//! A large response may use that same memory, and is built while the deletion still occupies it. A request
//! that needs both therefore reserves their sum before it is proposed.
//!
//! Only the member that responds needs this. The other members, and a replay of the log, skip `prev_kv`.

use kvd_api::pb::etcdserverpb::request_op::Request;
use kvd_api::pb::etcdserverpb::{RequestOp, TxnRequest};
use kvd_api::pb::kvdcommandpb::command;
use kvd_member::admission::budget::{Reservation, deletion_bytes};
use kvd_member::replica::off_thread::read_off_thread;
use kvd_mvcc::{RangeOptions, RangeSize, Store};
use kvd_state::apply;

use crate::error::Result;
use crate::services::call::Call;

/// Enlarges the reservation for the `response` to `request` by the memory that its deletions need, if any of
/// them sets `prev_kv`. Fails if the sum does not fit into memory.
pub(super) async fn reserve(
    call: &Call,
    request: &command::Request,
    response: Reservation,
) -> Result<Reservation> {
    let mut txn = match request {
        command::Request::Txn(txn) => txn.clone(),
        command::Request::DeleteRange(delete) => {
            let request = Some(Request::RequestDeleteRange(delete.clone()));
            TxnRequest { success: vec![RequestOp { request }], ..TxnRequest::default() }
        }
        _ => return Ok(response),
    };
    if !keep_deletions(&mut txn) {
        return Ok(response);
    }
    let member = &call.member;
    let client = call.client();
    // Release the reservation before waiting for a larger one, or two requests could deadlock.
    let response_bytes = response.bytes();
    drop(response);
    let size =
        read_off_thread(&member.store, client, move |store| Ok(measure(store, &txn)?)).await?;
    let unflushed_bytes_max = member.config.store.unflushed_bytes_max as u64;
    let bytes = response_bytes + deletion_bytes(size, unflushed_bytes_max);
    member.budget.reserve_for_list(client, bytes).await
}

/// Rewrites `txn` so that its response would contain exactly the pairs that it deletes. Returns true if any
/// deletion had `prev_kv` set already.
fn keep_deletions(txn: &mut TxnRequest) -> bool {
    let mut has_prev_kv = false;
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Request::RequestDeleteRange(delete)) => {
                has_prev_kv |= std::mem::replace(&mut delete.prev_kv, true);
            }
            Some(Request::RequestTxn(nested)) => has_prev_kv |= keep_deletions(nested),
            other => *other = None,
        }
    }
    has_prev_kv
}

/// Measures the pairs that `txn` would return if it were applied right now.
fn measure(store: &Store, txn: &TxnRequest) -> kvd_mvcc::Result<RangeSize> {
    let mut reads = Vec::new();
    apply::likely_reads(store, txn, &mut reads)?;
    let mut total = RangeSize::default();
    for read in reads {
        let size = store.measure(&read.key, &read.range_end, &RangeOptions::default())?;
        total.pairs += size.pairs;
        total.key_bytes += size.key_bytes;
        total.bytes += size.bytes;
    }
    Ok(total)
}
