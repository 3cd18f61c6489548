//! The state that the `/v1` handlers share, and their calls to the member's RPCs.

use std::sync::Arc;

use http::request::Parts;
use kvd_api::access::KeyRange;
use kvd_api::error::{WireError, internal};
use kvd_api::pb::authpb::permission::Type;
use prost::Message;
use tokio::time::Instant;
use tonic::Code;

use crate::call::{self, Replies, Rpcs};
use crate::error::{Error, Result};
use crate::login::explain_denial;
use crate::member::Member;

/// The member, and the RPCs through which the handlers check permissions and do their work.
pub(super) struct V1 {
    pub(super) rpcs: Arc<dyn Rpcs>,
    pub(super) member: Arc<dyn Member>,
    /// True if responses may reveal key names and user names. False on a metrics port.
    pub(super) may_reveal_keys: bool,
}

/// Gives the error for a missing login the status 401. etcd's gRPC code for it would result in 400.
pub(super) fn demand_login(error: Error) -> Error {
    match error {
        Error::Rpc { message, .. } if message == WireError::UserNameIsEmpty.message() => {
            Error::Rpc { code: Code::Unauthenticated, message }
        }
        other => other,
    }
}

impl V1 {
    /// Calls an RPC with the credentials of a request.
    pub(super) async fn call(
        &self,
        head: &Parts,
        rpc: &str,
        message: &impl Message,
        deadline: Option<Instant>,
    ) -> Result<Replies> {
        self.call_for_keys(head, rpc, message, deadline, &[]).await
    }

    /// Like [`V1::call`], for an RPC that reads the `requested` keys. A user who lacks the permission is told
    /// what they may access, unless this port must not reveal keys.
    pub(super) async fn call_for_keys(
        &self,
        head: &Parts,
        rpc: &str,
        message: &impl Message,
        deadline: Option<Instant>,
        requested: &[KeyRange],
    ) -> Result<Replies> {
        let message = call::single_message(message.encode_to_vec().into());
        let mut error = match call::call(&self.rpcs, rpc, head, message, deadline).await {
            Ok(replies) => return Ok(replies),
            Err(error) => demand_login(error),
        };
        if let Error::Rpc { message, .. } = &mut error
            && *message == WireError::PermissionDenied.message()
            && self.may_reveal_keys
            && let Some(explanation) =
                explain_denial(&*self.member, head, Type::Read, requested).await
        {
            let role =
                if requested.is_empty() { "this route requires the role root; " } else { "" };
            message.push_str(&format!(": {role}{explanation}"));
        }
        Err(error)
    }

    /// Calls a method of `kvdpb.Operations` with the credentials of a request.
    pub(super) async fn call_operation<T: Message + Default>(
        &self,
        head: &Parts,
        method: &str,
        message: &impl Message,
        deadline: Option<Instant>,
    ) -> Result<T> {
        let rpc = format!("/kvdpb.Operations/{method}");
        let mut replies = self.call(head, &rpc, message, deadline).await?;
        let reply = replies.next().await?.unwrap_or_default();
        Ok(T::decode(reply).map_err(|error| internal(error.to_string()))?)
    }

    /// Checks the caller's permission by calling `rpc` and discarding the replies. Fails if the RPC does.
    pub(super) async fn authorize(
        &self,
        head: &Parts,
        rpc: &str,
        message: &impl Message,
    ) -> Result<()> {
        let deadline = Instant::now() + self.member.request_timeout();
        let mut replies = self.call(head, rpc, message, Some(deadline)).await?;
        while replies.next().await?.is_some() {}
        Ok(())
    }
}
