//! Publishes a node's status, and periodically [purges](crate::log_store::purge) its log.
//!
//! Changes of leadership and membership are published at once. Everything else is read at intervals, so that
//! writing an entry does not wake the tasks that subscribe to the status.

use std::sync::Arc;
use std::time::Duration;

use kvd_base::ids::{LogIndex, MemberId, Term};
use openraft::Instant;
use openraft::RaftMetrics;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::Fatal;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;

use crate::adapter::type_config::TypeConfig;
use crate::context::NodeContext;
use crate::log_store::laggards::Laggards;
use crate::log_store::purge;
use crate::membership;
use crate::status::{Damage, Role, Status};
use crate::ticks::ticks;

/// Longest interval between two refreshes of the status.
const TICK: Duration = Duration::from_millis(100);

/// Keeps the status up to date and purges the log. Runs until openraft stops or the task is cancelled.
pub(crate) async fn watch(context: Arc<NodeContext>) {
    let mut changes = context.raft().server_metrics();
    let mut last_seen = changes.borrow_watched().clone();
    let mut ticks = ticks(TICK.min(context.options.heartbeat * 2));
    let mut signalled = LogIndex(0);
    let mut laggards = Laggards::default();
    loop {
        let running = tokio::select! {
            running = next_change(&context, &mut changes, &mut last_seen) => running,
            _ = ticks.tick() => {
                purge::check(&context, &mut laggards).await;
                true
            }
        };
        refresh(&context);
        context.status.send_if_modified(|status| {
            std::mem::replace(&mut signalled, status.applied_index) != status.applied_index
        });
        if !running || !context.status.borrow().running {
            return stopped(&context);
        }
    }
}

/// Waits until the leadership or the membership differs from `last_seen`. Returns false if openraft stops.
async fn next_change(
    context: &NodeContext,
    changes: &mut WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>,
    last_seen: &mut RaftServerMetrics<TypeConfig>,
) -> bool {
    loop {
        if changes.changed().await.is_err() {
            return false;
        }
        let metrics = changes.borrow_and_update();
        // Ignore this field in the comparison, because it changes with every message from the leader.
        last_seen.last_leader_contact = metrics.last_leader_contact;
        if *last_seen != *metrics {
            last_seen.clone_from(&metrics);
            break;
        }
    }
    // The caller builds the status from openraft's full metrics, so wait until they show the change too.
    // openraft publishes them a moment after the server metrics, possibly on another thread.
    let mut full = context.raft().metrics();
    let is_current = {
        let full = full.borrow_and_update();
        let server = changes.borrow_watched();
        full.current_leader == server.current_leader
            && full.membership_config.log_id() == server.membership_config.log_id()
    };
    is_current || full.changed().await.is_ok()
}

/// Publishes openraft's current state if it differs from the published one.
pub(crate) fn refresh(context: &NodeContext) {
    let fresh = current(context);
    let is_alone = fresh.voters == [context.options.member_id] && fresh.learners.is_empty();
    context.log.set_alone(is_alone);
    let leader = context.status.borrow().leader;
    context.status.send_if_modified(|status| {
        // Another task has already published a newer state.
        if fresh.term < status.term {
            return false;
        }
        // The apply task may have published something newer since `fresh` was read.
        let fresh = Status {
            applied_index: status.applied_index.max(fresh.applied_index),
            commit_index: status.commit_index.max(fresh.commit_index),
            last_index: status.last_index.max(fresh.last_index),
            fault: status.fault.clone().or(fresh.fault.clone()),
            removed: status.removed,
            outdated: status.outdated.clone(),
            doubt: status.doubt.clone(),
            log_findings: status.log_findings.clone(),
            damage: status.damage.or(fresh.damage),
            running: status.running && fresh.running,
            ..fresh.clone()
        };
        let changed = *status != fresh;
        *status = fresh;
        changed
    });
    if fresh.leader != leader {
        context.options.events.leader_changed(fresh.leader);
    }
}

fn stopped(context: &NodeContext) {
    context.status.send_modify(|status| {
        // openraft reports why it stopped, unless it panicked.
        if status.running && status.fault.is_none() {
            status.fault = Some(
                "consensus stopped unexpectedly; look for a panic in the member's log output"
                    .to_owned(),
            );
        }
        status.running = false;
        status.leader = None;
        status.role = Role::Follower;
    });
    if let Some(fault) = &context.status.borrow().fault {
        tracing::error!(fault, "this member has stopped");
    }
}

/// Builds a status from openraft's current metrics. Fields that openraft does not know are left empty.
pub(crate) fn current(context: &NodeContext) -> Status {
    let receiver = context.raft().metrics();
    let metrics: &RaftMetrics<TypeConfig> = &receiver.borrow_watched();
    let (voters, learners) = membership::split(metrics.membership_config.membership());
    let leader =
        metrics.current_leader.filter(|leader| is_live(context, metrics, *leader, &voters));
    let role = match metrics.state {
        ServerState::Leader if leader.is_some() => Role::Leader,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Leader | ServerState::Follower | ServerState::Shutdown => Role::Follower,
    };
    // Read the fault before checking the log for damage. The log records damage before it causes a fault, so
    // in this order a fault is never reported without its damage.
    let fault = fault(context, metrics);
    let damage = context.log.damage();
    Status {
        term: Term(metrics.current_term),
        leader,
        role,
        last_index: LogIndex(metrics.last_log_index.unwrap_or(0)),
        commit_index: index_or_zero(metrics.local_committed),
        applied_index: index_or_zero(metrics.last_applied),
        snapshot_index: index_or_zero(metrics.snapshot),
        purged_index: index_or_zero(metrics.purged),
        voters,
        learners,
        removed: false,
        outdated: None,
        doubt: None,
        log_findings: Vec::new(),
        damage: damage.as_ref().map(|_| Damage::Log),
        running: metrics.running_state.is_ok() && damage.is_none(),
        fault: damage.or(fault),
    }
}

fn index_or_zero(log_id: Option<crate::adapter::type_config::LogId>) -> LogIndex {
    LogIndex(log_id.map_or(0, |id| id.index))
}

/// Returns the reason why openraft stopped itself. Prefers the log's own error, which is more specific.
fn fault(context: &NodeContext, metrics: &RaftMetrics<TypeConfig>) -> Option<String> {
    match &metrics.running_state {
        Ok(()) | Err(Fatal::Stopped) => context.log.fault(),
        Err(fatal) => context.log.fault().or_else(|| Some(fatal.to_string())),
    }
}

/// Returns true if `leader` is still in office, as far as this member can tell. A leader must have heard from
/// a quorum, and a follower from the leader, within two election timeouts. Otherwise there is no leader, as
/// in etcd.
fn is_live(
    context: &NodeContext,
    metrics: &RaftMetrics<TypeConfig>,
    leader: MemberId,
    voters: &[MemberId],
) -> bool {
    // A sole voter is its own quorum, so there are no acknowledgements whose age could be checked.
    if voters == [context.options.member_id] && leader == context.options.member_id {
        return true;
    }
    let patience = 2 * context.options.election;
    if leader != context.options.member_id {
        return context.contact.age().is_some_and(|age| age < patience);
    }
    let mut unconfirmed = context.unconfirmed_since.lock();
    if let Some(at) = &metrics.last_quorum_acked {
        *unconfirmed = None;
        return at.elapsed() < patience;
    }
    // The voters may be lost between the election and their first acknowledgement.
    let term = Term(metrics.current_term);
    unconfirmed.take_if(|(earlier, _)| *earlier != term);
    let (_, since) = unconfirmed.get_or_insert_with(|| (term, std::time::Instant::now()));
    since.elapsed() < patience
}
