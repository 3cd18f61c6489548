//! The context that services and background tasks share: proposals, the read barrier, and access to
//! the state.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_api::error::{WireError, malformed_peer_message, peer_refused};
use kvd_api::interest::Interest;
use kvd_api::pb::etcdserverpb::ResponseHeader;
use kvd_api::pb::kvdcommandpb::{self, Command, command};
use kvd_api::pb::kvdpeerpb::LeaseAddress;
use kvd_base::clock::unix_seconds;
use kvd_base::ids::{LogIndex, MemberId};
use kvd_mvcc::Store;
use kvd_raft::{Node, Status, ticks};
use kvd_state::apply::commands::{self, Durations, Row, Scope};
use kvd_state::apply::{Alarms, Reply};
use kvd_state::auth::simple::Digest;
use kvd_state::auth::{Auth, Caller, Credentials, Unidentified, Verdict, View};
use kvd_state::config::Config;
use kvd_state::datadir::identity::Identity;
use kvd_state::datadir::space::Space;
use kvd_state::error::{Error, Result};
use kvd_state::leases::Leases;
use kvd_state::rate_limits::RateLimits;
use kvd_telemetry::audit::AuditLog;
use kvd_telemetry::busiest::LoadTracker;
use kvd_telemetry::metrics::{Metrics, cached_anonymous_memory};
use kvd_telemetry::traces;
use prost::Message;
use tokio::sync::watch;

use crate::admission::budget::Budget;
use crate::admission::draining;
use crate::admission::passwords::Passwords;
use crate::admission::rate_limiter::RateLimiter;
use crate::admission::refusal::Overload;
use crate::admission::window::{WritePermit, WriteWindow};
use crate::admission::{FairSemaphore, ListTurns};
use crate::limits;
use crate::replica::clock::Clock;
use crate::replica::footprint::{Footprint, Pressure};
use crate::replica::health::Reporters;
use crate::replica::leaderless::Leaderless;
use crate::replica::lease_link::LeaseLink;
use crate::replica::raft_view::RaftView;
use crate::replica::status::first_readiness::FirstReadiness;
use crate::replica::status_cache::StatusCache;
use crate::replica::tie::Tie;
use crate::replica::upstream::UpstreamLink;
use crate::replica::waiters::{Requester, Waiters};

/// Gives services and tasks access to the member. All connections share one.
pub struct MemberContext {
    pub config: Config,
    pub cluster_id: u64,
    pub member_id: MemberId,
    /// For reads only. Writes go through the log.
    pub store: Store,
    pub node: Node,
    /// A cheap view of this member's role and applied index.
    pub raft: RaftView,
    pub alarms: Arc<Alarms>,
    pub leases: Arc<Leases>,
    pub auth: Arc<Auth>,
    pub rate_limiter: Arc<RateLimiter>,
    pub audit: AuditLog,
    /// Bounds the memory that large requests and responses use.
    pub budget: Arc<Budget>,
    /// Request counts by key prefix, user and address, for `kvctl top`.
    pub busiest: Arc<LoadTracker>,
    pub metrics: Arc<Metrics>,
    /// Free space on the disks of the store and the log.
    pub space: Space,
    /// The link to the source cluster of a migration, to which writes are forwarded until the cutover.
    pub upstream: UpstreamLink,
    /// Features that add health conditions and metrics to this member's.
    pub reporters: Reporters,
    /// True on the first start of an initial member, even if the other members started long ago.
    pub(crate) is_founder: bool,
    pub(crate) started: Instant,
    pub(crate) lease_link: LeaseLink,
    pub(crate) status_cache: StatusCache,
    pub leaderless: Leaderless,
    pub first_readiness: Arc<FirstReadiness>,
    /// Held while this member, as leader, commits a membership change, so that changes run one at a time.
    pub(crate) changes: tokio::sync::Mutex<()>,
    /// Set while members have different data and no majority decides which is right.
    pub tie: Tie,
    pub requests: Requests,
}

/// The opened components that a [`MemberContext`] is built from.
pub struct MemberParts {
    pub config: Config,
    pub identity: Identity,
    /// True if this is the first start of one of the cluster's initial members.
    pub is_founder: bool,
    pub store: Store,
    pub node: Node,
    /// The last applied log index, which the applier updates.
    pub applied: watch::Receiver<LogIndex>,
    /// The proposals that wait for a result from the applier.
    pub waiters: Arc<Waiters>,
    pub alarms: Arc<Alarms>,
    pub leases: Arc<Leases>,
    pub auth: Arc<Auth>,
    pub rate_limits: Arc<RateLimits>,
    pub audit: AuditLog,
    pub metrics: Arc<Metrics>,
    pub space: Space,
    pub upstream: UpstreamLink,
}

/// The queues and flags that control how requests are admitted.
pub struct Requests {
    /// True while writes are refused because the in-memory key index exceeds its memory limit.
    pub(crate) index_is_full: AtomicBool,
    /// The last measurement of stored data, and why the member is close to its memory limit, if it is.
    pub(crate) memory: parking_lot::Mutex<(Footprint, Vec<Pressure>)>,
    /// True while the store may exceed its quota because a compaction is expected to shrink it.
    pub(super) is_overdrawn: AtomicBool,
    waiters: Arc<Waiters>,
    pub window: Arc<WriteWindow>,
    pub lists: ListTurns,
    /// Limits concurrent scans of the whole store, which compute a hash or a snapshot's layout.
    pub(crate) scans: Arc<FairSemaphore>,
    /// Lets one defragmentation run at a time.
    pub defragmentations: Arc<FairSemaphore>,
    pub passwords: Passwords,
    clock: Clock,
    durations: Durations,
    /// Set at shutdown, after which proposals and linearizable reads fail with `server stopped`.
    is_stopped: AtomicBool,
    /// Set at shutdown, to close open-ended streams such as watches.
    stopping: watch::Sender<bool>,
}

impl Requests {
    fn new(waiters: Arc<Waiters>, metrics: &Metrics, bcrypt_cost: u32) -> Requests {
        Requests {
            index_is_full: AtomicBool::new(false),
            memory: parking_lot::Mutex::default(),
            is_overdrawn: AtomicBool::new(true),
            waiters,
            window: WriteWindow::new(),
            lists: ListTurns::new(),
            scans: FairSemaphore::new(limits::HASHES_AT_ONCE),
            defragmentations: FairSemaphore::new(1),
            passwords: Passwords::new(bcrypt_cost),
            clock: Clock::default(),
            durations: Durations::new(|name| metrics.request_duration_histograms(name)),
            is_stopped: AtomicBool::new(false),
            stopping: watch::Sender::new(false),
        }
    }
}

impl MemberContext {
    /// Builds the context of a member whose store is open and whose consensus is running.
    pub fn new(parts: MemberParts) -> MemberContext {
        let config = parts.config;
        MemberContext {
            raft: RaftView::new(&parts.node, parts.applied),
            rate_limiter: RateLimiter::new(parts.rate_limits, &parts.metrics),
            requests: Requests::new(parts.waiters, &parts.metrics, config.auth.bcrypt_cost),
            budget: Budget::new(
                config.memory_limit,
                config.memory_available,
                cached_anonymous_memory,
            ),
            upstream: parts.upstream,
            cluster_id: parts.identity.cluster_id,
            member_id: parts.identity.member_id,
            busiest: Arc::default(),
            lease_link: LeaseLink::new(),
            status_cache: StatusCache::default(),
            reporters: Reporters::default(),
            is_founder: parts.is_founder,
            started: Instant::now(),
            leaderless: Leaderless::new(),
            first_readiness: Arc::default(),
            changes: tokio::sync::Mutex::default(),
            tie: Tie::default(),
            config,
            store: parts.store,
            node: parts.node,
            alarms: parts.alarms,
            leases: parts.leases,
            auth: parts.auth,
            audit: parts.audit,
            space: parts.space,
            metrics: parts.metrics,
        }
    }

    /// Resolves credentials to a user. Returns `None` if auth is disabled or the request carries no
    /// credentials.
    ///
    /// If another member has just issued the token, this waits until this member has applied it. If the token
    /// may have ended, this asks the cluster. Fails with [`WireError::InvalidAuthToken`] if the token is
    /// invalid, or like [`MemberContext::read_barrier`].
    pub async fn identify(&self, credentials: &Credentials) -> Result<Option<Caller>> {
        if !self.auth.is_enabled() {
            return Ok(None);
        }
        match self.auth.identify(credentials, self.raft.applied_index()) {
            Ok(caller) => Ok(caller),
            // Box the rare waits, so that they do not enlarge the future of every call.
            Err(reason) => Box::pin(self.identify_after_catching_up(credentials, reason)).await,
        }
    }

    async fn identify_after_catching_up(
        &self,
        credentials: &Credentials,
        reason: Unidentified,
    ) -> Result<Option<Caller>> {
        let needs_barrier = match reason {
            // During a migration the token may come from the source cluster. It then contains no local log
            // index to wait for, so apply everything that is committed.
            _ if self.upstream.get().is_some() => true,
            Unidentified::Invalid => return Err(reason.into()),
            // After a timeout, either this member lags or the token comes from another cluster. Find out
            // which, because clients give up a watch whose token is called invalid.
            Unidentified::NotApplied(index) => {
                let applied =
                    tokio::time::timeout(limits::TOKEN_APPLIED_WAIT, self.raft.wait_applied(index));
                !matches!(applied.await, Ok(Ok(())))
            }
            Unidentified::Unconfirmed(_) => true,
        };
        if needs_barrier {
            self.read_barrier().await?;
            self.auth.tokens.set_caught_up();
        }
        let identify = || self.auth.identify(credentials, self.raft.applied_index());
        match identify() {
            // The leader is about to expire this token, so a periodic report could come too late.
            Err(Unidentified::Unconfirmed(digest)) => {
                self.report_token_use(&[digest]).await?;
                self.auth.tokens.set_caught_up();
                Ok(identify()?)
            }
            result => Ok(result?),
        }
    }

    /// Tells all members that these tokens are in use. Fails like [`MemberContext::propose`].
    pub(crate) async fn report_token_use(&self, digests: &[Digest]) -> Result<()> {
        let report = kvdcommandpb::UseTokens { digests: digests.concat().into() };
        self.propose(command::Request::UseTokens(report)).await?;
        Ok(())
    }

    /// Refuses a request that `check` does not permit. Permits everything if auth is disabled.
    ///
    /// Another member may have granted the permission a moment ago. So before it refuses, this
    /// member applies everything that was acknowledged, and checks again.
    ///
    /// Fails with the error of `check` or of [`MemberContext::read_barrier`].
    pub async fn authorize(&self, check: impl Fn(&View) -> Verdict) -> Result<()> {
        if !self.auth.is_enabled() {
            return Ok(());
        }
        // The check may read a lease's keys.
        if self.leases.is_reloading() {
            self.wait_installed().await?;
        }
        if check(&self.auth.view()).is_ok() {
            return Ok(());
        }
        Box::pin(self.sync_users()).await?;
        Ok(check(&self.auth.view())?)
    }

    /// Waits until this member has every change to users and roles that was acknowledged before the call.
    /// Fails like [`MemberContext::read_barrier`].
    pub async fn sync_users(&self) -> Result<()> {
        self.read_barrier().await?;
        if let Some(upstream) = self.upstream.get() {
            upstream.wait_for_users().await;
        }
        Ok(())
    }

    /// Returns a new lease ID. It is positive and unlikely to be in use.
    pub fn new_lease_id(&self) -> i64 {
        loop {
            let id = self.requests.waiters.next_id() & (u64::MAX >> 1);
            if let Ok(id @ 1..) = i64::try_from(id) {
                return id;
            }
        }
    }

    /// Returns this member's Raft status. Unlike the status in [`RaftView`], its log indexes are up to date.
    pub fn status(&self) -> Status {
        self.node.current_status()
    }

    /// Makes a response header for a store revision. Revision 0 is left out on the wire.
    #[inline]
    pub fn header(&self, revision: i64) -> ResponseHeader {
        ResponseHeader {
            cluster_id: self.cluster_id,
            member_id: self.member_id.0,
            revision,
            raft_term: self.raft.status.borrow().term.0,
        }
    }

    /// Replicates a request of the member itself. Returns the result once this member has applied
    /// it. Requests of clients go through [`MemberContext::submit`].
    ///
    /// Fails with [`WireError::RequestIsTooLarge`] above `--max-request-bytes`, with
    /// [`WireError::TooManyRequests`] if applying lags or the queue is full, or with the error from applying
    /// the request. After [`WireError::Timeout`] or [`WireError::LeaderChanged`], the request may still take
    /// effect.
    ///
    /// Source: etcd `server/etcdserver/v3_server.go`, `processInternalRaftRequestOnce`.
    pub fn propose(&self, request: command::Request) -> BoxFuture<'_, Result<Reply>> {
        Box::pin(self.propose_with_permit(Requester::Member, None, request, None))
    }

    /// Like [`MemberContext::propose`], but for a client: the request is applied with the permissions of
    /// `caller`, and is not sent after the client has left.
    pub fn propose_as(
        &self,
        caller: Option<Caller>,
        request: command::Request,
    ) -> BoxFuture<'_, Result<Reply>> {
        let requester = Requester::Client(Interest::current());
        Box::pin(self.propose_with_permit(requester, caller, request, None))
    }

    /// Like [`MemberContext::propose_as`], but holds `permit` while the request is in flight. Permits limit
    /// how many bytes of writes this member has in flight.
    pub(super) async fn propose_with_permit(
        &self,
        requester: Requester,
        caller: Option<Caller>,
        request: command::Request,
        permit: Option<WritePermit>,
    ) -> Result<Reply> {
        if self.is_stopped() {
            return Err(WireError::ServerStopped.into());
        }
        let commit_index = self.raft.status.borrow().commit_index;
        if commit_index.entries_since(self.raft.applied_index()) > limits::APPLY_GAP_MAX {
            return Err(Overload::Apply.into_error().into());
        }
        let row = commands::row(&request);
        let started = Instant::now();
        if row.level > 0 {
            Box::pin(self.require_level(row.name, row.level)).await?;
        }
        let result = self.replicate(row, requester, caller, request, permit).await;
        // For the metrics, a request that failed when applied counts as a success: it went through the log.
        let ok = !matches!(result, Err(Error::Proposal(_) | Error::Wire(WireError::Timeout)));
        self.requests.durations.observe(row, ok, started.elapsed());
        result
    }

    /// Sends a request through the log and waits for its result, at most for the request timeout.
    async fn replicate(
        &self,
        row: &Row,
        requester: Requester,
        caller: Option<Caller>,
        request: command::Request,
        permit: Option<WritePermit>,
    ) -> Result<Reply> {
        let _span = traces::start_child_span("raft.propose");
        // No timestamp during a migration's initial copy, because the copied revisions were written earlier.
        let time = if row.is_timed && self.upstream.has_complete_data() {
            (self.requests.clock).stamp(unix_seconds(), self.store.current_revision())
        } else {
            0
        };
        let (request_id, mut pending_result) = self.requests.waiters.register(requester);
        let command = encode(request_id, caller, time, request);
        // The size limit applies only to clients' requests. A migration must be able to copy any record that
        // the source cluster accepted, even a larger one.
        if command.len() > self.config.request_bytes_max && row.scope != Scope::Cluster {
            return Err(WireError::RequestIsTooLarge.into());
        }
        let pending_gauge = self.metrics.track_pending_proposal();
        let timeout = self.config.request_timeout();
        let deadline = Instant::now() + timeout;
        match self.node.propose(request_id, command, deadline) {
            Err(kvd_raft::Error::Overloaded) => {
                return Err(Overload::Proposals.into_error().into());
            }
            proposed => proposed?,
        }
        pending_result.keep(permit, deadline);
        ticks::before_limit();
        let outcome = tokio::time::timeout(timeout, pending_result.result()).await;
        drop(pending_gauge);
        match outcome {
            Ok(Err(error @ Error::Proposal(_))) => {
                self.metrics.count_failed_proposal();
                Err(error)
            }
            Ok(result) => result,
            Err(_) => {
                self.metrics.count_failed_proposal();
                Err(WireError::Timeout.into())
            }
        }
    }

    /// Waits until this member has applied everything that any member acknowledged before the call.
    /// A read after it is linearizable.
    ///
    /// Fails if no quorum confirms the leader in time, the leader changes, or the member stops.
    ///
    /// Source: Raft thesis, section 6.4; etcd `linearizableReadNotify`.
    pub async fn read_barrier(&self) -> Result<()> {
        if self.is_stopped() {
            return Err(WireError::ServerStopped.into());
        }
        let _span = traces::start_child_span("raft.read_index");
        let local_read_index = self.node.own_read_index();
        if local_read_index.is_some_and(|index| self.raft.applied_index() >= index) {
            return Ok(());
        }
        let barrier = async {
            let index = match Box::pin(self.node.read_index()).await {
                Ok(index) => index,
                Err(kvd_raft::Error::NoLeader | kvd_raft::Error::Timeout) => {
                    return Err(WireError::Timeout.into());
                }
                Err(kvd_raft::Error::NotLeader { .. }) => {
                    return Err(WireError::LeaderChanged.into());
                }
                Err(error) => return Err(error.into()),
            };
            self.raft.wait_applied(index).await
        };
        ticks::before_limit();
        let result = match tokio::time::timeout(self.config.request_timeout(), barrier).await {
            Ok(result) => result,
            Err(_) => Err(WireError::Timeout.into()),
        };
        match &result {
            Ok(()) | Err(Error::Wire(WireError::ServerStopped)) => {}
            Err(Error::Wire(WireError::Timeout)) => self.metrics.slow_read_indexes.inc(),
            Err(_) => self.metrics.read_indexes_failed.inc(),
        }
        result
    }

    /// Returns the cluster and member ID that a request to peer `to` carries, so that a wrong receiver
    /// rejects it.
    pub(crate) fn address(&self, to: MemberId) -> LeaseAddress {
        LeaseAddress { cluster_id: self.cluster_id, to: to.0 }
    }

    /// Rejects a peer's request that is addressed to another member or cluster.
    pub fn check_address(
        &self,
        address: Option<&LeaseAddress>,
    ) -> std::result::Result<(), tonic::Status> {
        match address {
            Some(address) if *address == self.address(self.member_id) => Ok(()),
            Some(_) => Err(peer_refused("the request is addressed to another member")),
            None => {
                Err(malformed_peer_message("the peer request does not say which member it is for"))
            }
        }
    }

    /// Refuses new requests with `server stopped` and ends all streams.
    pub fn stop_accepting(&self) {
        self.store.stop_watches();
        self.requests.is_stopped.store(true, Ordering::Release);
        self.end_streams();
    }

    /// Closes open-ended streams, such as watches and keep-alives. Other requests continue.
    pub fn end_streams(&self) {
        self.requests.stopping.send_replace(true);
    }

    /// Waits until shutdown requires open-ended streams to close, on this connection or on all.
    pub async fn stopped(&self) {
        let mut stopping = self.requests.stopping.subscribe();
        tokio::select! {
            biased;
            // This cannot fail, because `self` keeps the channel's sender alive.
            _ = stopping.wait_for(|stopping| *stopping) => {}
            () = draining::wait() => {}
        }
    }

    #[inline]
    fn is_stopped(&self) -> bool {
        self.requests.is_stopped.load(Ordering::Acquire)
    }
}

fn encode(request_id: u64, caller: Option<Caller>, time: i64, request: command::Request) -> Bytes {
    Bytes::from(
        Command {
            request_id,
            caller: caller.map(|caller| kvdcommandpb::Caller {
                user: (*caller.user).to_owned(),
                auth_revision: caller.revision,
            }),
            time,
            request: Some(request),
        }
        .encode_to_vec(),
    )
}
