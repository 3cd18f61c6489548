//! The one place where the core asks which cluster owns the data.
//!
//! Nearly always this cluster does, and [`UpstreamLink::get`] returns `None` after reading one flag.
//! Otherwise each request asks the [`Upstream`], which answers it or leaves it to this cluster.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_api::pb::etcdserverpb::TxnRequest;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_state::apply::Reply;
use kvd_state::auth::Caller;
use kvd_state::error::Result;
use kvd_state::leases::TimeToLive;

use super::context::MemberContext;

/// The outcome of a request that another cluster may own.
pub enum Routed<T> {
    /// This cluster must answer.
    Here,
    /// The other cluster has answered.
    Answered(T),
}

/// The cluster that makes a change of users or roles.
pub enum ChangedBy {
    /// This cluster must make it.
    Here,
    /// The other cluster has made it, at this revision.
    Upstream(i64),
    /// The other cluster has made it, but this one may lack it and must make it, too.
    Both,
}

/// The state that a read needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Any complete state.
    Complete,
    /// A state with all writes that this member has answered.
    Serializable,
    /// A state with all writes that were acknowledged before the call.
    Linearizable,
}

/// Another cluster that owns the data, or has until a moment ago. Errors are its own, or timeouts.
pub trait Upstream: Send + Sync {
    /// Returns true while it takes the writes.
    fn owns_data(&self) -> bool;

    /// Returns true if the copy has all of its keys and leases.
    fn is_copied(&self) -> bool;

    /// Returns the age of the last renewal of each lease that this member has forwarded, in milliseconds.
    fn forwarded_renewals(&self) -> HashMap<i64, u64>;

    /// Returns an error while its users are unknown here, so that no caller can be checked.
    fn check_users_known(&self) -> Result<()>;

    /// Returns an error if this cluster cannot serve its clients, because of it or of the copy.
    fn check_serves(&self) -> BoxFuture<'_, Result<()>>;

    /// Has the owner of the data carry out a command of a client.
    fn write(&self, caller: Option<Caller>, request: Request) -> BoxFuture<'_, Result<Reply>>;

    /// Waits until the local store is fresh enough for a read.
    fn wait_readable(&self, freshness: Freshness) -> BoxFuture<'_, Result<()>>;

    /// Refuses reads that it would refuse for the caller. The roles that are known here may be older.
    fn authorize_reads<'a>(
        &'a self,
        caller: Option<&'a Caller>,
        reads: TxnRequest,
    ) -> BoxFuture<'a, Result<()>>;

    /// Refuses a renewal that the caller may not make.
    fn authorize_renewal<'a>(
        &'a self,
        caller: Option<&'a Caller>,
        id: i64,
    ) -> BoxFuture<'a, Result<()>>;

    /// Renews a lease. Answers with its TTL, or `None` if it does not exist.
    fn renew(&self, id: i64) -> BoxFuture<'_, Result<Routed<Option<i64>>>>;

    /// Returns the remaining time of a lease.
    fn time_to_live(&self, id: i64, keys: bool) -> BoxFuture<'_, Result<Routed<TimeToLive>>>;

    /// Returns the time that a lease has there after it has run out here, or `None` if it has none.
    fn lease_time_left(&self, id: i64) -> BoxFuture<'_, Option<Duration>>;

    /// Returns the IDs of all leases.
    fn leases(&self) -> BoxFuture<'_, Result<Routed<Vec<i64>>>>;

    /// Returns one of its tokens for a user.
    fn log_in<'a>(
        &'a self,
        name: &'a str,
        password: &'a str,
    ) -> BoxFuture<'a, Result<Routed<String>>>;

    /// Changes users or roles. Passwords must not be hashed yet.
    fn change_users<'a>(
        &'a self,
        caller: Option<&'a Caller>,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<ChangedBy>>;

    /// Waits a moment for users and roles that have just changed there.
    fn wait_for_users(&self) -> BoxFuture<'_, ()>;
}

/// A member's link to its [`Upstream`].
pub struct UpstreamLink {
    /// False while this cluster owns the data for good.
    is_in_use: Arc<AtomicBool>,
    /// Weak, because the upstream holds the member.
    upstream: Weak<dyn Upstream>,
}

impl UpstreamLink {
    /// Links to `upstream`, which is consulted only while `is_in_use` is set.
    pub fn new(
        is_in_use: Arc<AtomicBool>,
        upstream: Weak<impl Upstream + 'static>,
    ) -> UpstreamLink {
        UpstreamLink { is_in_use, upstream }
    }

    /// Returns the other cluster if a request may concern it.
    #[inline]
    pub fn get(&self) -> Option<Arc<dyn Upstream>> {
        self.is_in_use.load(Ordering::Acquire).then(|| self.upstream.upgrade())?
    }

    /// Returns the time for which a lease must not expire, because its holder renews it at a former owner of
    /// the data.
    pub(crate) async fn lease_time_left(&self, id: i64) -> Option<Duration> {
        self.upstream.upgrade()?.lease_time_left(id).await
    }

    /// Returns true if this cluster takes the writes.
    #[inline]
    pub fn is_data_ours(&self) -> bool {
        self.get().is_none_or(|upstream| !upstream.owns_data())
    }

    /// Returns false while the store is an incomplete copy of another cluster.
    #[inline]
    pub fn has_complete_data(&self) -> bool {
        self.get().is_none_or(|upstream| upstream.is_copied())
    }

    /// Refuses a call while the member cannot tell what its caller may do.
    ///
    /// Errors: those of [`Upstream::check_users_known`].
    #[inline]
    pub fn check_users_known(&self) -> Result<()> {
        self.get().map_or(Ok(()), |upstream| upstream.check_users_known())
    }
}

impl MemberContext {
    /// Waits until the local store is fresh enough for a read.
    ///
    /// Errors: those of [`MemberContext::read_barrier`] and of the upstream.
    pub async fn wait_readable(&self, freshness: Freshness) -> Result<()> {
        // The barrier may apply the entry with which another cluster takes the writes.
        if freshness == Freshness::Linearizable && self.upstream.get().is_none() {
            self.read_barrier().await?;
        }
        match self.upstream.get() {
            Some(upstream) => upstream.wait_readable(freshness).await,
            None => Ok(()),
        }
    }

    /// Refuses traffic for a member that cannot serve it: it lacks a quorum, the users or the data.
    ///
    /// Errors: those of [`MemberContext::read_barrier`] and of the upstream.
    pub async fn check_serves(&self) -> Result<()> {
        self.read_barrier().await?;
        self.upstream.check_users_known()?;
        match self.upstream.get() {
            Some(upstream) => upstream.check_serves().await,
            None => Ok(()),
        }
    }
}
