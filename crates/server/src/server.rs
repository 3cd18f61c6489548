//! Starts and stops one member, and wires its features.

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use kvd_api::pb::kvdcommandpb::PublishMember;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_archiver::Backup;
use kvd_base::ids::{LogIndex, MemberId};
use kvd_base::tasks::spawn_blocking;
use kvd_member::cluster::damage::Monitor;
use kvd_member::cluster::{corruption, tokens};
use kvd_member::replica::context::MemberContext;
use kvd_raft::{Node, Role};
use kvd_state::apply;
use kvd_state::config::Config;
use kvd_state::datadir::damage::{self, Damage, DamageKind};
use kvd_state::datadir::{copied, identity};
use kvd_telemetry::metrics::Metrics;

use crate::error::{Error, Result, StartError};
use crate::features::autopilot::Autopilot;
use crate::features::{self, Features};
use crate::open::open;
use crate::supervisor::{Ending, Supervisor};
use crate::tasks;

/// Pause between attempts to write this member's name and client URLs to the log.
const PUBLISH_RETRY: Duration = Duration::from_millis(200);
/// How long a member that seems to be alone may take to elect itself and apply its log.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(3);
/// Minimum time between warnings that the member cannot reach a quorum at startup.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Time limit for handing leadership over while stopping.
const TRANSFER_DEADLINE: Duration = Duration::from_secs(2);
/// Time limit for the last report of the tokens in use, which a member without a quorum cannot make.
const REPORT_DEADLINE: Duration = Duration::from_millis(500);
/// Time limit for flushing the store at shutdown. Giving up is safe, because the log has every write.
const CLOSE_DEADLINE: Duration = Duration::from_millis(1_000);

/// A running member with its features and background tasks. The caller provides the sockets.
pub struct Server {
    member: Arc<MemberContext>,
    features: Arc<Features>,
    supervisor: Arc<Supervisor>,
}

fn refuse_separate_cluster(member: &MemberContext) -> Result<()> {
    let members = apply::members(&member.store)?;
    identity::refuse_separate_cluster(&member.config, member.member_id, &members)?;
    Ok(())
}

impl Server {
    /// Opens the data directory, recovers log and store, and joins consensus. The caller may serve
    /// peers at once ([`Server::node`]), and clients after [`Server::ready`].
    ///
    /// Errors specify the file or flag to check. After [`StartError::Damaged`], the caller must
    /// [repair](kvd_member::cluster::damage::repair) the member in a new process.
    pub fn start(
        config: Config,
        settings: features::Settings,
        metrics: Arc<Metrics>,
    ) -> BoxFuture<'static, Result<Server>> {
        Box::pin(async move {
            let supervisor = Supervisor::new(config.name.clone(), Arc::clone(&metrics));
            let migration = open(config.clone(), &settings, metrics, &supervisor)
                .await
                .map_err(|error| record_if_damage(&config, &supervisor, error))?;
            damage::record_start(&config)?;
            let member = Arc::clone(&migration.member);
            if copied::is_pending(&config) {
                copied::finish(&config)?;
            } else if member.node.has_repaired_log() {
                damage::count_finding(&config, DamageKind::Log);
            }
            let features = Arc::new(Features {
                backup: Backup::new(Arc::clone(&member), settings.backup),
                autopilot: Arc::new(Autopilot::new(Arc::clone(&member), settings.autopilot)),
                member: Arc::clone(&member),
                migration,
            });
            member.reporters.add(&features.migration);
            member.reporters.add(&features.backup);
            member.reporters.add(&features.autopilot);
            member.reporters.add(&supervisor);
            let monitor = Monitor::new(Arc::clone(&member));
            member.reporters.add(&monitor);
            // Refuse before the backup or a port sees the data, unless the log has to wait for other members.
            if refuse_separate_cluster(&member).is_err()
                && let Ok(Ok(_)) = tokio::time::timeout(REPLAY_TIMEOUT, member.read_barrier()).await
            {
                refuse_separate_cluster(&member)?;
            }
            check_at_start(&member).await?;
            tasks::start(&supervisor, &features, &monitor);
            Ok(Server { member, features, supervisor })
        })
    }

    pub fn member(&self) -> &Arc<MemberContext> {
        &self.member
    }

    pub fn features(&self) -> &Arc<Features> {
        &self.features
    }

    /// Returns the Raft node, whose `routes` the caller must serve on the peer port.
    pub fn node(&self) -> &Node {
        &self.member.node
    }

    /// Waits until this member has published its name and URLs to the cluster and, if it was added as a
    /// voter, until Raft counts its vote. The caller may then serve clients.
    pub fn ready(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.publish().await;
            self.vote().await;
            self.member.first_readiness.set_started();
            self.member.warn_if_alone();
        })
    }

    /// If this member was added as a voter, waits until Raft counts its vote.
    async fn vote(&self) {
        let mut status = self.member.raft.subscribe();
        let id = self.member.member_id;
        loop {
            let votes = status.borrow_and_update().voters.contains(&id);
            let record = apply::member(&self.member.store, id);
            // Do not wait if the member's own record is unreadable: that must not keep it from serving.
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
                Err(error @ Error::Start(StartError::Identity { .. })) => {
                    self.supervisor.end(Ending::Failed(error.to_string()));
                    return std::future::pending().await;
                }
                // The member is receiving a snapshot, whose progress is logged elsewhere, so do not warn.
                Err(_) if self.member.node.received_percent().is_some() => {
                    last_logged = Instant::now();
                }
                Err(error) if last_logged.elapsed() >= WAITING_LOG_INTERVAL => {
                    last_logged = Instant::now();
                    tracing::warn!(
                        %error,
                        leader = format!("{:x}", self.member.raft.leader().unwrap_or(MemberId::NONE)),
                        "cannot publish this member yet: no quorum is reachable, or it has not \
                         caught up; check that the other members are running and that \
                         --initial-cluster lists them"
                    );
                }
                Err(error) => {
                    tracing::debug!(%error, "cannot publish this member's name and URLs; trying again")
                }
            }
            tokio::time::sleep(PUBLISH_RETRY).await;
        }
        // Clients must be able to read everything that was acknowledged before a restart.
        while let Err(error) = self.member.read_barrier().await {
            tracing::debug!(%error, "waiting for the first linearizable read to succeed");
            // On a stopping member `read_barrier` fails at once, so without a sleep this loop would never
            // yield and could not be cancelled.
            tokio::time::sleep(PUBLISH_RETRY).await;
        }
        self.member.auth.tokens.set_caught_up();
        tracing::info!(
            local_member_id = format!("{:x}", self.member.member_id),
            name = config.name,
            "published local member to cluster through raft"
        );
    }

    /// Proposes this member's name and client URLs. Fails with [`StartError::Identity`] if the data belongs
    /// to another member.
    async fn publish_once(&self) -> Result<()> {
        // After a crash, the store may lack membership changes that are in the log. The barrier applies them.
        self.member.read_barrier().await?;
        let member = &self.member;
        let config = &self.member.config;
        identity::check_place(config, member.member_id, &apply::members(&member.store)?)?;
        refuse_separate_cluster(member)?;
        if !apply::has_started(&member.store, member.member_id) {
            // From now on, the peers take an empty log for a lost disk, so a power cut must not empty it.
            member.node.sync_log().await?;
        }
        let request = Request::PublishMember(PublishMember {
            member_id: member.member_id.0,
            name: config.name.clone(),
            client_urls: config.client_urls.clone(),
        });
        member.propose(request).await?;
        Ok(())
    }

    /// Waits until the member must stop, and returns the reason. If the reason is damaged data, that is
    /// already recorded on disk for the next start to repair.
    pub async fn ended(&self) -> Ending {
        let ending = self.supervisor.ended().await;
        if let Ending::Damaged(damage) = &ending
            && let Err(error) =
                damage::record(&self.member.config, damage, damage::Found::WhileServing, || {
                    self.member.status().purged_index == LogIndex(0)
                })
        {
            return Ending::Failed(error.to_string());
        }
        ending
    }

    /// Transfers leadership if this member leads and there is another voter.
    /// Pending requests continue, and are forwarded to the new leader.
    pub async fn hand_over(&self) {
        let status = self.member.status();
        let takes_part = status.running && status.outdated.is_none();
        if status.role != Role::Leader || status.voters.len() < 2 || !takes_part {
            if takes_part && status.role != Role::Leader {
                self.report_tokens().await;
            }
            return;
        }
        let transfer = self.member.node.transfer_leadership(None);
        match tokio::time::timeout(TRANSFER_DEADLINE, transfer).await {
            Ok(Ok(leader)) => {
                tracing::info!(new_leader = format!("{leader:x}"), "leadership handed over");
            }
            Ok(Err(error)) => tracing::warn!(%error, "leadership could not be handed over"),
            Err(_) => tracing::warn!("no other member took over leadership in time"),
        }
    }

    /// Reports the latest uses of tokens, which would otherwise be lost. A leader need not do that, because
    /// its successor grants every token a full lifetime.
    async fn report_tokens(&self) {
        self.member.auth.tokens.use_held(Instant::now());
        if tokio::time::timeout(REPORT_DEADLINE, tokens::report(&self.member)).await.is_err() {
            tracing::debug!("stopping without a last report of the tokens in use");
        }
    }

    /// Closes open-ended streams, which would otherwise keep their connections open. Other requests continue.
    pub fn end_streams(&self) {
        self.member.end_streams();
        self.member.store.stop_watches();
    }

    /// Stops consensus, flushes the store and closes the files. Fails if closing the log or the store fails,
    /// but no acknowledged write is lost, because the log has it.
    pub fn stop(self) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            self.member.stop_accepting();
            self.supervisor.stop();
            stop_parts(&self.member.node, self.member.store.clone()).await
        })
    }
}

/// If startup failed because of damage, records that on disk so that the next start repairs it. Returns the
/// error to report.
fn record_if_damage(config: &Config, supervisor: &Supervisor, error: Error) -> Error {
    let damage = match supervisor.ending() {
        // The store found the damage while the log was being replayed.
        Some(Ending::Damaged(damage)) => Some(damage),
        _ => Damage::of(&error),
    };
    let Some(damage) = damage else { return error };
    match damage::record(config, &damage, damage::Found::AtStart, || damage::has_whole_log(config))
    {
        Ok(()) => StartError::Damaged(damage.to_string()).into(),
        Err(error) => error,
    }
}

/// Runs the initial corruption check if it is enabled, and shuts consensus and the store down if it fails.
async fn check_at_start(member: &MemberContext) -> Result<()> {
    if member.config.initial_corrupt_check
        && let Err(error) = corruption::initial(member).await
    {
        stop_parts(&member.node, member.store.clone()).await?;
        return Err(error);
    }
    Ok(())
}

/// Stops consensus and then closes the store, even if stopping consensus failed.
async fn stop_parts(node: &kvd_raft::Node, store: kvd_mvcc::Store) -> Result<()> {
    let stopped = stop_consensus(node).await;
    let closing = spawn_blocking(move || store.close());
    match tokio::time::timeout(CLOSE_DEADLINE, closing).await {
        Ok(closed) => {
            closed
                .map_err(|error| Error::Internal(format!("closing the store failed: {error}")))?;
        }
        Err(_) => tracing::warn!(
            "the store was not flushed in time; the next start checks it and applies the \
             missing entries from the log"
        ),
    }
    stopped
}

/// Waits for consensus to stop and close the log, however slow the disk is, unless the disk hangs.
async fn stop_consensus(node: &kvd_raft::Node) -> Result<()> {
    let mut shutdown = pin!(node.shutdown());
    loop {
        if let Ok(stopped) = tokio::time::timeout(CLOSE_DEADLINE, &mut shutdown).await {
            return Ok(stopped?);
        }
        if let Some(call) = node.hung_call() {
            return Err(Error::Internal(format!(
                "the write-ahead log cannot be closed, because a write or sync of {} hangs. No \
                 acknowledged write is lost; check the disk before you start this member again",
                call.path.display()
            )));
        }
    }
}
