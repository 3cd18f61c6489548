//! The leader's part: fills the copy and keeps it up to date.
//!
//! A new leader continues at the revision that this cluster's log has. Two leaders do no harm, because each
//! step names the revision before it and is ignored if the copy has another one.

pub(crate) mod batches;
pub(crate) mod compaction;
pub(crate) mod continuity;
pub(crate) mod download;
pub(crate) mod lease_copy;
mod runs;
pub(crate) mod snapshot;
mod stand_ins;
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
use crate::divergence::Outcomes;
use crate::source::{SourceCluster, header_of};
use crate::steps::{advance_phase, failed, give_up, propose_copy, source_error};
use crate::{account, compare, direct_writes, divergence, fence, guard, held_leases, identity};

/// Pause after a failure.
const RETRY: Duration = Duration::from_millis(500);
/// Number of full batches that wait for the log. Above it, the watch is not read.
const BATCHES_MAX: usize = 4;
/// Time between two checks for a compaction of the source cluster.
const COMPACTION_INTERVAL: Duration = Duration::from_secs(5);
/// Time between two checks for changed users.
const USERS_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two questions to the member whose changes are copied.
const MONITOR_INTERVAL: Duration = Duration::from_millis(500);
/// Number of the state in which a new cluster follows for the first time. There was no fence before.
const FIRST_FOLLOWING: u64 = 2;

type Proposing<'a> = Pin<Box<dyn Future<Output = Result<bool>> + Send + 'a>>;

/// Copies whenever this member leads, until the task is aborted. Does nothing without `--follow`.
pub fn run(migration: Arc<Migration>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let Some(source) = &migration.source else {
            return std::future::pending().await;
        };
        if let Err(error) = download::clean(&migration) {
            tracing::warn!(%error, "cannot delete a leftover snapshot of the source cluster; it still \
                uses disk space");
        }
        tokio::select! {
            () = lead_in_each_term(&migration, source) => {}
            () = check_source(&migration, source) => {}
            () = direct_writes::run(&migration) => {}
            () = held_leases::run(&migration, source) => {}
        }
    })
}

/// Checks the password file, the endpoints and the fence on every member, because each forwards requests.
/// Never returns.
async fn check_source(migration: &Migration, source: &SourceCluster) {
    loop {
        sleep(USERS_INTERVAL).await;
        let state = migration.following.state();
        if state.phase() == Phase::None {
            for client in &source.unverified {
                account::reload_password(source, client).await;
            }
        } else if !state.is_finished {
            account::reload_password(source, &source.client).await;
        }
        if state.phase() == Phase::Following && divergence::known(migration).is_none() {
            let looking = async {
                fence::check_source_alarms(migration, source.nearest_member().await?.0).await
            };
            if let Err(error) = looking.await {
                migration.notes.is_source_full.store(false, Ordering::Relaxed);
                tracing::debug!(%error, "cannot check the alarms of the source cluster; trying again");
            }
        }
    }
}

async fn lead_in_each_term(migration: &Migration, source: &SourceCluster) {
    let mut status = migration.member.raft.subscribe();
    loop {
        let leads = status.wait_for(|status| status.role == Role::Leader).await;
        let Ok(term) = leads.map(|status| status.term) else {
            return;
        };
        tokio::select! {
            () = lead(migration, source) => {}
            _ = status.wait_for(|status| status.role != Role::Leader || status.term != term) => {}
        }
        migration.notes.obstacle.lock().clear();
        migration.member.metrics.follow_behind.set(0);
    }
}

/// Never returns by itself; [`run`] drops it when another member leads.
async fn lead(migration: &Migration, source: &SourceCluster) {
    let ending = async {
        while let Err(error) = abort_stalled_cutovers(migration, source).await {
            tracing::debug!(%error, "cannot abort a stalled cutover; trying again");
            sleep(RETRY).await;
        }
    };
    tokio::join!(ending, copy_unless_diverged(migration, source));
}

/// Runs the tasks of the copy, and ends them all at a divergence. Never returns.
async fn copy_unless_diverged(migration: &Migration, source: &SourceCluster) {
    loop {
        let diverged = async {
            while divergence::known(migration).is_none() {
                sleep(RETRY).await;
            }
        };
        tokio::select! {
            biased;
            () = diverged => {}
            () = run_tasks(migration, source) => {}
        }
        migration.notes.obstacle.lock().clear();
        // Only a cutover ends a divergence.
        while divergence::known(migration).is_some() {
            if let Err(error) = divergence::replicate(migration).await {
                tracing::debug!(%error, "cannot record in the Raft log that this cluster differs from \
                    the source cluster; trying again");
            }
            sleep(RETRY).await;
        }
    }
}

/// Copies keys, users and leases, and compares the result. Never returns.
async fn run_tasks(migration: &Migration, source: &SourceCluster) {
    let copying = async {
        loop {
            let Err(error) = run_phase(migration, source).await else {
                continue;
            };
            let reason = error.to_string();
            let before = std::mem::replace(&mut *migration.notes.obstacle.lock(), reason.clone());
            if reason != before {
                tracing::warn!(reason, "cannot follow the source cluster; trying again");
            }
            // After the first failure, another member of the source cluster probably answers.
            if !before.is_empty() {
                sleep(RETRY).await;
            }
        }
    };
    tokio::join!(
        copying,
        sync_users(migration, source),
        lease_copy::run(migration, source),
        compare::run(migration, source)
    );
}

/// Gives up cutovers whose member is silent, and lifts the fences of those that were given up. Writes wait
/// for this, so it does not depend on the copy. Returns only with an error.
async fn abort_stalled_cutovers(migration: &Migration, source: &SourceCluster) -> Result<()> {
    let mut states = migration.following.subscribe();
    migration.member.read_barrier().await?;
    // A cutover that a new leader finds has already waited for an election.
    let mut patience = Duration::ZERO;
    loop {
        let state = states.borrow_and_update().clone();
        match state.phase() {
            Phase::Fencing => {
                if timeout(patience, states.changed()).await.is_err() {
                    give_up(
                        migration,
                        state,
                        "the member that ran the cutover did not finish in time",
                    )
                    .await?;
                }
            }
            Phase::Lifting => {
                let (client, _) = source.nearest_member().await.map_err(source_error)?;
                fence::lift(migration, client, state.number).await?;
                advance_phase(migration, state, Phase::Following).await?;
            }
            // `migration` has the sender, so this cannot fail.
            _ => drop(states.changed().await),
        }
        patience = fence::FENCED_MAX;
    }
}

/// Does the work of the current phase. Returns when the phase may have changed.
async fn run_phase(migration: &Migration, source: &SourceCluster) -> Result<()> {
    migration.member.read_barrier().await?;
    let state = migration.following.state();
    let floor = divergence::floor(migration);
    if state.phase() == Phase::Open {
        guard::run(migration, source).await;
        return Ok(());
    }
    divergence::check(migration)?;
    if state.phase() == Phase::None {
        return begin(migration, source, state).await;
    }
    let (client, header) = source.nearest_member().await.map_err(source_error)?;
    divergence::check_answer(migration, &header, floor).await?;
    if state.phase() == Phase::Copying {
        snapshot::copy(migration, client, false).await?;
        // The users in the snapshot are as old as the copy took.
        users::sync(migration, source).await?;
        lease_copy::sync(migration, client).await?;
        let revision = migration.member.store.current_revision();
        tracing::info!(revision, "copied the source cluster; following its changes");
        migration.notes.obstacle.lock().clear();
        return advance_phase(migration, state, Phase::Following).await.map(drop);
    }
    tokio::select! {
        copied = copy_changes(migration, client) => copied,
        compacted = follow_compactions(migration, client) => compacted,
    }
}

/// Begins to follow, once every member can apply the steps.
async fn begin(
    migration: &Migration,
    source: &SourceCluster,
    mut state: FollowState,
) -> Result<()> {
    state.cluster_id = identity::choose_cluster(&source.unverified).await?;
    let mut level = lease_copy::LEVEL;
    for peer in members::statuses(&migration.member).await?.iter() {
        let name = &peer.member.name;
        match &peer.answer {
            Ok(answer) if answer.can_follow => level = level.min(answer.protocol_level),
            Ok(answer) => {
                let version = &answer.kvd_version;
                return Err(failed(format!("member {name:?} runs kvd {version}: update it first")));
            }
            Err(reason) => return Err(failed(format!("member {name:?}: {reason}"))),
        }
    }
    // An older member would raise a fence without the ID, which the others would not lift.
    if level == lease_copy::LEVEL {
        migration.member.require_level("a migration", level).await?;
        let random =
            datadir::identity::random().map_err(|error| Error::Internal(error.to_string()))?;
        state.id = u64::from_be_bytes(std::array::from_fn(|index| random[index]));
    }
    if advance_phase(migration, state, Phase::Copying).await? {
        Ok(())
    } else {
        Err(failed("this cluster has data of its own: --follow requires an empty cluster"))
    }
}

/// Copies each revision as it comes. Returns if the watch must begin again.
async fn copy_changes(migration: &Migration, client: &Client) -> Result<()> {
    let copied = migration.member.store.current_revision();
    // A watch could begin at the compacted revision, but old releases of etcd leave out its deletions.
    if is_compacted(client, copied).await? {
        return copy_snapshot(migration, client).await;
    }
    // The last copied revision comes again, and shows if the history is the same.
    let options = WatchOptions::new().from_key().revision(copied);
    let mut monitoring = pin!(monitor(migration, client));
    let mut watch = tokio::select! {
        watch = client.watch_fragments("", options) => match watch {
            Err(error) if error.is_compacted() => return copy_snapshot(migration, client).await,
            watch => watch.map_err(source_error)?,
        },
        silent = &mut monitoring => return silent,
    };
    let store = &migration.member.store;
    let mut waiting = Batches::after(copied);
    let mut repeated = Outcomes::default();
    // False while the rest of the last revision may still come.
    let mut is_whole = true;
    let mut proposing: Option<Proposing<'_>> = None;
    loop {
        if proposing.is_none() {
            if waiting.full() == 0 && waiting.needs_folding(store) {
                kvd_raft::let_others_run(|| waiting.fold(store))?;
            }
            if let Some(copy) = if is_whole { waiting.take() } else { waiting.take_full() } {
                proposing = Some(Box::pin(async move {
                    lease_copy::copy_attached(migration, client, &copy).await?;
                    propose_copy(migration, &copy).await
                }));
            }
        }
        let should_read =
            proposing.is_none() || waiting.full() < BATCHES_MAX && !waiting.needs_folding(store);
        tokio::select! {
            silent = &mut monitoring => return silent,
            fragment = watch.next(), if should_read => match fragment {
                Ok(mut fragment) => {
                    let is_copied = |it: &Event| it.kv.as_ref().is_some_and(|it| it.mod_revision <= copied);
                    let copied_count = fragment.events.partition_point(is_copied);
                    fragment.events.drain(..copied_count).for_each(|event| repeated.add(event));
                    is_whole = fragment.is_last;
                    if is_whole || !fragment.events.is_empty() {
                        divergence::check_events(migration, copied, std::mem::take(&mut repeated)).await?;
                    }
                    add(&mut waiting, fragment.events)?;
                }
                Err(error) if error.is_compacted() => return copy_snapshot(migration, client).await,
                // The next connection could lead to another cluster, so it begins with the checks.
                Err(error) => return Err(source_error(error)),
            },
            Some(is_next) = OptionFuture::from(proposing.as_mut()) => {
                proposing = None;
                if !is_next? {
                    return Ok(());
                }
            }
        }
    }
}

/// Asks a member for its revision again and again. Returns an error when it is silent or has lost its
/// majority, because its watch would then be silent, too.
async fn monitor(migration: &Migration, client: &Client) -> Result<()> {
    loop {
        sleep(MONITOR_INTERVAL).await;
        let floor = divergence::floor(migration);
        let header = header_of(client).await.map_err(source_error)?;
        divergence::check_answer(migration, &header, floor).await?;
        let behind = header.revision - migration.member.store.current_revision();
        migration.member.metrics.follow_behind.set(behind.max(0));
        migration.notes.obstacle.lock().clear();
    }
}

/// Copies a snapshot, because revisions were compacted before they were copied. If too much has changed, the
/// copy begins again, and clients wait.
async fn copy_snapshot(migration: &Migration, client: &Client) -> Result<()> {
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

/// Adds the next events.
///
/// Fails if a revision is missing.
fn add(waiting: &mut Batches, events: Vec<Event>) -> Result<()> {
    for event in events {
        let is_deletion = event.r#type == EventType::Delete as i32;
        let pair = event.kv.unwrap_or_default();
        let last = waiting.last();
        let next = pair.mod_revision;
        let revision = match next - last.main {
            // A revision that is copied already has no events here.
            0 => Revision::new(next, last.sub + 1),
            1 => Revision::new(next, 0),
            _ => {
                let what =
                    "the gap suggests a write to keys of the v2 API, which cannot be migrated";
                let last = last.main;
                return Err(failed(format!(
                    "the source cluster sent revision {next} after {last}: {what}"
                )));
            }
        };
        let pair =
            if is_deletion { runs::tombstone(pair.key) } else { pair.encode_to_vec().into() };
        waiting.add(RevKey::new(revision, is_deletion), pair);
    }
    Ok(())
}

/// Keeps users and roles up to date. It does not depend on the copy, which fails without an account.
async fn sync_users(migration: &Migration, source: &SourceCluster) {
    loop {
        sleep(USERS_INTERVAL).await;
        let state = migration.following.state();
        let has_users = state.number >= FIRST_FOLLOWING;
        if has_users
            && matches!(state.phase(), Phase::Copying | Phase::Following)
            && let Err(error) = users::sync(migration, source).await
        {
            tracing::debug!(%error, "users and roles could not be copied; trying again");
        }
    }
}

/// Follows compactions, and lifts late fences. Returns when there is nothing to follow.
async fn follow_compactions(migration: &Migration, client: &Client) -> Result<()> {
    let mut states = migration.following.subscribe();
    loop {
        let ended = states.wait_for(|state| matches!(state.phase(), Phase::Copying | Phase::Open));
        if timeout(COMPACTION_INTERVAL, ended).await.is_ok() {
            return Ok(());
        }
        let state = migration.following.state();
        if state.phase() != Phase::Following {
            continue;
        }
        follow_compaction(migration, client).await?;
        if state.number > FIRST_FOLLOWING {
            // A member of the source cluster may have been slow to raise the alarm.
            fence::lift(migration, client, state.number).await?;
        }
    }
}
