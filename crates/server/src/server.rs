//! Starts and stops one member, with its directories, log, store, tasks and services.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use kvd_api::error::WireError;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::{PublishMember, SetClusterVersion};
use kvd_raft::{Node, Role};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::{JoinHandle, JoinSet};

use crate::cluster::compactor;
use crate::cluster::corruption;
use crate::cluster::lease::{LeaseLink, expiry_loop};
use crate::cluster::members::Standings;
use crate::cluster::no_space;
use crate::cluster::removal::{outdated, removed};
use crate::config::Config;
use crate::datadir::directories;
use crate::datadir::identity::{self, Resolved};
use crate::datadir::log_location;
use crate::datadir::space::Space;
use crate::error::{Error, Result};
use crate::features::autopilot::{self, Autopilot};
use crate::features::backup;
use crate::features::migration::{self, PassedOn};
use crate::limits;
use crate::replica::budget::Budget;
use crate::replica::context::{MemberContext, Requests};
use crate::replica::leaderless::Leaderless;
use crate::replica::waiters::Waiters;
use crate::state::apply::{self, Alarms, Applier, Following, STORAGE_VERSION};
use crate::state::auth::Auth;
use crate::state::leases::Leases;
use crate::telemetry::audit::Audit;
use crate::telemetry::metrics::{self, Metrics};

/// Time between two tries to publish this member.
const PUBLISH_RETRY: Duration = Duration::from_millis(200);
/// Time between two warnings that no leader answers.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit for handing leadership over while stopping.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(2);
/// Time limit for writing the store back while stopping. The log has everything.
const CLOSE_DEADLINE: Duration = Duration::from_millis(1_000);

/// The reason why a member must stop.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Ending {
    /// A fault, with its description.
    Failed(String),
    /// The member was removed from the cluster.
    Removed,
}

/// A running member.
pub struct Server {
    member: Arc<MemberContext>,
    ended: watch::Receiver<Option<Ending>>,
    ends: Arc<watch::Sender<Option<Ending>>>,
    tasks: Mutex<Vec<JoinHandle<()>>>,
}

impl Server {
    /// Opens the data directory, recovers log and store, and joins consensus. The caller may serve
    /// peers at once ([`Server::node`]), and clients after [`Server::ready`].
    ///
    /// Errors: everything that prevents a start, with the file or flag to check.
    pub fn start(config: Config, metrics: Arc<Metrics>) -> BoxFuture<'static, Result<Server>> {
        Box::pin(Server::open(config, metrics))
    }

    async fn open(config: Config, metrics: Arc<Metrics>) -> Result<Server> {
        // The directories come before the identity, so they are durable if it exists.
        directories::prepare(&config)?;
        let (ended_sender, ended) = watch::channel(None);
        let ended_sender = Arc::new(ended_sender);
        let space = Space::new(&config.member_dir(), &config.wal_path());
        // The lock of the store keeps a second process out, so the store comes first.
        let (store, writer) = open_store(&config, &metrics, &ended_sender).await?;
        let Resolved {
            identity,
            bootstrap,
        } = identify(&config, &store)?;
        let waiters = Arc::new(Waiters::default());
        let (applied_sender, applied) = watch::channel(0);
        let alarms = Arc::new(Alarms::restore(&store)?);
        let following = Arc::new(Following::restore(&store, config.follow.is_some())?);
        migration::check_start(&config, &following, &store)?;
        let leases = Arc::new(Leases::restore(&store)?);
        let audit = Audit::open(&config.audit, Box::new(space.room_for_logs()))?;
        let auth = Arc::new(Auth::restore(&store, &config.auth)?);
        let applier = Applier::new(apply::ApplierParts {
            writer,
            store: store.clone(),
            alarms: Arc::clone(&alarms),
            following: Arc::clone(&following),
            leases: Arc::clone(&leases),
            auth: Arc::clone(&auth),
            answers: waiters.clone(),
            on_applied: Arc::new(move |index| {
                applied_sender.send_replace(index);
            }),
            metrics: Arc::clone(&metrics),
        });
        let options = raft_options(&config, &identity, &store, &waiters, &metrics, &space);
        let node = Node::start(options, applier, bootstrap).await?;
        log_location::record_start(&config);
        let member = Arc::new(MemberContext {
            requests: Requests::new(&node, applied, waiters, &metrics),
            budget: Budget::new(config.memory_limit, metrics::private_bytes),
            autopilot: Autopilot::new(config.autopilot.clone()),
            cluster_id: identity.cluster_id,
            member_id: identity.member_id,
            busiest: Arc::default(),
            scans: Default::default(),
            lease_link: LeaseLink::new(),
            standings: Standings::default(),
            backup: backup::Status::default(),
            leaderless: Leaderless::new(),
            changes: tokio::sync::Mutex::default(),
            config,
            store,
            node,
            alarms,
            following,
            passed_on: PassedOn::default(),
            leases,
            auth,
            audit,
            space,
            metrics,
        });
        check_at_start(&member).await?;
        let tasks = tasks(&member, Arc::clone(&ended_sender));
        Ok(Server {
            member,
            ended,
            ends: ended_sender,
            tasks: Mutex::new(tasks),
        })
    }

    /// The context that services share.
    pub fn member(&self) -> &Arc<MemberContext> {
        &self.member
    }

    /// Consensus. The peer port serves its `peer_service`.
    pub fn node(&self) -> &Node {
        &self.member.node
    }

    /// Waits until the cluster knows this member's name and URLs, and the member has its vote if it
    /// was added with one. The caller may then serve clients.
    pub fn ready(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.publish().await;
            self.vote().await;
        })
    }

    /// Waits until this member votes, if the member records say that it does.
    async fn vote(&self) {
        let mut status = self.member.subscribe_raft_status();
        let id = self.member.member_id;
        loop {
            let votes = status.borrow_and_update().voters.contains(&id);
            let record = apply::member(&self.member.store, id);
            // A damaged record must not prevent this member from serving.
            if votes || record.ok().flatten().is_none_or(|record| record.is_learner) {
                return;
            }
            let changed = tokio::time::timeout(PUBLISH_RETRY, status.changed()).await;
            if changed.is_ok_and(|changed| changed.is_err()) {
                return;
            }
        }
    }

    async fn publish(&self) {
        let config = &self.member.config;
        let mut last_logged = Instant::now();
        loop {
            match self.publish_once().await {
                Ok(()) => break,
                Err(error @ Error::Identity { .. }) => {
                    self.ends
                        .send_replace(Some(Ending::Failed(error.to_string())));
                    return std::future::pending().await;
                }
                // The log has the progress, and nothing is wrong.
                Err(_) if self.member.metrics.received_percent().is_some() => {
                    last_logged = Instant::now();
                }
                Err(error) if last_logged.elapsed() >= WAITING_LOG_INTERVAL => {
                    last_logged = Instant::now();
                    tracing::warn!(
                        %error,
                        leader = format!("{:x}", self.member.leader()),
                        "cannot publish this member yet: no quorum of the members answers; \
                         check that the others run and that --initial-cluster names them"
                    );
                }
                Err(error) => {
                    tracing::debug!(%error, "publishing this member failed; trying again")
                }
            }
            tokio::time::sleep(PUBLISH_RETRY).await;
        }
        // Clients must be able to read everything that was acknowledged before a restart.
        while let Err(error) = self.member.read_barrier().await {
            tracing::debug!(%error, "no read index yet");
            // The barrier of a stopping member fails at once, and this loop must yield to be
            // cancelled.
            tokio::time::sleep(PUBLISH_RETRY).await;
        }
        tracing::info!(
            local_member_id = format!("{:x}", self.member.member_id),
            name = config.name,
            "published local member to cluster through raft"
        );
    }

    /// Errors: [`Error::Identity`] if the data belongs to another member.
    async fn publish_once(&self) -> Result<()> {
        // After a crash the store may lack changes of the members that are in the log. The barrier
        // applies them.
        self.member.read_barrier().await?;
        let (member, config) = (&self.member, &self.member.config);
        identity::check_place(config, member.member_id, &apply::members(&member.store)?)?;
        let request = Request::PublishMember(PublishMember {
            member_id: member.member_id,
            name: config.name.clone(),
            client_urls: config.client_urls.clone(),
        });
        member.propose(request).await.map(drop)
    }

    /// Waits until the member must stop. Returns the reason.
    pub async fn ended(&self) -> Ending {
        let mut ended = self.ended.clone();
        match ended
            .wait_for(Option::is_some)
            .await
            .map(|reason| reason.clone())
        {
            Ok(Some(reason)) => reason,
            // The member is being dropped.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }

    /// Hands leadership over if this member leads and has other voters. Pending requests go on and
    /// are forwarded to the new leader.
    pub async fn hand_over(&self) {
        self.member.end_streams();
        let status = self.member.status();
        if status.role != Role::Leader || status.voters.len() < 2 {
            return;
        }
        let transfer = self.member.node.transfer_leadership(None);
        match tokio::time::timeout(TRANSFER_DEADLINE, transfer).await {
            Ok(Ok(leader)) => {
                tracing::info!(new_leader = format!("{leader:x}"), "leadership handed over");
            }
            Ok(Err(error)) => tracing::warn!(%error, "leadership could not be handed over"),
            Err(_) => tracing::warn!("no other member took leadership over in time"),
        }
    }

    /// Ends all watch streams, because they have no end of their own. Other requests go on.
    pub fn end_watches(&self) {
        self.member.store.stop_watches();
    }

    /// Stops consensus, writes the store back and closes the files.
    ///
    /// Errors: those of closing the log or the store. No acknowledged write is lost, because the
    /// log has it.
    pub fn stop(self) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            self.member.stop_accepting();
            for task in self.tasks.lock().drain(..) {
                task.abort();
            }
            stop_parts(&self.member).await
        })
    }
}

/// Compares this member's data with that of its peers, if the settings want it. Stops the member if
/// the data differs.
async fn check_at_start(member: &MemberContext) -> Result<()> {
    if member.config.initial_corrupt_check
        && let Err(error) = corruption::initial(member).await
    {
        stop_parts(member).await?;
        return Err(error);
    }
    Ok(())
}

/// Stops consensus and then closes the store, also if the log failed.
async fn stop_parts(member: &MemberContext) -> Result<()> {
    let stopped = member.node.shutdown().await;
    let store = member.store.clone();
    let closing = tokio::task::spawn_blocking(move || store.close());
    match tokio::time::timeout(CLOSE_DEADLINE, closing).await {
        Ok(closed) => {
            closed
                .map_err(|error| Error::Internal(format!("closing the store failed: {error}")))?;
        }
        Err(_) => tracing::warn!(
            "the store was not written back in time; the next start checks it and applies the \
             missing entries from the log"
        ),
    }
    Ok(stopped?)
}

/// Starts the background tasks.
fn tasks(
    member: &Arc<MemberContext>,
    ended: Arc<watch::Sender<Option<Ending>>>,
) -> Vec<JoinHandle<()>> {
    vec![
        tokio::spawn(compactor::run(Arc::clone(member))),
        tokio::spawn(autopilot::run(Arc::clone(member))),
        tokio::spawn(expiry_loop::run(Arc::clone(member))),
        tokio::spawn(migration::copy::run(Arc::clone(member))),
        tokio::spawn(no_space::run(Arc::clone(member))),
        tokio::spawn(corruption::periodic(Arc::clone(member))),
        tokio::spawn(corruption::compaction(Arc::clone(member))),
        tokio::spawn(backup::run(Arc::clone(member))),
        tokio::spawn(sweep_tokens(Arc::clone(member))),
        tokio::spawn(watch_status(Arc::clone(member), ended)),
    ]
}

/// Removes expired tokens, so that they take no memory.
async fn sweep_tokens(member: Arc<MemberContext>) {
    let mut ticks = tokio::time::interval(limits::TOKEN_SWEEP);
    loop {
        ticks.tick().await;
        member.auth.sweep();
    }
}

/// Follows Raft's status. Reports faults and changes of the leader, and sets the cluster version
/// once.
async fn watch_status(member: Arc<MemberContext>, ended: Arc<watch::Sender<Option<Ending>>>) {
    let mut status = member.node.status();
    let mut leader = None;
    let mut setting = JoinSet::new();
    loop {
        let now = status.borrow_and_update().clone();
        member.metrics.raft_status(&now, member.member_id);
        if let Some(fault) = &now.fault {
            ended.send_replace(Some(Ending::Failed(format!("consensus failed: {fault}"))));
            return;
        }
        if now.removed {
            removed(&member).await;
            ended.send_replace(Some(Ending::Removed));
            return;
        }
        if let Some(lost) = &now.outdated {
            let why = outdated(&member, lost).await;
            ended.send_replace(Some(Ending::Failed(why)));
            return;
        }
        // While a member installs the store of its leader, it does not hear the leader.
        let is_deaf = now.leader.is_none() && member.metrics.received_percent().is_some();
        if now.leader != leader && !is_deaf {
            member.metrics.v2.leads(now.leader.unwrap_or(0));
            tracing::info!(
                "{}",
                election(member.member_id, leader, now.leader, now.term)
            );
            leader = now.leader;
            member.leaderless.note(leader.is_some());
        }
        let must_set = now.role == Role::Leader && apply::cluster_version(&member.store).is_none();
        while setting.try_join_next().is_some() {}
        if must_set && setting.is_empty() {
            // A separate task, because the answer may take seconds and this loop must see faults.
            setting.spawn(set_cluster_version(Arc::clone(&member)));
        }
        let changed = match is_deaf {
            // The transfer may end without a further change.
            true => tokio::time::timeout(PUBLISH_RETRY, status.changed())
                .await
                .unwrap_or(Ok(())),
            false => status.changed().await,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Describes a change of the leader. The words are etcd's, because scripts count them (raft
/// `node.go`).
fn election(own_id: u64, before: Option<u64>, now: Option<u64>, term: u64) -> String {
    match (before, now) {
        (None, Some(now)) => format!("raft.node: {own_id:x} elected leader {now:x} at term {term}"),
        (Some(before), Some(now)) => {
            format!(
                "raft.node: {own_id:x} changed leader from {before:x} to {now:x} at term {term}"
            )
        }
        (before, None) => {
            let before = before.unwrap_or(0);
            format!("raft.node: {own_id:x} lost leader {before:x} at term {term}")
        }
    }
}

/// Sets the cluster version. Gives up if this member no longer leads.
async fn set_cluster_version(member: Arc<MemberContext>) {
    while member.is_leader() && apply::cluster_version(&member.store).is_none() {
        let version = STORAGE_VERSION.to_owned();
        let request = Request::SetClusterVersion(SetClusterVersion {
            version,
            backup: None,
        });
        match member.propose(request).await {
            // A stopping member refuses all further proposals.
            Ok(_) | Err(Error::Wire(WireError::ServerStopped)) => return,
            Err(error) => {
                tracing::debug!(%error, "the cluster version could not be set; trying again");
                tokio::time::sleep(PUBLISH_RETRY).await;
            }
        }
    }
}

/// Returns which member this is, and logs it.
///
/// Errors: those of [`identity::resolve`] and [`identity::check_place`].
fn identify(config: &Config, store: &kvd_mvcc::Store) -> Result<Resolved> {
    let resolved = identity::resolve(config, store.applied().is_none())?;
    let identity = &resolved.identity;
    identity::check_place(config, identity.member_id, &apply::members(store)?)?;
    tracing::info!(
        cluster_id = format!("{:x}", identity.cluster_id),
        local_member_id = format!("{:x}", identity.member_id),
        name = config.name,
        revision = store.current_revision(),
        fresh = resolved.bootstrap.is_some(),
        "starting a member"
    );
    Ok(resolved)
}

/// Opens the store, and defragments it if the settings want that. It reports flushes to `metrics` and
/// faults to `ended`.
///
/// Errors: those of the store; [`Error::Identity`] if the log of the store is missing.
async fn open_store(
    config: &Config,
    metrics: &Arc<Metrics>,
    ended: &Arc<watch::Sender<Option<Ending>>>,
) -> Result<(kvd_mvcc::Store, kvd_mvcc::Writer)> {
    let mut options = config.store.clone();
    options.is_backed_up = config.backup.is_some();
    let on_fault = Arc::clone(ended);
    options.on_fault = Some(Arc::new(move |fault| {
        on_fault.send_replace(Some(Ending::Failed(store_fault(fault))));
    }));
    let flushes = Arc::clone(metrics);
    options.on_flush = Some(Arc::new(move |_, took| {
        flushes.backend_commit.observe(took.as_secs_f64());
    }));
    let compactions = Arc::clone(metrics);
    options.on_compaction = Some(Arc::new(move |step| compactions.compacted(step)));
    let dir = config.member_dir().join("store");
    let opened = tokio::task::spawn_blocking(move || kvd_mvcc::open(&dir, options)).await;
    let opened =
        opened.map_err(|error| Error::Internal(format!("opening the store failed: {error}")));
    let (store, writer) = opened??;
    if let Ok(state) = apply::backup(&store) {
        // A compaction that waits for the backup goes on at once if the backup has everything.
        store.note_backup(state.index, state.revision);
    }
    log_location::check(config, store.applied().map(|position| position.index))?;
    directories::create(&[&config.wal_path()], false)?;
    defragment_at_start(config, &store).await?;
    Ok((store, writer))
}

/// Defragments the store if that frees at least `bootstrap_defrag_bytes`.
async fn defragment_at_start(config: &Config, store: &kvd_mvcc::Store) -> Result<()> {
    let (size, in_use) = (store.size(), store.size_in_use());
    let free = size.saturating_sub(in_use);
    if config.bootstrap_defrag_bytes == 0 {
        return Ok(());
    }
    if free < config.bootstrap_defrag_bytes {
        tracing::info!(
            size,
            in_use,
            threshold = config.bootstrap_defrag_bytes,
            "Skipping defragmentation: it would free less than the threshold"
        );
        return Ok(());
    }
    let store = store.clone();
    let done = tokio::task::spawn_blocking(move || store.defragment()).await;
    let done = done.map_err(|error| {
        Error::Internal(format!("defragmenting the store did not finish: {error}"))
    })??;
    tracing::info!(
        before = done.before,
        after = done.after,
        "defragmented the store"
    );
    Ok(())
}

/// Describes the fault of a store. The engines return the system's error as text.
fn store_fault(fault: &kvd_mvcc::Error) -> String {
    let fault = format!("the store failed: {fault}");
    if fault.contains("No space left on device") {
        return format!(
            "{fault}; nothing acknowledged is lost: free some space and start the member again"
        );
    }
    fault
}

fn raft_options(
    config: &Config,
    identity: &identity::Identity,
    store: &kvd_mvcc::Store,
    waiters: &Arc<Waiters>,
    metrics: &Arc<Metrics>,
    space: &Space,
) -> kvd_raft::Options {
    let failing = Arc::clone(waiters);
    let members = store.clone();
    kvd_raft::Options {
        member_id: identity.member_id,
        cluster_id: identity.cluster_id,
        wal_dir: config.wal_path(),
        snapshot_dir: config.member_dir().join("snap"),
        heartbeat: config.heartbeat_interval,
        election: config.election_timeout,
        pre_vote: config.pre_vote,
        snapshot_count: config.snapshot_count,
        catchup_entries: config.catchup_entries,
        segment_bytes: config.wal_segment_bytes,
        batch_commands_max: limits::BATCH_COMMANDS_MAX,
        batch_bytes_max: limits::BATCH_BYTES_MAX,
        inflight_max: limits::INFLIGHT_ENTRIES_MAX,
        queue_max: limits::PROPOSALS_MAX,
        on_failed: Arc::new(move |ids, failure| failing.fail(ids, failure)),
        purgeable_index: store.purgeable_index(),
        space_is_tight: space.is_tight(),
        force_new_cluster: config.force_new_cluster.then(|| kvd_raft::Member {
            id: identity.member_id,
            name: config.name.clone(),
            peer_urls: config.peer_urls.clone(),
            voter: true,
        }),
        is_removed: Arc::new(move |id| apply::is_removed(&members, id)),
        events: Arc::clone(metrics) as Arc<dyn kvd_raft::Events>,
        stall: config.wal_stall,
        disk: Arc::clone(&config.wal_disk),
        dialer: Arc::clone(&config.dialer),
    }
}
