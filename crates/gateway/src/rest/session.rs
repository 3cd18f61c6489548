//! Calls the member's RPCs as the user of one request.
//!
//! A token in the request is passed on to the RPCs. A client certificate identifies the user only if there is
//! no `Authorization` header. A password is exchanged for a token, which later requests reuse through the
//! [`TokenCache`].

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt;
use http::request::Parts;
use http::{HeaderValue, header};
use kvd_api::access::KeyRange;
use kvd_api::call::PeerInfo;
use kvd_api::error::WireError;
use kvd_api::pb::authpb::permission::Type;
use kvd_api::pb::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use prost::Message;

use super::problem::{Problem, Result};
use crate::call::{self, Messages, Replies};
use crate::error::Error;
use crate::login::token_cache::TokenCache;
use crate::login::{AUTHENTICATE, basic_credentials, explain_denial};
use crate::member::Member;
use crate::metadata;
use crate::v3::transcoder::Transcoder;

const UNKNOWN_CERTIFICATE: &str = "the client certificate matches no user: log in with a password (curl \
    -u), or ask an administrator to add a user with the certificate's common name";

/// The maximum number of new logins during one call. Several may be needed, because every user or role change
/// invalidates a JWT.
const LOGINS_MAX: usize = 3;

/// The caller's identity and credentials for the duration of one HTTP request.
pub(super) struct Session {
    /// The head of the request, with a token in place of a password.
    pub(super) head: Parts,
    pub(super) transcoder: Transcoder,
    pub(super) member: Arc<dyn Member>,
    /// The keys that the request names, to explain a refusal.
    pub(super) requested: Option<KeyRange>,
    /// The kind of access that the request needs to those keys.
    pub(super) access: Type,
    login: Option<AuthenticateRequest>,
    tokens: Arc<TokenCache>,
}

impl Session {
    /// Opens a session. If the request has a password, this uses the user's cached token, or logs in to get
    /// one.
    pub(super) async fn open(
        mut head: Parts,
        transcoder: Transcoder,
        member: Arc<dyn Member>,
        tokens: Arc<TokenCache>,
    ) -> Result<Session> {
        if let Some(peer) = head.extensions.get_mut::<PeerInfo>() {
            peer.logs_in_by_certificate = !head.headers.contains_key(header::AUTHORIZATION);
        }
        let login = basic_credentials(&head.headers)
            .map(|(name, password)| AuthenticateRequest { name, password });
        let mut session = Session {
            head,
            transcoder,
            member,
            requested: None,
            access: Type::Read,
            login,
            tokens,
        };
        if let Some(login) = &session.login
            && session.member.auth_enabled()
        {
            let peer = call::peer_of(&session.head);
            if let Some(token) = session.tokens.get(&*session.member, &peer, login).await {
                session.head.headers.insert(header::AUTHORIZATION, token);
            } else {
                session.log_in().await?;
            }
        }
        Ok(session)
    }

    /// Logs in again if the token is outdated. This is for handlers that cannot retry their RPC after a token
    /// error.
    pub(super) async fn renew_token(&mut self) -> Result<()> {
        let metadata = metadata::from_headers(&self.head.headers);
        if self.member.accepts_token(&metadata).await {
            return Ok(());
        }
        self.log_in().await
    }

    /// Exchanges the password, if there is one, for a token.
    async fn log_in(&mut self) -> Result<()> {
        let Some(login) = &self.login else {
            return Ok(());
        };
        let reply = match self.call_once(AUTHENTICATE, login, None).await {
            Err(problem) if problem.is(WireError::AuthenticationIsNotEnabled) => return Ok(()),
            outcome => outcome?.0,
        };
        let token = HeaderValue::try_from(AuthenticateResponse::decode(reply)?.token)
            .map_err(|error| Error::BadReply(error.to_string()))?;
        self.tokens.insert(&login.name, token.clone());
        self.head.headers.insert(header::AUTHORIZATION, token);
        Ok(())
    }

    /// Calls an RPC, logging in again if the token is outdated. Returns the first reply, which carries the
    /// response's memory reservation, and the remaining replies.
    pub(super) async fn call(
        &mut self,
        rpc: &str,
        request: &impl Message,
    ) -> Result<(Bytes, Replies)> {
        for _ in 0..LOGINS_MAX {
            match self.call_once(rpc, request, None).await {
                // Retrying is safe, because a call with a rejected token has no effect.
                Err(problem) if self.can_recover_from(&problem) => self.log_in().await?,
                outcome => return outcome,
            }
        }
        self.call_once(rpc, request, None).await
    }

    /// Returns true if `problem` is a token error and the client sent a password, so that logging in again
    /// may help.
    pub(super) fn can_recover_from(&self, problem: &Problem) -> bool {
        self.login.is_some() && problem.is_token_error()
    }

    /// Calls an RPC with one reply.
    pub(super) async fn call_unary<M: Message + Default>(
        &mut self,
        rpc: &str,
        request: &impl Message,
    ) -> Result<M> {
        Ok(M::decode(self.call(rpc, request).await?.0)?)
    }

    /// Calls an RPC with the current token, without retrying. For a streaming RPC, `later_requests` are sent
    /// after `request`.
    pub(super) async fn call_once(
        &self,
        rpc: &str,
        request: &impl Message,
        later_requests: Option<Messages>,
    ) -> Result<(Bytes, Replies)> {
        let size = request.encoded_len();
        let max = self.transcoder.max_message_bytes;
        if size > max {
            return Err(Error::MessageTooLarge { size, max }.into());
        }
        let mut messages = call::single_message(request.encode_to_vec().into());
        if let Some(later_requests) = later_requests {
            messages = messages.chain(later_requests).boxed();
        }
        let outcome = call::call(&self.transcoder.rpcs, rpc, &self.head, messages, None).await;
        let mut replies = match outcome {
            Ok(replies) => replies,
            Err(error) => return Err(self.explain(error.into()).await),
        };
        match replies.next().await? {
            Some(first) => Ok((first, replies)),
            None => Err(Error::BadReply("the gRPC call ended without a reply".into()).into()),
        }
    }

    /// Tells a user who lacks a permission what they may access. Returns any other problem unchanged.
    pub(super) async fn explain(&self, problem: Problem) -> Problem {
        let denial = WireError::PermissionDenied;
        if !problem.is(denial) {
            return problem;
        }
        let requested = self.requested.as_slice();
        let has_token = self.head.headers.contains_key(header::AUTHORIZATION);
        let grants = explain_denial(&*self.member, &self.head, self.access, requested).await;
        let explanation = match grants {
            Some(explanation) => explanation,
            None if self.member.auth_enabled() && !has_token => UNKNOWN_CERTIFICATE.to_owned(),
            None => return problem,
        };
        problem.with_message(format!("{denial}: {explanation}"))
    }
}
