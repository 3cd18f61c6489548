//! Routes requests to the source cluster while it owns the data, during a migration.
//!
//! Normally this cluster owns the data, and [`UpstreamLink::get`] returns `None` after reading one flag.
//! Otherwise each request goes to the [`Upstream`], which either handles it or leaves it to this cluster.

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

/// The outcome of trying to forward a request to the source cluster of a migration.
pub enum Routed<T> {
    /// The request was not forwarded, so this cluster must handle it.
    Here,
    /// The source cluster handled the request, with this result.
    Answered(T),
}

/// Which cluster applies a change to users or roles during a migration.
pub enum ChangedBy {
    /// The change was not forwarded, so this cluster must apply it.
    Here,
    /// The source cluster applied the change, at this revision.
    Upstream(i64),
    /// The source cluster applied the change, but it will not be copied from there. This cluster must apply
    /// it too.
    Both,
}

/// How up to date the local store must be for a read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// Any state, as long as a migration's initial copy is complete.
    Complete,
    /// A state with all writes that this member has acknowledged.
    Serializable,
    /// A state with all writes that were acknowledged before the call.
    Linearizable,
}

/// The cluster that a migration copies from, and to which it forwards writes until the cutover. Methods fail
/// with that cluster's error or a timeout.
pub trait Upstream: Send + Sync {
    /// Returns true while writes go to the source cluster.
    fn source_owns_data(&self) -> bool;

    /// Returns true once all of the source's keys and leases have been copied.
    fn is_copied(&self) -> bool;

    /// Returns the age of the last renewal of each lease that this member has forwarded, in milliseconds.
    fn forwarded_renewals(&self) -> HashMap<i64, u64>;

    /// Fails until the source cluster's users have been copied, because permissions cannot be checked without
    /// them.
    fn check_users_known(&self) -> Result<()>;

    /// Fails if the migration keeps this cluster from serving clients, for example because the copy is
    /// incomplete.
    fn check_can_serve(&self) -> BoxFuture<'_, Result<()>>;

    /// Executes a client's command: on the source cluster before the cutover, and on this cluster after it.
    fn write(&self, caller: Option<Caller>, request: Request) -> BoxFuture<'_, Result<Reply>>;

    /// Waits until the local store is fresh enough for a read.
    fn wait_readable(&self, freshness: Freshness) -> BoxFuture<'_, Result<()>>;

    /// Fails if the source cluster would deny `reads` to the caller. The source decides, because the local
    /// copy of its roles may be out of date.
    fn authorize_reads<'a>(
        &'a self,
        caller: Option<&'a Caller>,
        reads: TxnRequest,
    ) -> BoxFuture<'a, Result<()>>;

    /// Fails if the caller may not renew lease `id`.
    fn authorize_renewal<'a>(
        &'a self,
        caller: Option<&'a Caller>,
        id: i64,
    ) -> BoxFuture<'a, Result<()>>;

    /// Renews a lease on the source. The result is its TTL in seconds, or `None` if it does not exist.
    fn renew(&self, id: i64) -> BoxFuture<'_, Result<Routed<Option<i64>>>>;

    fn time_to_live(&self, id: i64, keys: bool) -> BoxFuture<'_, Result<Routed<TimeToLive>>>;

    /// For a lease that has expired here, returns its remaining time on the source, or `None` if it has none.
    fn lease_time_left(&self, id: i64) -> BoxFuture<'_, Option<Duration>>;

    /// Lists the IDs of the source cluster's leases.
    fn leases(&self) -> BoxFuture<'_, Result<Routed<Vec<i64>>>>;

    /// Logs in at the source, and returns the token that the source issued.
    fn log_in<'a>(
        &'a self,
        name: &'a str,
        password: &'a str,
    ) -> BoxFuture<'a, Result<Routed<String>>>;

    /// Forwards a change to users or roles to the source. The request must still contain the plain password.
    fn change_users<'a>(
        &'a self,
        caller: Option<&'a Caller>,
        request: &'a Request,
    ) -> BoxFuture<'a, Result<ChangedBy>>;

    /// Waits briefly for recent changes to the source's users and roles to be copied.
    fn wait_for_users(&self) -> BoxFuture<'_, ()>;
}

/// A member's handle to the source cluster of a migration. Without a migration, using it costs one atomic
/// load.
pub struct UpstreamLink {
    /// True while requests may have to be forwarded to a migration's source cluster.
    is_in_use: Arc<AtomicBool>,
    /// Weak, because the migration holds the member, which would form a reference cycle.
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

    /// Returns the source cluster if requests may have to go to it.
    #[inline]
    pub fn get(&self) -> Option<Arc<dyn Upstream>> {
        self.is_in_use.load(Ordering::Acquire).then(|| self.upstream.upgrade())?
    }

    /// Returns how much longer a lease must live because its holder still renews it at the source cluster.
    pub(crate) async fn lease_time_left(&self, id: i64) -> Option<Duration> {
        self.upstream.upgrade()?.lease_time_left(id).await
    }

    /// Returns true if this cluster, rather than a source cluster, executes writes.
    #[inline]
    pub fn is_data_ours(&self) -> bool {
        self.get().is_none_or(|upstream| !upstream.source_owns_data())
    }

    /// Returns false while the store is an incomplete copy of another cluster.
    #[inline]
    pub fn has_complete_data(&self) -> bool {
        self.get().is_none_or(|upstream| upstream.is_copied())
    }

    /// Fails until a migration has copied the source's users, because permissions cannot be checked without
    /// them.
    #[inline]
    pub fn check_users_known(&self) -> Result<()> {
        self.get().map_or(Ok(()), |upstream| upstream.check_users_known())
    }
}

impl MemberContext {
    /// Waits until the local store is fresh enough for a read. Fails if this member cannot catch up with its
    /// leader or, during a migration, with the source cluster.
    pub async fn wait_readable(&self, freshness: Freshness) -> Result<()> {
        // Catching up may apply the entry that starts a migration, so the source cluster is looked up again
        // below.
        if freshness == Freshness::Linearizable && self.upstream.get().is_none() {
            self.read_barrier().await?;
        }
        if let Some(upstream) = self.upstream.get() {
            upstream.wait_readable(freshness).await?;
        }
        self.wait_installed().await
    }

    /// Waits while a snapshot is installed, because a read would block a thread that serves other requests.
    pub async fn wait_installed(&self) -> Result<()> {
        if self.store.is_installing() {
            Box::pin(self.raft.wait_until(|| !self.store.is_installing())).await?;
        }
        Ok(())
    }

    /// Fails if this member cannot serve clients: it has no quorum, or a migration has not copied the users
    /// or data.
    pub async fn check_can_serve(&self) -> Result<()> {
        self.read_barrier().await?;
        self.upstream.check_users_known()?;
        match self.upstream.get() {
            Some(upstream) => upstream.check_can_serve().await,
            None => Ok(()),
        }
    }
}
