//! Copies the source cluster's data and keeps the copy up to date. This runs on the leader.
//!
//! A new leader resumes from this cluster's current revision. Overlapping leaders are harmless, because each
//! batch specifies the revision that it follows, and is ignored if the copy is at a different one.

pub(crate) mod batches;
pub(crate) mod compaction;
pub(crate) mod continuity;
pub(crate) mod download;
pub(crate) mod lease_copy;
mod placeholders;
mod runs;
pub(crate) mod snapshot;
pub(crate) mod users;

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use kvd_api::pb::kvdcommandpb::FollowState;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_api::pb::mvccpb::Event;
use kvd_client::{Client, EventType, WatchOptions};
use kvd_member::cluster::members;
use kvd_mvcc::{RevKey, Revision};
use kvd_raft::Role;
use kvd_state::datadir;
use kvd_state::error::{Error, Result};
use prost::Message;
use tokio::time::{sleep, timeout};

use self::batches::Batches;
use self::compaction::{follow_compaction, is_compacted};
use crate::Migration;
use crate::divergence::RevisionEffects;
use crate::source::{SourceCluster, fetch_header};
use crate::steps::{abort_cutover, advance_phase, failed, propose_copy, source_error};
use crate::{
    account, compare, direct_writes, divergence, fence, guard, held_leases, identity, replacement,
};

/// The pause before a failed step is retried, and between checks for a divergence.
const RETRY_PAUSE: Duration = Duration::from_millis(500);
/// Reading from the watch pauses while this many full batches are waiting to be proposed.
const QUEUED_BATCHES_MAX: usize = 4;
/// The interval between checks for a compaction of the source cluster.
const COMPACTION_CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between checks for changed users. The password file and the source's alarms are checked
/// equally often.
const USER_SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// How often the watched source member is polled to check that it is healthy.
const MONITOR_INTERVAL: Duration = Duration::from_millis(500);
/// The value of `FollowState::number` when a new cluster first enters the following phase. A cutover, and
/// thus a fence, is only possible at a higher number.
const FIRST_FOLLOWING_STATE_NUMBER: u64 = 2;

type PendingProposal<'a> = Pin<Box<dyn Future<Output = Result<bool>> + Send + 'a>>;

/// Runs the migration's background tasks until it is aborted. The source's data is copied only while this
/// member is the leader. Does nothing without `--follow`.
pub fn run(migration: Arc<Migration>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let Some(source) = &migration.source else {
            return std::future::pending().await;
        };
        if let Err(error) = download::remove_leftovers(&migration) {
            tracing::warn!(%error, "cannot delete a leftover snapshot of the source cluster; it still \
                uses disk space");
        }
        tokio::select! {
            () = run_whenever_leader(&migration, source) => {}
            () = poll_password_and_alarms(&migration, source) => {}
            () = direct_writes::run(&migration) => {}
            () = held_leases::run(&migration, source) => {}
        }
    })
}

/// Periodically reloads the password file, and checks the source's ID and alarms. Every member runs this,
/// because every member forwards requests to the source. Never returns.
async fn poll_password_and_alarms(migration: &Migration, source: &SourceCluster) {
    loop {
        sleep(USER_SYNC_INTERVAL).await;
        let state = migration.following.state();
        if state.phase() == Phase::None {
            for client in &source.unverified_clients {
                account::reload_password(source, client).await;
            }
        } else if !state.is_finished {
            account::reload_password(source, &source.client).await;
        }
        if state.phase() == Phase::Following && divergence::detected(migration).is_none() {
            let answer = source.first_responding_member().await;
            replacement::record(migration, replacement::find(migration, source, &answer));
            let alarm_check = async { fence::check_source_alarms(migration, answer?.0).await };
            if let Err(error) = alarm_check.await {
                migration.local_state.is_source_full.store(false, Ordering::Relaxed);
                tracing::debug!(%error, "cannot check the alarms of the source cluster; trying again");
            }
        } else {
            replacement::record(migration, None);
        }
    }
}

async fn run_whenever_leader(migration: &Migration, source: &SourceCluster) {
    let mut status = migration.member.raft.subscribe();
    loop {
        let leadership = status.wait_for(|status| status.role == Role::Leader).await;
        let Ok(term) = leadership.map(|status| status.term) else {
            return;
        };
        tokio::select! {
            () = run_leader_tasks(migration, source) => {}
            _ = status.wait_for(|status| status.role != Role::Leader || status.term != term) => {}
        }
        migration.local_state.blocker.lock().clear();
        migration.member.metrics.follow_behind.set(0);
    }
}

/// Runs the leader's tasks. Never returns, but is dropped when this member loses leadership.
async fn run_leader_tasks(migration: &Migration, source: &SourceCluster) {
    let abort_stalled = async {
        while let Err(error) = abort_stalled_cutovers(migration, source).await {
            tracing::debug!(%error, "cannot abort a stalled cutover; trying again");
            sleep(RETRY_PAUSE).await;
        }
    };
    tokio::join!(abort_stalled, copy_unless_diverged(migration, source));
}

/// Runs the copy tasks, and suspends them while the clusters have diverged. Never returns.
async fn copy_unless_diverged(migration: &Migration, source: &SourceCluster) {
    loop {
        let wait_for_divergence = async {
            while divergence::detected(migration).is_none() {
                sleep(RETRY_PAUSE).await;
            }
        };
        tokio::select! {
            biased;
            () = wait_for_divergence => {}
            () = run_copy_tasks(migration, source) => {}
        }
        migration.local_state.blocker.lock().clear();
        // Stay suspended until a forced cutover clears the divergence. Meanwhile, make sure that the
        // divergence is recorded in the Raft log.
        while divergence::detected(migration).is_some() {
            if let Err(error) = divergence::replicate(migration).await {
                tracing::debug!(%error, "cannot record in the Raft log that this cluster differs from \
                    the source cluster; trying again");
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Copies keys, users and leases, and periodically verifies the copy against the source. Never returns.
async fn run_copy_tasks(migration: &Migration, source: &SourceCluster) {
    let copy_loop = async {
        loop {
            let Err(error) = run_phase(migration, source).await else {
                continue;
            };
            let reason = error.to_string();
            let previous_reason =
                std::mem::replace(&mut *migration.local_state.blocker.lock(), reason.clone());
            if reason != previous_reason {
                tracing::warn!(reason, "cannot follow the source cluster; trying again");
            }
            // Retry the first failure immediately, because another source member will probably answer.
            if !previous_reason.is_empty() {
                sleep(RETRY_PAUSE).await;
            }
        }
    };
    tokio::join!(
        copy_loop,
        sync_users(migration, source),
        lease_copy::run(migration, source),
        compare::run(migration, source)
    );
}

/// Aborts cutovers that do not finish in time, and lifts the fences of aborted ones. Client writes are
/// blocked until then, so this runs independently of the copy. Returns only with an error.
async fn abort_stalled_cutovers(migration: &Migration, source: &SourceCluster) -> Result<()> {
    let mut state_updates = migration.following.subscribe();
    migration.member.read_barrier().await?;
    // A new leader aborts an unfinished cutover immediately, because writes have already waited through an
    // election.
    let mut wait_limit = Duration::ZERO;
    loop {
        let state = state_updates.borrow_and_update().clone();
        match state.phase() {
            Phase::Fencing => {
                if timeout(wait_limit, state_updates.changed()).await.is_err() {
                    abort_cutover(
                        migration,
                        state,
                        "the member that ran the cutover did not finish in time",
                    )
                    .await?;
                }
            }
            Phase::Lifting => {
                let (client, _) = source.first_responding_member().await.map_err(source_error)?;
                fence::lift(migration, client, state.number).await?;
                advance_phase(migration, state, Phase::Following).await?;
            }
            // Wait for the next state. This cannot fail, because `migration` keeps the channel's sender
            // alive.
            _ => drop(state_updates.changed().await),
        }
        wait_limit = fence::CUTOVER_TIMEOUT;
    }
}

/// Does the work of the current phase. Returns when the phase may have changed.
async fn run_phase(migration: &Migration, source: &SourceCluster) -> Result<()> {
    migration.member.read_barrier().await?;
    let state = migration.following.state();
    let revision_floor = divergence::revision_floor(migration);
    if state.phase() == Phase::Open {
        guard::run(migration, source).await;
        return Ok(());
    }
    divergence::check(migration)?;
    if state.phase() == Phase::None {
        return begin_migration(migration, source, state).await;
    }
    let (client, header) = source.first_responding_member().await.map_err(source_error)?;
    divergence::check_response_header(migration, &header, revision_floor).await?;
    if state.phase() == Phase::Copying {
        snapshot::copy(migration, client, false).await?;
        // Users may have changed while the snapshot was being copied.
        users::sync(migration, source).await?;
        lease_copy::sync(migration, client).await?;
        let revision = migration.member.store.current_revision();
        tracing::info!(revision, "copied the source cluster; following its changes");
        migration.local_state.blocker.lock().clear();
        return advance_phase(migration, state, Phase::Following).await.map(drop);
    }
    tokio::select! {
        copied = copy_changes(migration, client) => copied,
        compacted = follow_compactions(migration, client) => compacted,
    }
}

/// Starts the migration, after checking that every member supports its log entries.
async fn begin_migration(
    migration: &Migration,
    source: &SourceCluster,
    mut state: FollowState,
) -> Result<()> {
    state.cluster_id = identity::choose_cluster(&source.unverified_clients).await?;
    for peer in members::statuses(&migration.member).await?.iter() {
        if let Err(reason) = &peer.answer {
            return Err(failed(format!("member {:?}: {reason}", peer.member.name)));
        }
    }
    migration.member.require_level("a migration", lease_copy::LEASE_COPY_PROTOCOL_LEVEL).await?;
    let random_bytes =
        datadir::identity::random().map_err(|error| Error::Internal(error.to_string()))?;
    state.id = u64::from_be_bytes(std::array::from_fn(|index| random_bytes[index]));
    if advance_phase(migration, state, Phase::Copying).await? {
        Ok(())
    } else {
        Err(failed("this cluster has data of its own: --follow requires an empty cluster"))
    }
}

/// Watches the source and copies each new revision. Returns when the watch must be restarted.
async fn copy_changes(migration: &Migration, client: &Client) -> Result<()> {
    let copied_revision = migration.member.store.current_revision();
    // Do not watch from exactly the compacted revision, because old etcd releases omit its deletions.
    if is_compacted(client, copied_revision).await? {
        return resync_from_snapshot(migration, client).await;
    }
    // Start at the last copied revision, so that its events show whether the source has the same history.
    let options = WatchOptions::new().from_key().revision(copied_revision);
    let mut monitor = pin!(monitor_source_member(migration, client));
    let mut watch = tokio::select! {
        watch = client.watch_fragments("", options) => match watch {
            Err(error) if error.is_compacted() => return resync_from_snapshot(migration, client).await,
            watch => watch.map_err(source_error)?,
        },
        failure = &mut monitor => return failure,
    };
    let store = &migration.member.store;
    let mut batches = Batches::after(copied_revision);
    let mut already_copied = RevisionEffects::default();
    // False while more events of the last received revision may arrive in the next watch fragment.
    let mut is_revision_complete = true;
    let mut proposal: Option<PendingProposal<'_>> = None;
    loop {
        // Only one proposal is in flight. Events that arrive meanwhile accumulate into the next batch.
        if proposal.is_none() {
            if batches.full_batch_count() == 0 && batches.needs_encoding(store) {
                kvd_raft::run_blocking_in_place(|| batches.encode_deletions(store))?;
            }
            if let Some(copy) =
                if is_revision_complete { batches.take() } else { batches.take_full() }
            {
                proposal = Some(Box::pin(async move {
                    lease_copy::copy_referenced_leases(migration, client, &copy).await?;
                    propose_copy(migration, &copy).await
                }));
            }
        }
        // Pause the watch while too many batches wait, or while deletions must be run-length encoded.
        // Encoding reads the store, so the earlier batches must be applied first.
        let should_read = proposal.is_none()
            || batches.full_batch_count() < QUEUED_BATCHES_MAX && !batches.needs_encoding(store);
        tokio::select! {
            failure = &mut monitor => return failure,
            fragment = watch.next(), if should_read => match fragment {
                Ok(mut fragment) => {
                    let is_copied =
                        |it: &Event| it.kv.as_ref().is_some_and(|it| it.mod_revision <= copied_revision);
                    let copied_count = fragment.events.partition_point(is_copied);
                    fragment.events.drain(..copied_count).for_each(|event| already_copied.add(event));
                    is_revision_complete = fragment.is_last;
                    if is_revision_complete || !fragment.events.is_empty() {
                        let effects = std::mem::take(&mut already_copied);
                        divergence::check_events(migration, copied_revision, effects).await?;
                    }
                    add_events(&mut batches, fragment.events)?;
                }
                Err(error) if error.is_compacted() => return resync_from_snapshot(migration, client).await,
                // Do not reconnect here. A new connection could lead to another cluster, so the caller must
                // repeat its checks.
                Err(error) => return Err(source_error(error)),
            },
            Some(accepted) = OptionFuture::from(proposal.as_mut()) => {
                proposal = None;
                if !accepted? {
                    return Ok(());
                }
            }
        }
    }
}

/// Polls the watched member's revision. Fails if the member is unreachable or has lost its quorum, because
/// its watch would then stall without an error.
async fn monitor_source_member(migration: &Migration, client: &Client) -> Result<()> {
    loop {
        sleep(MONITOR_INTERVAL).await;
        let revision_floor = divergence::revision_floor(migration);
        let header = fetch_header(client).await.map_err(source_error)?;
        divergence::check_response_header(migration, &header, revision_floor).await?;
        let revisions_behind = header.revision - migration.member.store.current_revision();
        migration.member.metrics.follow_behind.set(revisions_behind.max(0));
        migration.local_state.blocker.lock().clear();
    }
}

/// Catches up from a snapshot, because the source has compacted revisions that were not copied. If too much
/// has changed, the cluster returns to the copying phase, and clients must wait.
async fn resync_from_snapshot(migration: &Migration, client: &Client) -> Result<()> {
    let state = migration.following.state();
    let revision = migration.member.store.current_revision();
    tracing::warn!(
        revision,
        "the source cluster has compacted revisions that were not copied yet: \
        copying a snapshot"
    );
    if snapshot::copy(migration, client, true).await? {
        Ok(())
    } else {
        advance_phase(migration, state, Phase::Copying).await.map(drop)
    }
}

/// Converts watch events to records, and appends them to the batches.
///
/// Fails if a revision is missing.
fn add_events(batches: &mut Batches, events: Vec<Event>) -> Result<()> {
    for event in events {
        let is_deletion = event.r#type == EventType::Delete as i32;
        let pair = event.kv.unwrap_or_default();
        let last_revision = batches.last();
        let event_revision = pair.mod_revision;
        let revision = match event_revision - last_revision.main {
            // Another event of the same revision. The caller has removed the events that were already copied.
            0 => Revision::new(event_revision, last_revision.sub + 1),
            1 => Revision::new(event_revision, 0),
            _ => {
                let hint =
                    "the gap suggests a write to keys of the v2 API, which cannot be migrated";
                let last_revision = last_revision.main;
                return Err(failed(format!(
                    "the source cluster sent revision {event_revision} after {last_revision}: {hint}"
                )));
            }
        };
        let pair =
            if is_deletion { runs::tombstone(pair.key) } else { pair.encode_to_vec().into() };
        batches.add(RevKey::new(revision, is_deletion), pair);
    }
    Ok(())
}

/// Keeps users and roles up to date. It runs separately from the key copy, so that it can make this cluster
/// refuse clients when the source rejects the account.
async fn sync_users(migration: &Migration, source: &SourceCluster) {
    loop {
        sleep(USER_SYNC_INTERVAL).await;
        let state = migration.following.state();
        let has_users = state.number >= FIRST_FOLLOWING_STATE_NUMBER;
        if has_users
            && matches!(state.phase(), Phase::Copying | Phase::Following)
            && let Err(error) = users::sync(migration, source).await
        {
            tracing::debug!(%error, "users and roles could not be copied; trying again");
        }
    }
}

/// Copies the source's compactions, and lifts the fences of aborted cutovers. Returns after a cutover, or
/// when the copy restarts.
async fn follow_compactions(migration: &Migration, client: &Client) -> Result<()> {
    let mut state_updates = migration.following.subscribe();
    loop {
        let following_ends =
            state_updates.wait_for(|state| matches!(state.phase(), Phase::Copying | Phase::Open));
        if timeout(COMPACTION_CHECK_INTERVAL, following_ends).await.is_ok() {
            return Ok(());
        }
        let state = migration.following.state();
        if state.phase() != Phase::Following {
            continue;
        }
        follow_compaction(migration, client).await?;
        if state.number > FIRST_FOLLOWING_STATE_NUMBER {
            // Lift old fences again: the alarm request of an aborted cutover may have reached the source only
            // after the abort tried to lift it.
            fence::lift(migration, client, state.number).await?;
        }
    }
}
