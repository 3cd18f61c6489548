//! Lists and starts a member's background tasks.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use kvd_api::error::WireError;
use kvd_api::pb::kvdcommandpb::SetClusterVersion;
use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_base::ids::{MemberId, Term};
use kvd_member::cluster::damage::{self, Monitor};
use kvd_member::cluster::lease::expiry_loop;
use kvd_member::cluster::removal::{removed, retire};
use kvd_member::cluster::{compactor, corruption, no_space, protocol};
use kvd_member::limits;
use kvd_member::replica::context::MemberContext;
use kvd_member::replica::shortage;
use kvd_raft::Role;
use kvd_state::apply::{self, STORAGE_VERSION};
use kvd_state::auth::Auth;
use kvd_state::datadir::damage::{Damage, DamageKind};
use kvd_state::datadir::identity;
use kvd_telemetry::metrics::SAMPLE_INTERVAL;
use tokio::task::JoinSet;

use crate::error::Error;
use crate::features::{Features, autopilot};
use crate::supervisor::{Ending, Supervisor};

/// Pause before retrying to set the cluster version, or rechecking a snapshot transfer.
const RETRY: Duration = Duration::from_millis(200);

pub(crate) fn start(
    supervisor: &Arc<Supervisor>,
    features: &Arc<Features>,
    monitor: &Arc<Monitor>,
) {
    let member = || Arc::clone(&features.member);
    for (name, task) in [
        ("raft status", watch_status(member(), Arc::clone(supervisor)).boxed()),
        ("lease expiry", expiry_loop::run(member())),
        ("compaction", compactor::run(member())),
        ("disk space", no_space::run(member())),
        ("shortage", shortage::run(member())),
        ("corruption check", corruption::periodic(member())),
        ("compaction check", corruption::compaction(member())),
        ("scrub", end_on_damage(supervisor, damage::scrub::run(Arc::clone(monitor)))),
        ("comparison", end_on_damage(supervisor, damage::compare::run(Arc::clone(monitor)))),
        ("record repair", damage::records::run(Arc::clone(monitor))),
        ("spare file", damage::keep_spare(member())),
        ("protocol level", protocol::run(member())),
        ("metrics history", record_metrics(member()).boxed()),
        ("token sweep", sweep_tokens(Arc::clone(&features.member.auth)).boxed()),
    ] {
        supervisor.start_core(name, task);
    }
    let autopilot = Arc::clone(&features.autopilot);
    supervisor.start_feature("autopilot", move || autopilot::run(Arc::clone(&autopilot)).boxed());
    let migration = Arc::clone(&features.migration);
    supervisor.start_feature("migration", move || kvd_migration::run(Arc::clone(&migration)));
    let features = Arc::clone(features);
    supervisor
        .start_feature("backup", move || back_up_while_complete(Arc::clone(&features)).boxed());
}

fn end_on_damage(
    supervisor: &Arc<Supervisor>,
    search: BoxFuture<'static, Damage>,
) -> BoxFuture<'static, ()> {
    let supervisor = Arc::clone(supervisor);
    search.map(move |damage| supervisor.end(Ending::Damaged(damage))).boxed()
}

/// Runs the continuous backup, but suspends it while a migration's copy is incomplete or the members' data
/// differs. Returns only if the backup task exits.
async fn back_up_while_complete(features: Arc<Features>) {
    let following = &features.migration.following;
    let store = &features.member.store;
    loop {
        store.set_backup_paused(!following.is_complete());
        following.wait_for_complete(true).await;
        store.set_backup_paused(false);
        // The waits below cannot fail, because the member keeps the channel's sender alive.
        let mut is_tied = features.member.tie.is_on.subscribe();
        drop(is_tied.wait_for(|is_tied| !is_tied).await);
        tokio::select! {
            () = Arc::clone(&features.backup).run() => return,
            () = following.wait_for_complete(false) => {}
            () = is_tied.wait_for(|is_tied| *is_tied).map(drop) => {}
        }
    }
}

/// Periodically adds a sample to the metrics history that the web UI plots.
async fn record_metrics(member: Arc<MemberContext>) {
    loop {
        member.record_metrics();
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
}

/// Removes expired tokens, so that they take no memory.
async fn sweep_tokens(auth: Arc<Auth>) {
    let mut ticks = tokio::time::interval(limits::TOKEN_SWEEP);
    loop {
        ticks.tick().await;
        auth.sweep();
    }
}

/// Follows Raft's status: stops the member on a fault or removal, logs leader changes, and sets the cluster
/// version once.
async fn watch_status(member: Arc<MemberContext>, supervisor: Arc<Supervisor>) {
    let mut status = member.node.status();
    let mut leader = None;
    let mut setting = JoinSet::new();
    loop {
        let now = status.borrow_and_update().clone();
        member.metrics.raft_status(&now, member.member_id);
        if let Some(fault) = &now.fault {
            return supervisor.end(match now.damage {
                Some(kvd_raft::Damage::Log) => Ending::Damaged(Damage::new(DamageKind::Log, fault)),
                Some(kvd_raft::Damage::Store) => {
                    let why = identity::contradicted(&member.config, member.member_id, fault);
                    Ending::Failed(retire(&member, why).await)
                }
                None => Ending::Failed(format!("consensus failed: {fault}")),
            });
        }
        if now.removed {
            removed(&member).await;
            return supervisor.end(Ending::Removed);
        }
        if let Some(lost) = &now.outdated {
            let why = identity::outdated(&member.config, member.member_id, lost);
            return supervisor.end(Ending::Failed(retire(&member, why).await));
        }
        // A member that is installing a snapshot gets no heartbeats, so do not report its leader as lost.
        let is_deaf = now.leader.is_none() && member.node.received_percent().is_some();
        if now.leader != leader && !is_deaf {
            member.metrics.v2.leads(now.leader);
            tracing::info!("{}", election(member.member_id, leader, now.leader, now.term));
            leader = now.leader;
            member.leaderless.note(leader.is_some());
        }
        let must_set = now.role == Role::Leader && apply::cluster_version(&member.store).is_none();
        while setting.try_join_next().is_some() {}
        if must_set && setting.is_empty() {
            // Use a separate task, because the proposal may take seconds and this loop must notice faults.
            setting.spawn(set_cluster_version(Arc::clone(&member)));
        }
        let changed = if is_deaf {
            // Use a timeout, because receiving the snapshot may finish without any change to the Raft status.
            tokio::time::timeout(RETRY, status.changed()).await.unwrap_or(Ok(()))
        } else {
            status.changed().await
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Describes a leader change in etcd's exact words (raft `node.go`), because scripts match them.
fn election(
    own_id: MemberId,
    before: Option<MemberId>,
    now: Option<MemberId>,
    term: Term,
) -> String {
    match (before, now) {
        (None, Some(now)) => format!("raft.node: {own_id:x} elected leader {now:x} at term {term}"),
        (Some(before), Some(now)) => {
            format!(
                "raft.node: {own_id:x} changed leader from {before:x} to {now:x} at term {term}"
            )
        }
        (before, None) => {
            let before = before.unwrap_or(MemberId::NONE);
            format!("raft.node: {own_id:x} lost leader {before:x} at term {term}")
        }
    }
}

/// Sets the cluster version. Gives up if this member no longer leads.
async fn set_cluster_version(member: Arc<MemberContext>) {
    while member.raft.is_leader() && apply::cluster_version(&member.store).is_none() {
        let version = STORAGE_VERSION.to_owned();
        let request = Request::SetClusterVersion(SetClusterVersion { version, backup: None });
        match member.propose(request).await {
            // A stopping member refuses all further proposals.
            Ok(_) | Err(Error::Wire(WireError::ServerStopped)) => return,
            Err(error) => {
                tracing::debug!(%error, "the cluster version could not be set; trying again");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}
