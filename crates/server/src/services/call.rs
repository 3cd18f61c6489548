//! A call as the services see it.
//!
//! The caller is identified at an auth revision, and any change of users or roles outdates it. A request of
//! an outdated caller is refused and has no effect. The member then identifies the caller again and
//! [repeats](Call::recover) the request, so the client only gets an error if its token or permission is gone.

use std::sync::Arc;

use futures_util::stream::BoxStream;
use kvd_api::call::PeerInfo;
use kvd_api::error::WireError;
use kvd_member::admission::ClientId;
use kvd_member::admission::loans::Lender;
use kvd_member::admission::rate_limiter::Bill;
use kvd_member::replica::context::MemberContext;
use kvd_state::auth::{Caller, Credentials, Rule};
use kvd_state::rate_limits::Sender;
use kvd_telemetry::audit::{About, Pending};
use tonic::Status;

use crate::error::Result;
use crate::features::Features;

/// A call that was admitted.
#[derive(Clone)]
pub struct Call {
    /// The member that answers.
    pub member: Arc<MemberContext>,
    /// Its features.
    pub features: Arc<Features>,
    /// `/pkg.Service/Method`.
    pub rpc: &'static str,
    /// The user. `None` if auth is disabled, or if each message of the stream is checked by itself.
    pub caller: Option<Caller>,
    /// The credentials, for calls that take long enough to identify the caller again.
    pub credentials: Credentials,
    /// The client's connection.
    pub peer: PeerInfo,
    /// True if the client wants an error while there is no leader.
    pub wants_leader: bool,
    /// The permission that the RPC needs.
    pub rule: Rule,
    /// The auth revision before the caller was identified.
    pub auth_revision: u64,
    /// Number of times that the request may be repeated.
    pub retries_left: u8,
    /// Charges a long answer, if there are rate limits.
    pub bill: Option<Arc<Bill>>,
}

impl Call {
    /// Returns the lender for the client.
    pub(crate) fn lender(&self) -> Lender {
        self.member.budget.loans.to(&self.peer)
    }

    /// Identifies the caller, and checks the permission for the RPC.
    ///
    /// Errors: those of [`MemberContext::identify`] and [`Rule::check`].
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

    /// Prepares another attempt, if the last one was refused because the caller became outdated.
    ///
    /// Errors: any other `refusal`; those of [`Call::identify`].
    pub(crate) async fn recover(&mut self, refusal: Status) -> Result<(), Status> {
        let is_outdated = WireError::of(&refusal) == Some(WireError::RevisionOfAuthStoreIsOld);
        if !is_outdated || !self.take_retry() {
            return Err(refusal);
        }
        Ok(Box::pin(self.identify()).await?)
    }

    /// Runs `attempt`, and repeats it while it can [recover](Call::recover).
    ///
    /// Errors: those of the last attempt.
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

    /// Returns the caller, identified again if it is outdated. A read calls this after the barrier, because
    /// each attempt could meet another change there.
    ///
    /// Errors: [`WireError::InvalidAuthToken`].
    pub(crate) fn current_caller(&self) -> Result<Option<Caller>> {
        let auth = &self.member.auth;
        if !auth.is_enabled() || auth.view().fresh(self.caller.as_ref()).is_ok() {
            return Ok(self.caller.clone());
        }
        Ok(auth.identify(&self.credentials, self.member.raft.applied_index())?)
    }

    /// Returns the names under which the client may have rate limits.
    pub(crate) fn sender(&self) -> Sender {
        let user = self.caller.as_ref().map(|caller| Arc::clone(&caller.user));
        Sender {
            user: user.or_else(|| Credentials::name(&self.peer, true)),
            address: self.peer.address.map(|address| address.ip()),
        }
    }

    /// Waits until an answer of so many bytes fits into the client's rates.
    ///
    /// Errors: those of [`Bill::prepay`].
    pub(crate) async fn prepay(&self, bytes: u64) -> Result<()> {
        match &self.bill {
            Some(bill) => bill.prepay(bytes).await,
            None => Ok(()),
        }
    }

    /// Returns the name under which the call takes its turns.
    pub(crate) fn client(&self) -> ClientId {
        let user = self.caller.as_ref().map(|caller| &*caller.user);
        ClientId::new(user, &self.peer)
    }

    /// Begins the line of one message of a stream in the audit log, if there is one.
    pub(crate) fn audit(&self, about: impl FnOnce() -> About) -> Option<Box<Pending>> {
        let mut line = Pending::begin(&self.member.audit, self.rpc, &self.peer)?;
        line.called_by(self.caller.as_ref().map(|caller| caller.user.clone()));
        line.note(about());
        Some(line)
    }

    /// Counts a retry. Returns false if none is left, or if users and roles are the same as before the caller
    /// was identified. An outdated JSON web token is refused that way.
    fn take_retry(&mut self) -> bool {
        if self.retries_left == 0 || self.member.auth.view().revision() == self.auth_revision {
            return false;
        }
        self.retries_left -= 1;
        true
    }
}

/// The messages of a client that streams.
pub type Requests<T> = BoxStream<'static, Result<T, Status>>;
