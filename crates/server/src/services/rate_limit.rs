//! Sets, deletes and lists rate limits, and throttles large responses and the creation of watchers.

use std::net::IpAddr;
use std::sync::Arc;

use futures_util::future::{Either, ready};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use kvd_api::pb::etcdserverpb::WatchRequest;
use kvd_api::pb::etcdserverpb::watch_request::RequestUnion;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdpb::{Deletion, ListLimitsRequest, RateLimit, RateLimits};
use kvd_api::quota::LIMIT_TARGET_BYTES_MAX;
use kvd_member::admission::ClientId;
use kvd_member::admission::rate_limiter::RateMeter;
use kvd_mvcc::Table;
use kvd_state::apply::Applied;
use kvd_state::rate_limits::{self, Cost};
use prost::Message;

use super::call::{Call, Requests};
use super::leader_check::Replies;
use crate::error::{Error, Result};

/// Stores a rate limit, and returns it with its address in canonical form.
pub(crate) async fn set(call: Call, limit: RateLimit) -> Result<RateLimit> {
    let limit = canonical(limit)?;
    if limit.requests.is_none() && limit.bytes.is_none() {
        return Err(Error::Invalid(
            "a rate limit must specify requests per second, bytes per second, or both".into(),
        ));
    }
    let request = Request::SetRateLimit(limit.clone());
    call.member.submit(ClientId::default(), call.caller, request).await?;
    Ok(limit)
}

pub(crate) async fn delete(call: Call, limit: RateLimit) -> Result<Deletion> {
    let limit = RateLimit { requests: None, bytes: None, ..canonical(limit)? };
    // Without a limit there is nothing to propose, so this works below the protocol level of limits too.
    call.member.read_barrier().await?;
    if call.member.store.table_get(Table::RateLimits, &rate_limits::key(&limit)).is_none() {
        return Ok(Deletion { existed: false });
    }
    let reply =
        call.member.submit(ClientId::default(), call.caller, Request::SetRateLimit(limit)).await?;
    let existed = reply.applied == Applied::LimitChanged { existed: true };
    Ok(Deletion { existed })
}

pub(crate) async fn list(call: Call, request: ListLimitsRequest) -> Result<RateLimits> {
    if !request.serializable {
        call.member.read_barrier().await?;
    }
    let limits = rate_limits::stored(&call.member.store)?;
    Ok(RateLimits { limits })
}

/// Checks that a limit specifies exactly one user or IP address, and converts the address to canonical form.
fn canonical(mut limit: RateLimit) -> Result<RateLimit> {
    if limit.user.is_empty() == limit.address.is_empty() {
        return Err(Error::Invalid("a rate limit needs either a user or an address".into()));
    }
    if limit.user.len().max(limit.address.len()) > LIMIT_TARGET_BYTES_MAX {
        return Err(Error::Invalid(format!(
            "the user or address of a rate limit may be at most {LIMIT_TARGET_BYTES_MAX} bytes long"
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

/// Delays each message of a streamed response until the bytes already sent are within the client's rate
/// limit.
pub(crate) fn throttle_replies<M: Send + 'static>(
    meter: Option<Arc<RateMeter>>,
    replies: Replies<M>,
) -> Replies<M> {
    let Some(meter) = meter else {
        return replies;
    };
    replies
        .and_then(move |reply| {
            let meter = Arc::clone(&meter);
            async move {
                meter.wait_until_paid().await?;
                Ok(reply)
            }
        })
        .boxed()
}

/// Delays each request for a new watcher until the client's rate limits allow it. It never refuses one,
/// because that would make the client relist. Existing watchers keep receiving events meanwhile.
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
            // Ignore invalid credentials, which the session rejects later. The address's limit still applies.
            drop(call.identify().await);
            let cost = Cost::Request(request.encoded_len() as u64);
            call.member.rate_limiter.throttle_without_deadline(&call.sender(), cost).await;
            Ok(request)
        };
        Either::Right(waiting.boxed())
    });
    throttled.boxed()
}
