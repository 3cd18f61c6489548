//! Guards the source cluster from the cutover until the migration is finished.
//!
//! Its fence is an alarm, and `alarm disarm` is a common reflex and part of many cron jobs. So the leader
//! raises the fence again, and reports the writes that slipped through. The fence does not stop renewals
//! either: a lease that is renewed there does not expire here, or its lock would get a second owner.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_api::pb::kvdcommandpb::{AmendFollowState, FollowState};
use kvd_client::Client;
use tokio::time::timeout;

use super::source::{ANSWER_WAIT, SourceCluster};
use super::steps::{failed, last_copied};
use super::{Migration, fence};
use crate::error::Result;
use crate::state::apply::Applied;

/// Time between two checks of the source cluster.
const INTERVAL: Duration = Duration::from_secs(1);

/// Guards the source cluster on the leader. Returns when this cluster is given back.
pub(super) async fn run(migration: &Migration, source: &SourceCluster) {
    let notes = &migration.notes;
    notes.obstacle.lock().clear();
    migration.member.metrics.follow_behind.set(0);
    let mut states = migration.following.subscribe();
    loop {
        let given_back = states.wait_for(|state| state.phase() != Phase::Open);
        if timeout(INTERVAL, given_back).await.is_ok() {
            notes.lost_writes.lock().clear();
            return;
        }
        let state = migration.following.state();
        if state.is_finished {
            notes.lost_writes.lock().clear();
            continue;
        }
        // A source cluster that does not answer was stopped, as it should be.
        let answer = source.nearest_member().await.ok();
        let answer = answer.filter(|(_, header)| header.cluster_id == state.cluster_id);
        notes
            .is_source_silent
            .store(answer.is_none(), Ordering::Relaxed);
        let Some((client, header)) = answer else {
            continue;
        };
        report_lost_writes(migration, last_copied(&state), header.revision);
        if state.keeps_fence
            && let Err(error) = keep_fence(migration, client, &state).await
        {
            tracing::warn!(%error, "cannot check the fence of the old cluster; trying again");
        }
    }
}

fn report_lost_writes(migration: &Migration, cutover: i64, revision: i64) {
    if revision <= cutover {
        return;
    }
    let first = cutover + 1;
    let loss = format!(
        "the old cluster took writes after the take-over, which are not here (its revisions {first} to \
         {revision}): stop its members"
    );
    let mut reported = migration.notes.lost_writes.lock();
    if *reported != loss {
        tracing::error!(revision, taken_over = cutover, "{loss}");
        *reported = loss;
    }
}

async fn keep_fence(migration: &Migration, client: &Client, state: &FollowState) -> Result<()> {
    if fence::is_up(migration, client).await? {
        return Ok(());
    }
    // The alarm may be gone because the migration was given back or finished a moment ago.
    migration.member.read_barrier().await?;
    let now = migration.following.state();
    if now.number == state.number && now.keeps_fence {
        tracing::warn!(
            "the fence of the old cluster was lifted: raising it again; `kvctl follow finish` ends this"
        );
        fence::raise(migration, client, state.number).await?;
    }
    Ok(())
}

/// Returns true if a lease that has run out here still has time at the fenced source cluster. The cutover
/// gave it its whole TTL here, so a client must have renewed it there since.
pub(super) async fn is_renewed_at_source(migration: &Migration, id: i64) -> bool {
    let is_guarded = migration.following.state().keeps_fence
        && !migration.notes.is_source_silent.load(Ordering::Relaxed);
    let Some(source) = migration.source.as_ref().filter(|_| is_guarded) else {
        return false;
    };
    let client = source.client.with_timeout(ANSWER_WAIT);
    client
        .lease_time_to_live(id, false)
        .await
        .is_ok_and(|answer| answer.ttl > 0)
}

/// Ends the migration: the cluster no longer keeps the fence up, and cannot be given back.
///
/// Errors: the cluster has not taken over, or a member is too old.
pub(crate) async fn finish(migration: &Migration) -> Result<()> {
    let amendment = AmendFollowState {
        finish: true,
        ..AmendFollowState::default()
    };
    match migration
        .member
        .propose(Request::AmendFollowState(amendment))
        .await?
        .applied
    {
        Applied::Followed { accepted: true } => Ok(()),
        _ => Err(failed("this cluster has not taken over")),
    }
}
