//! A call as the services see it.
//!
//! The caller is identified at an auth revision, and any change to users or roles makes that identification
//! outdated. A request with an outdated caller is refused without effect. The member then identifies the
//! caller again and [retries](Call::recover), so the client sees an error only if its token or permission is
//! gone.

pub(crate) mod refusals;

use std::sync::Arc;

use futures_util::stream::BoxStream;
use kvd_api::call::PeerInfo;
use kvd_api::error::WireError;
use kvd_member::admission::rate_limiter::RateMeter;
use kvd_member::admission::reclaim::ClientResources;
use kvd_member::admission::{ClientId, WhenLate};
use kvd_member::replica::context::MemberContext;
use kvd_state::auth::{Caller, Credentials, Rule, TokenHold};
use kvd_state::rate_limits::Sender;
use kvd_telemetry::audit::{PendingRecord, RequestSummary};
use tonic::Status;

use crate::error::Result;
use crate::features::Features;

/// An admitted call: who sent it, and the member that serves it. Every service function receives one.
#[derive(Clone)]
pub struct Call {
    pub member: Arc<MemberContext>,
    pub features: Arc<Features>,
    /// The RPC's path, as `/pkg.Service/Method`.
    pub rpc: &'static str,
    /// The user. `None` if auth is disabled, or if each message of the stream is checked by itself.
    pub caller: Option<Caller>,
    /// Kept so that a long-running call can identify its caller again.
    pub credentials: Credentials,
    pub peer: PeerInfo,
    /// True if the client sent `hasleader`, and so wants an error while there is no leader.
    pub wants_leader: bool,
    /// The permission that the RPC needs.
    pub rule: Rule,
    /// The auth store's revision when the caller was last identified. A refused request is retried only if
    /// users or roles have changed since.
    pub auth_revision: u64,
    /// How many more times the request may be retried because users or roles changed.
    pub retries_left: u8,
    /// Charges large responses to the client. `None` if no rate limit applies.
    pub meter: Option<Arc<RateMeter>>,
    /// Decides if an overloaded member may refuse the call's write.
    pub when_late: WhenLate,
}

impl Call {
    pub(crate) fn resources(&self) -> ClientResources {
        self.member.budget.reclaimer.for_client(&self.peer)
    }

    /// Makes this call and its clones count as use of its token, and keep its user if the token expires.
    pub(crate) fn hold_token(&mut self) {
        let Credentials { token, hold, .. } = &mut self.credentials;
        if let Some(token) = token {
            hold.get_or_insert_with(|| Arc::new(TokenHold::new(&self.member.auth, token)));
        }
    }

    /// Identifies the caller from its credentials. Fails if they are invalid or do not permit the RPC.
    pub(crate) async fn identify(&mut self) -> Result<()> {
        loop {
            self.auth_revision = self.member.auth.view().revision();
            self.caller = self.member.identify(&self.credentials).await?;
            let verdict = (self.rule).check(&self.member.auth.view(), self.caller.as_ref());
            if verdict != Err(WireError::RevisionOfAuthStoreIsOld) || !self.take_retry() {
                return Ok(verdict?);
            }
        }
    }

    /// Identifies the caller again for a retry if `refusal` was due to a change of users or roles. Otherwise,
    /// or if no retry is left, fails with `refusal`.
    pub(crate) async fn recover(&mut self, refusal: Status) -> Result<(), Status> {
        let is_outdated = WireError::of(&refusal) == Some(WireError::RevisionOfAuthStoreIsOld);
        if !is_outdated || !self.take_retry() {
            return Err(refusal);
        }
        Ok(Box::pin(self.identify()).await?)
    }

    /// Runs `attempt`, and retries it as long as it fails in a way that [`Call::recover`] can fix.
    pub(crate) async fn retrying<T, E, F>(
        mut self,
        mut attempt: impl FnMut(Call) -> F,
    ) -> Result<T, Status>
    where
        E: Into<Status>,
        F: Future<Output = Result<T, E>>,
    {
        loop {
            let refusal = match attempt(self.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(error) => error.into(),
            };
            self.recover(refusal).await?;
        }
    }

    /// Returns the caller, identified again if users or roles have changed. A read calls this after it has
    /// caught up with the leader. Restarting the whole read instead might never finish if users keep
    /// changing. Fails if the token is no longer valid.
    pub(crate) fn current_caller(&self) -> Result<Option<Caller>> {
        let auth = &self.member.auth;
        if !auth.is_enabled() || auth.view().fresh(self.caller.as_ref()).is_ok() {
            return Ok(self.caller.clone());
        }
        Ok(auth.identify(&self.credentials, self.member.raft.applied_index())?)
    }

    /// Returns the user and the address by which rate limits are looked up.
    pub(crate) fn sender(&self) -> Sender {
        let user = self.caller.as_ref().and_then(Caller::name).cloned();
        Sender {
            user: user.or_else(|| Credentials::name(&self.peer, true)),
            address: self.peer.address.map(|address| address.ip()),
        }
    }

    /// Waits until the client's rate limits allow a response of `bytes`. Fails if that would take too long.
    pub(crate) async fn prepay(&self, bytes: u64) -> Result<()> {
        match &self.meter {
            Some(meter) => meter.prepay(bytes).await,
            None => Ok(()),
        }
    }

    /// Identifies the client for fair queuing and memory accounting.
    pub(crate) fn client(&self) -> ClientId {
        let user = self.caller.as_ref().map(|caller| &*caller.user);
        ClientId::new(user, &self.peer)
    }

    /// Starts an audit log entry for one message of a stream. Returns `None` if there is no audit log.
    pub(crate) fn audit(
        &self,
        summary: impl FnOnce() -> RequestSummary,
    ) -> Option<Box<PendingRecord>> {
        let mut line = PendingRecord::begin(&self.member.audit, self.rpc, &self.peer)?;
        line.set_user(self.caller.as_ref().and_then(Caller::name).cloned());
        line.set_summary(summary());
        Some(line)
    }

    /// Uses up one retry. Returns false if none is left, or if a retry cannot help because users and roles
    /// have not changed since the caller was identified. That is the case with an outdated JWT.
    fn take_retry(&mut self) -> bool {
        if self.retries_left == 0 || self.member.auth.view().revision() == self.auth_revision {
            return false;
        }
        self.retries_left -= 1;
        true
    }
}

pub type Requests<T> = BoxStream<'static, Result<T, Status>>;
