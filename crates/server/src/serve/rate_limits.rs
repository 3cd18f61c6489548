//! Applies the [rate limits](kvd_state::rate_limits) to a call that was admitted.
//!
//! These calls are free:
//! - health checks;
//! - the calls of `kvctl limit` and the login of an administrator, so that a wrong limit can be undone;
//! - the opening of a stream of watches or renewals. Their services look at each message.

use std::sync::Arc;

use kvd_api::pb::etcdserverpb::AuthenticateRequest;
use kvd_member::admission::rate_limiter::Bill;
use kvd_state::auth::{Caller, Rule};
use kvd_state::rate_limits::{Cost, Sender};
use prost::Message;

use super::count::Count;
use super::head::Head;
use crate::error::Result;
use crate::services::call::Call;

const LOGIN: &str = "/etcdserverpb.Auth/Authenticate";

impl Head {
    /// Waits until a call with this message fits into the rates of its client. Has `count` charge the answer.
    ///
    /// Errors: those of [`throttle`](kvd_member::admission::rate_limiter::RateLimiter::throttle).
    pub(super) async fn throttle(
        &self,
        call: &Call,
        message: &[u8],
        count: &mut Count,
    ) -> Result<()> {
        if is_free(call, message) {
            return Ok(());
        }
        // The name is not proven, so a login must not use up the rate of that user.
        call.member
            .rate_limiter
            .check_not_shut_out(|| Sender { user: login_name(call, message), address: None })?;
        let sender = call.sender();
        let cost = Cost::Request(message.len() as u64);
        let deadline = self.deadline();
        call.member.rate_limiter.throttle(&sender, cost, deadline).await?;
        count.bill = Some(Bill::new(&call.member.rate_limiter, sender, deadline));
        Ok(())
    }
}

/// Returns the user of a login, or `None` for another call.
fn login_name(call: &Call, message: &[u8]) -> Option<Arc<str>> {
    let login = (call.rpc == LOGIN).then(|| AuthenticateRequest::decode(message))?;
    Some(login.ok()?.name.into())
}

fn is_free(call: &Call, message: &[u8]) -> bool {
    match call.rpc {
        "/kvdpb.Operations/SetRateLimit"
        | "/kvdpb.Operations/DeleteRateLimit"
        | "/kvdpb.Operations/ListRateLimits" => true,
        LOGIN => login_name(call, message).is_some_and(|name| {
            let user = Caller::lasting(name);
            call.member.auth.view().admin(Some(&user)).is_ok()
        }),
        _ => matches!(call.rule, Rule::Public | Rule::Messages),
    }
}
