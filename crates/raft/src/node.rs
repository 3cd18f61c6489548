//! The handle to a running node: starts it, stops it, and passes calls to its parts.

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvd_api::pb::kvdpeerpb::snapshot_part::Part;
use kvd_base::disk_calls::PendingCall;
use kvd_base::ids::{LogIndex, MemberId, Term};
use kvd_base::log_limit::LogLimit;
use kvd_base::tasks;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{InitializeError, RaftError};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use crate::adapter::config::config;
use crate::adapter::network::NetworkFactory;
use crate::adapter::type_config::{EntryPayload, Membership, PeerNode, log_id};
use crate::context::{NodeContext, Raft};
use crate::election::failover::{self, Failover};
use crate::election::{doubt, reachability, stall, transfer};
use crate::error::{Error, Result};
use crate::limits::Limits;
use crate::log_store::{LogStore, id_out};
use crate::membership::Member;
use crate::membership::change::{self, Basis, Change};
use crate::membership::{force, promoter};
use crate::options::Options;
use crate::proposal::apply::{Applier, Progress};
use crate::proposal::batcher::{Batcher, Proposer, Queue};
use crate::read::read_index::{self, ReadIndex};
use crate::read::rounds::Rounds;
use crate::repair::Supplies;
use crate::snapshot::Receiver;
use crate::state_machine::{SnapshotSource, StateMachine};
use crate::status::Status;
use crate::transport::PeerHandle;
use crate::transport::client::Peers;
use crate::transport::codec::{AppliedState, decode_position};
use crate::transport::contact::Contact;
use crate::transport::identity::Identity;
use crate::transport::peer_service::PeerService;
use crate::transport::prober;
use crate::transport::sender_check::SenderCheck;
use crate::{wal, watcher};

/// A running member of the cluster. Cheap to clone; all clones are the same node.
///
/// Its methods work from any tokio runtime. The node's own tasks stay on the runtime that it was
/// started on. Dropping every handle does not stop the node: call [`Node::shutdown`].
#[derive(Clone)]
pub struct Node {
    parts: Arc<NodeParts>,
}

struct NodeParts {
    context: Arc<NodeContext>,
    proposer: Proposer,
    read_index: ReadIndex,
    snapshots: Arc<Receiver>,
    supplies: Supplies,
    stop: CancellationToken,
    tasks: TaskTracker,
}

impl Node {
    /// Opens the log, applies the entries that are known to be committed, and joins the cluster.
    /// The node's tasks run on the current tokio runtime.
    ///
    /// `bootstrap` lists the members of a new cluster and must be the same on each of them. It is
    /// ignored if the log is not empty. Without it, a node with an empty log waits until a leader
    /// contacts it.
    ///
    /// Errors: [`Error::Wal`] if the log belongs to another member, or has lost entries that no other member
    /// has; [`Error::StoreBehindLog`];
    /// [`Error::Unusable`] for options that cannot work.
    pub fn start<S: StateMachine>(
        options: Options,
        state_machine: S,
        bootstrap: Option<Vec<Member>>,
    ) -> BoxFuture<'static, Result<Node>> {
        launch(options, Box::new(state_machine), bootstrap)
    }

    async fn open(
        options: Options,
        state_machine: Box<dyn StateMachine>,
        bootstrap: Option<Vec<Member>>,
    ) -> Result<Node> {
        options.validate()?;
        let snapshots = Arc::new(Receiver::open(&options, state_machine.loader())?);
        let stalled = Arc::new(watch::Sender::new(false));
        let position = state_machine.position();
        let mut log = open_log(&options, position, &stalled).await?;
        let status = Arc::new(watch::Sender::new(first_status(&log)));
        let progress = Arc::new(Progress::default());
        let mut applier = Applier::new(
            state_machine,
            status.clone(),
            progress.clone(),
            log.clone(),
            options.events.clone(),
        )?;
        log.reconcile(applier.applied())?;
        restore_first_entry(&log, bootstrap.as_deref()).await?;
        if let Some(member) = &options.force_new_cluster {
            force::alone(&mut log, applier.membership(), member).await?;
            force::fork(&mut log, &mut applier).await?;
        }
        applier.replay(&mut log).await?;
        let peers = Arc::new(peers(&options, status.clone()));
        let network =
            NetworkFactory::new(peers.clone(), log.clone(), options.protocol_level.clone());
        let config = Arc::new(config(&options)?);
        let verdicts = applier.verdicts();
        let raft = Raft::new(options.member_id, config, network, log.clone(), applier)
            .await
            .map_err(|fatal| Error::Stopped { fault: Some(fatal.to_string()) })?;
        raft.with_state_machine(|applier| Box::pin(async { applier.serve() }))
            .await
            .map_err(|fatal| Error::Stopped { fault: Some(fatal.to_string()) })?;
        let context = Arc::new(NodeContext {
            options,
            limits: peers.limits,
            raft,
            status,
            progress,
            verdicts,
            peers,
            contact: Arc::new(Contact::new()),
            received_percent: None.into(),
            failover: Failover::default(),
            refusals: LogLimit::one_a_minute(),
            stalled: stalled.subscribe(),
            log,
            confirmations: Rounds::default(),
            process: rand::random::<u64>().max(1),
            runtime: Handle::current(),
        });
        if let Some(members) = bootstrap {
            initialize(&context, &members).await?;
        }
        context.allow_elections();
        watcher::refresh(&context);
        Ok(Node { parts: Arc::new(NodeParts::spawn(context, snapshots)) })
    }

    /// Puts a command into the queue of proposals. Never waits.
    ///
    /// The answer comes through [`StateMachine::apply`] on this member, by `request_id`, or through
    /// [`Options::on_failed`]. Without a leader the command waits. A command that was not proposed
    /// before its `deadline` is dropped without a report.
    ///
    /// Errors: [`Error::Overloaded`] if the queue is full, [`Error::Stopped`].
    pub fn propose(
        &self,
        request_id: u64,
        command: Bytes,
        deadline: std::time::Instant,
    ) -> Result<()> {
        let proposed = self.parts.proposer.propose(request_id, command, Instant::from(deadline));
        proposed.map_err(|error| match error {
            Error::Stopped { .. } => self.parts.context.stopped(),
            other => other,
        })
    }

    /// Returns the index that this member must apply before a read that starts now is linearizable.
    /// A quorum confirms it through the leader. Callers that ask at the same time share one round.
    ///
    /// Errors: [`Error::NoLeader`] or [`Error::Timeout`] after five seconds and two election
    /// timeouts, [`Error::Stopped`]. Source: Raft thesis, section 6.4.
    pub async fn read_index(&self) -> Result<LogIndex> {
        let index = self.parts.read_index.get(&self.parts.context).await?;
        Ok(LogIndex(index))
    }

    /// Returns the read index if this member needs no other to confirm it, because it is the only one.
    pub fn own_read_index(&self) -> Option<LogIndex> {
        read_index::of_sole_voter(&self.parts.context).map(LogIndex)
    }

    /// Subscribes to the node's status. A change of its indexes is signalled up to 128 ms later.
    pub fn status(&self) -> watch::Receiver<Status> {
        self.parts.context.status.subscribe()
    }

    /// Returns the term and index of the last log entry, committed or not.
    pub fn last_entry(&self) -> Option<(Term, LogIndex)> {
        let last = self.parts.context.log.last()?;
        Some((Term(last.term), LogIndex(last.index)))
    }

    /// Returns the status with every index up to date.
    pub fn current_status(&self) -> Status {
        watcher::refresh(&self.parts.context);
        self.parts.context.status.borrow().clone()
    }

    /// Hands leadership to `to`, or to the best successor. Waits until another
    /// member leads and returns its ID. Writes wait during the transfer.
    ///
    /// Errors: [`Error::NotLeader`], [`Error::Membership`] if no other member can lead, and
    /// [`Error::Timeout`] after two election timeouts, or at once if `to` is down.
    pub fn transfer_leadership(&self, to: Option<MemberId>) -> BoxFuture<'_, Result<MemberId>> {
        Box::pin(transfer::transfer_leadership(&self.parts.context, to))
    }

    /// Returns the membership that a change can start from.
    ///
    /// Errors: [`Error::NotLeader`].
    pub fn basis(&self) -> Result<Basis> {
        change::basis(&self.parts.context)
    }

    /// Changes the membership by one entry. Returns the entry's index once it is committed.
    ///
    /// Errors: after [`Error::NotLeader`] and [`Error::Superseded`] nothing was written, so read
    /// the membership again and retry. [`Error::Membership`] means that the change is impossible.
    /// After [`Error::LeaderChanged`] and [`Error::Timeout`] the change may still take effect.
    pub fn change<'a>(
        &'a self,
        basis: &'a Basis,
        change: Change,
    ) -> BoxFuture<'a, Result<LogIndex>> {
        Box::pin(change::change(&self.parts.context, basis, change))
    }

    /// Returns a handle to a peer's port, for services of the application there. Returns `None` if
    /// `id` is not a member.
    pub fn peer(&self, id: MemberId) -> Option<PeerHandle> {
        self.parts.context.peer(id).map(PeerHandle::new)
    }

    /// Puts the check of the sender in front of a service for the peer port.
    pub fn check_senders<S>(&self, service: S) -> SenderCheck<S> {
        SenderCheck { context: self.parts.context.clone(), service }
    }

    /// Marks this member as removed from the cluster. The application calls it when it learns of
    /// the removal, because the node may not.
    pub fn learn_removal(&self) {
        self.parts.context.status.send_if_modified(|status| {
            let is_news = !status.removed;
            status.removed = true;
            is_news
        });
    }

    /// Returns the time since which a peer has been reachable, or `None` if it is unreachable.
    pub fn connected_since(&self, id: MemberId) -> Option<std::time::Instant> {
        self.parts.context.peers.connected_since(id)
    }

    /// Returns true if one of the connections to a peer cannot be opened, although the peer answers probes.
    pub fn has_blocked_connection(&self, id: MemberId) -> bool {
        let peer = self.parts.context.peer(id);
        peer.is_some_and(|it| it.failures.is_any_blocked())
    }

    /// Returns true if a voter that has been reachable for `time` reports that it cannot dial this member.
    pub fn is_unreachable(&self, time: std::time::Duration) -> bool {
        let context = &self.parts.context;
        let voters = context.status.borrow().voters.clone();
        voters
            .iter()
            .filter(|id| self.connected_since(**id).is_some_and(|since| since.elapsed() >= time))
            .filter_map(|id| context.peer(*id)?.unreachable_members())
            .any(|unreachable| unreachable.contains(&context.options.member_id))
    }

    /// Returns the time since a peer has last answered, or `None` if it never has.
    pub fn silence(&self, id: MemberId) -> Option<std::time::Duration> {
        self.parts.context.peers.silence(id)
    }

    /// Returns the part of a snapshot that has arrived, in percent, or `None` if none is arriving.
    pub fn received_percent(&self) -> Option<u32> {
        *self.parts.context.received_percent.lock()
    }

    /// Offers a snapshot to the member `to`, which [repairs](crate::repair) itself. Does nothing for others.
    pub fn offer_snapshot(&self, to: MemberId, transfer_id: u64, source: Box<dyn SnapshotSource>) {
        if let Some(peer) = self.parts.context.peer(to) {
            self.parts.supplies.begin(peer, transfer_id, source);
        }
    }

    /// Returns the parts of an offered snapshot from `offset` on, or `None` if it is gone. They end without
    /// the checksum if the transfer fails.
    pub fn offered_parts(
        &self,
        to: MemberId,
        transfer_id: u64,
        offset: u64,
    ) -> Option<mpsc::Receiver<Part>> {
        self.parts.supplies.stream(to, transfer_id, offset)
    }

    /// Ends the transfers that are reading a snapshot, so that the store can compact. They begin again.
    pub fn cancel_transfers(&self) {
        let transfers = self.parts.context.peers.transfers();
        transfers.cancelled.notify_waiters();
    }

    /// Returns the write or sync that shows that a disk of this member hangs, if there is one.
    pub fn hung_call(&self) -> Option<PendingCall> {
        self.parts.context.hung_call()
    }

    /// Returns the free bytes that this member needs, if it has just refused a snapshot for lack of room.
    pub fn room_for_snapshot(&self) -> Option<u64> {
        self.parts.snapshots.wanted_room()
    }

    /// Returns the last log index that a member is known to have. Returns `None` unless this member
    /// leads.
    pub fn matched_index(&self, id: MemberId) -> Option<LogIndex> {
        let receiver = self.parts.context.raft().metrics();
        let metrics = receiver.borrow_watched();
        let progress = metrics.replication.as_ref()?;
        let matched = progress.get(&id).copied().flatten();
        Some(LogIndex(matched.map_or(0, |matched| matched.index)))
    }

    /// Returns the highest term in which this member has voted or followed. It never again votes
    /// for a leader of an earlier term, even after a restart.
    ///
    /// Errors: [`Error::Stopped`].
    pub async fn promised_term(&self) -> Result<Term> {
        let raft = self.parts.context.raft();
        let term = raft.with_raft_state(|state| Term(state.vote_ref().leader_id.term));
        term.await.map_err(|fatal| Error::Stopped { fault: Some(fatal.to_string()) })
    }

    /// Reads the log and the vote files back from the disk, past the page cache, and checks them. Calls
    /// `go_on` with the number of bytes after each piece of about 1 MiB. Returns `false` if `go_on` has ended
    /// the check by returning `false`. Blocks. Damage does not stop the node; the next start repairs it.
    ///
    /// Errors: [`Error::Wal`] with [`wal::Error::Corrupt`] for damage, or with an error of the disk.
    pub fn scrub_log(&self, go_on: &mut dyn FnMut(u64) -> bool) -> Result<bool> {
        Ok(self.parts.context.log.wal().scrub(go_on)?)
    }

    /// Returns true if the start has found and repaired damage in the log or the vote files.
    pub fn has_repaired_log(&self) -> bool {
        let mut findings = self.parts.context.log.wal().findings().iter();
        findings.any(|finding| finding.is_damage)
    }

    /// Returns the service that peers call. The server mounts it on the peer port. Accepted sockets
    /// must have `TCP_NODELAY` set, as those of [`PlainDialer`](crate::PlainDialer) have. Without
    /// it each reply waits some 40 ms for a delayed acknowledgement.
    pub fn routes(&self) -> Routes {
        let service = PeerService::server(self.parts.context.clone(), self.parts.snapshots.clone());
        Routes::new(self.check_senders(service))
    }

    /// Leaves consensus and closes the log. Everything written to the log is durable on return.
    /// Waiting proposals fail with [`ProposeFailure::Stopped`](crate::ProposeFailure).
    pub async fn shutdown(&self) -> Result<()> {
        let parts = &self.parts;
        parts.stop.cancel();
        parts.tasks.close();
        parts.tasks.wait().await;
        let stopped = parts.context.raft().try_shutdown().await;
        parts.context.status.send_modify(|status| {
            status.running = false;
            status.leader = None;
        });
        let log = parts.context.log.clone();
        let closed = tasks::spawn_blocking(move || log.close()).await;
        closed.map_err(|error| Error::Stopped { fault: Some(error.to_string()) })??;
        stopped.map_err(|error| Error::Stopped { fault: Some(error.to_string()) })
    }
}

/// Starts a node. Futures of this crate that hold much code are boxed in plain functions like this one.
/// Otherwise each crate that awaits them would compile them again.
fn launch(
    options: Options,
    state_machine: Box<dyn StateMachine>,
    bootstrap: Option<Vec<Member>>,
) -> BoxFuture<'static, Result<Node>> {
    Box::pin(Node::open(options, state_machine, bootstrap))
}

impl NodeParts {
    fn spawn(context: Arc<NodeContext>, snapshots: Arc<Receiver>) -> NodeParts {
        let queue = Queue::new(&context.options);
        let proposer = queue.proposer.clone();
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let spawn = |name, task| drop(tasks.spawn(supervise(context.clone(), name, task)));
        let until_stop = |task: BoxFuture<'static, ()>| {
            let running = stop.clone().run_until_cancelled_owned(task);
            running.map(drop).boxed()
        };
        let batcher = Batcher::run(context.clone(), queue, stop.clone());
        spawn("batcher", batcher.boxed());
        spawn("promoter", until_stop(promoter::run(context.clone()).boxed()));
        let stalls = stall::run(context.clone(), context.stalled.clone());
        spawn("stalls", until_stop(stalls.boxed()));
        spawn("doubt", until_stop(doubt::run(context.clone()).boxed()));
        spawn("prober", until_stop(prober::run(context.clone()).boxed()));
        spawn("reachability", until_stop(reachability::run(context.clone()).boxed()));
        let failover = failover::run(context.clone());
        spawn("failover", until_stop(failover.boxed()));
        let stopping = stop.clone();
        // Once openraft has stopped, proposals are pointless.
        let watcher = watcher::watch(context.clone()).map(move |()| stopping.cancel());
        spawn("watcher", until_stop(watcher.boxed()));
        NodeParts {
            context,
            proposer,
            read_index: ReadIndex::default(),
            snapshots,
            supplies: Supplies::default(),
            stop,
            tasks,
        }
    }
}

/// Runs a task of the node. A panic in it stops the node with a fault.
async fn supervise(context: Arc<NodeContext>, name: &'static str, task: BoxFuture<'static, ()>) {
    if AssertUnwindSafe(task).catch_unwind().await.is_err() {
        let fault = format!("its task {name} panicked; the log has the location");
        context.status.send_modify(|status| status.fail(fault));
    }
}

/// Creates the table of peers, without connections.
fn peers(options: &Options, status: Arc<watch::Sender<Status>>) -> Peers {
    let identity = Identity {
        cluster_id: options.cluster_id,
        member_id: options.member_id,
        origin: options.origin,
    };
    let limits = Limits::new(options.heartbeat, options.election);
    let dialer = options.dialer.clone();
    let events = options.events.clone();
    Peers::new(identity, limits, dialer, events, status)
}

/// Opens and repairs the log of a state machine at `position`, and reports what was wrong with it.
async fn open_log(
    options: &Options,
    position: Option<Bytes>,
    stalled: &Arc<watch::Sender<bool>>,
) -> Result<LogStore> {
    let position = position.map(decode_position).transpose().map_err(Error::position)?;
    let is_forced = options.force_new_cluster.is_some();
    let mut wal = wal::Options::new(&options.wal_dir, options.cluster_id, options.member_id.0);
    wal.vote_copy = Some(options.vote_copy.clone());
    wal.has_begun = options.has_begun;
    wal.stored = position.as_ref().and_then(|(applied, _)| *applied).map(id_out);
    wal.segment_bytes = options.segment_bytes;
    wal.disk = options.disk.clone();
    wal.events = options.events.clone();
    wal.stall = options.stall;
    wal.stalled = stalled.clone();
    wal.space_is_tight = options.space_is_tight.clone();
    wal.is_only_copy = !is_forced && is_sole_voter(options, &wal, position)?;
    let opened = tasks::spawn_blocking(move || LogStore::open(wal))
        .await
        .map_err(|error| Error::Stopped { fault: Some(error.to_string()) })?;
    let log = opened?;
    for finding in log.wal().findings() {
        tracing::warn!(%finding, "the write-ahead log was torn or damaged: continuing with its intact part");
    }
    if let Some(doubt) = log.doubt().filter(|_| is_forced) {
        tracing::warn!("--force-new-cluster: continuing although {}", doubt::describe(doubt));
        let ended = log.limit_doubt(None).await;
        ended.map_err(|error| Error::io("--force-new-cluster: the log", error))?;
    }
    Ok(log)
}

/// Returns true if neither the store at `position` nor the copy of the memberships names another voter.
fn is_sole_voter(
    options: &Options,
    wal: &wal::Options,
    position: Option<AppliedState>,
) -> Result<bool> {
    let copy = doubt::copy::decode(wal::saved_memberships(wal)?);
    // The store may be older than a change.
    if copy.is_none() && !options.known_peers.is_empty() {
        return Ok(false);
    }
    let mut memberships = copy.unwrap_or_default();
    if let Some((applied, membership)) = position {
        memberships.commit(applied, &membership);
    }
    let voters = memberships.voters();
    if voters.is_empty() {
        return Ok(options.known_peers.is_empty());
    }
    Ok(voters.into_keys().eq([options.member_id]))
}

/// Returns the status of a node that has only opened its log.
fn first_status(log: &LogStore) -> Status {
    let findings = log.wal().findings().iter();
    Status {
        running: true,
        doubt: log.doubt().map(doubt::describe),
        log_findings: findings.map(ToString::to_string).collect(),
        ..Status::default()
    }
}

/// Writes the first membership to a log that has lost it, as in a power cut during the first start. With a
/// vote, openraft would wait for a leader forever. Without one, it would campaign in spite of a doubt.
/// The entry is the same on all founders, and no evidence of today's voters; see [`doubt`].
async fn restore_first_entry(log: &LogStore, bootstrap: Option<&[Member]>) -> Result<()> {
    let has_begun = log.voted_term() > 0 || log.doubt().is_some();
    let Some(members) = bootstrap.filter(|_| has_begun && log.last().is_none()) else {
        return Ok(());
    };
    let nodes: BTreeMap<MemberId, PeerNode> = members.iter().map(|m| (m.id, m.node())).collect();
    let membership = Membership::new(vec![nodes.keys().copied().collect()], nodes)
        .map_err(|error| Error::Membership(error.to_string()))?;
    let written = log.write(log_id(0, 0), EntryPayload::Membership(membership)).await;
    written.map_err(|error| Error::io("write the first entry of the log", error))
}

/// Writes the first membership. Every member of a new cluster writes the same one.
async fn initialize(context: &NodeContext, members: &[Member]) -> Result<()> {
    if let Some(learner) = members.iter().find(|member| !member.voter) {
        let what = format!("a new cluster cannot begin with learner {:x}", learner.id);
        return Err(Error::Membership(what));
    }
    let nodes: BTreeMap<MemberId, PeerNode> = members.iter().map(|m| (m.id, m.node())).collect();
    match context.raft().initialize(nodes).await {
        // The log is not empty: this is a restart.
        Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
        Err(RaftError::APIError(error)) => Err(Error::Membership(error.to_string())),
        Err(RaftError::Fatal(fatal)) => Err(Error::Stopped { fault: Some(fatal.to_string()) }),
    }
}
