//! Sets, deletes and lists rate limits, and throttles long answers and the creation of watchers.

use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::{Either, ready};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use kvd_api::pb::etcdserverpb::WatchRequest;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdpb::{Deletion, ListLimitsRequest, RateLimit, RateLimits};
use kvd_member::admission::ClientId;
use kvd_member::admission::rate_limiter::Bill;
use kvd_member::limits::LIMIT_NAME_BYTES_MAX;
use kvd_mvcc::Table;
use kvd_state::apply::Applied;
use kvd_state::rate_limits::{self, Cost};
use prost::Message;

use super::call::{Call, Requests};
use super::leader_check::Replies;
use crate::error::{Error, Result};

/// Answers SetRateLimit with the limit as it is stored.
pub(crate) async fn set(call: Call, limit: RateLimit) -> Result<RateLimit> {
    let limit = canonical(limit)?;
    if limit.requests.is_none() && limit.bytes.is_none() {
        return Err(Error::Invalid("a rate limit needs requests or bytes per second".into()));
    }
    let request = Request::SetRateLimit(limit.clone());
    call.member.submit(ClientId::default(), call.caller, request, Ok(())).await?;
    Ok(limit)
}

/// Answers DeleteRateLimit.
pub(crate) async fn delete(call: Call, limit: RateLimit) -> Result<Deletion> {
    let limit = RateLimit { requests: None, bytes: None, ..canonical(limit)? };
    // A proposal would raise the protocol level for nothing.
    call.member.read_barrier().await?;
    if call.member.store.table_get(Table::RateLimits, &rate_limits::key(&limit)).is_none() {
        return Ok(Deletion { existed: false });
    }
    let reply = call
        .member
        .submit(ClientId::default(), call.caller, Request::SetRateLimit(limit), Ok(()))
        .await?;
    let existed = reply.applied == Applied::LimitChanged { existed: true };
    Ok(Deletion { existed })
}

/// Answers ListRateLimits.
pub(crate) async fn list(call: Call, request: ListLimitsRequest) -> Result<RateLimits> {
    if !request.serializable {
        call.member.read_barrier().await?;
    }
    let limits = rate_limits::stored(&call.member.store)?;
    Ok(RateLimits { limits })
}

/// Checks the name of a limit, and writes an address in its one form.
fn canonical(mut limit: RateLimit) -> Result<RateLimit> {
    if limit.user.is_empty() == limit.address.is_empty() {
        return Err(Error::Invalid("a rate limit needs either a user or an address".into()));
    }
    if limit.user.len().max(limit.address.len()) > LIMIT_NAME_BYTES_MAX {
        return Err(Error::Invalid(format!(
            "the name of a rate limit may have {LIMIT_NAME_BYTES_MAX} bytes at most"
        )));
    }
    if limit.user.is_empty() {
        let address: IpAddr = limit.address.parse().map_err(|_| {
            Error::Invalid(format!(
                "{:?} is not an IP address: use one such as 10.0.0.7, without a port or a mask",
                limit.address
            ))
        })?;
        limit.address = address.to_canonical().to_string();
    }
    Ok(limit)
}

/// Holds back each message of a long answer until the earlier ones fit into the client's rate of bytes.
pub(crate) fn throttle_replies<M: Send + 'static>(
    bill: Option<Arc<Bill>>,
    replies: Replies<M>,
) -> Replies<M> {
    let Some(bill) = bill else {
        return replies;
    };
    let throttled = replies.and_then(move |reply| {
        let bill = Arc::clone(&bill);
        async move {
            bill.wait_until_paid().await?;
            Ok(reply)
        }
    });
    throttled.boxed()
}

/// Holds back each request for a new watcher until it fits into the client's rates. A refusal would make the
/// client list again. Existing watchers get their events during the wait.
pub(crate) fn throttle_watchers(
    call: &Call,
    requests: Requests<WatchRequest>,
) -> Requests<WatchRequest> {
    let call = call.clone();
    let throttled = requests.and_then(move |request| {
        let creates = matches!(request.request_union, Some(RequestUnion::CreateRequest(_)));
        if !creates || !call.member.rate_limiter.is_on() {
            return Either::Left(ready(Ok(request)));
        }
        let mut call = call.clone();
        let waiting = async move {
            // The session refuses a watcher with wrong credentials. Only its address has a limit here.
            drop(call.identify().await);
            let cost = Cost::Request(request.encoded_len() as u64);
            call.member.rate_limiter.throttle_patiently(&call.sender(), cost).await;
            Ok(request)
        };
        Either::Right(waiting.boxed())
    });
    throttled.boxed()
}
