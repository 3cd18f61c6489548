//! Steps of following in the log of this cluster, and the errors of an attempt.

use std::time::Duration;

use kvd_api::pb::kvdcommandpb::command::Request;
use kvd_api::pb::kvdcommandpb::follow::Step;
use kvd_api::pb::kvdcommandpb::follow_state::Phase;
use kvd_api::pb::kvdcommandpb::{Follow, FollowCopy, FollowState};
use kvd_mvcc::RevKey;
use kvd_state::apply::Applied;
use kvd_state::error::{Error, Result};
use tokio::time::sleep;

use crate::Migration;

/// Number of times that a batch of the copy is proposed again, and the pause before.
const TRIES: usize = 10;
const PAUSE: Duration = Duration::from_millis(200);

/// Makes the error of an attempt to follow.
pub(crate) fn failed(reason: impl Into<String>) -> Error {
    Error::Refused(reason.into())
}

/// Converts the error of a request to the source cluster.
pub(crate) fn source_error(error: kvd_client::Error) -> Error {
    if error.is_permission_denied() {
        return failed(
            "the source cluster has authentication on: give this cluster an account with the role root \
             there (--follow-user and --follow-password-file, or the certificate of such a user)",
        );
    }
    failed(format!("the source cluster: {error}"))
}

/// Returns the last revision of the source cluster in a cluster that has taken over.
pub(crate) fn last_copied(state: &FollowState) -> i64 {
    state.revision - state.skipped_revisions
}

/// Proposes a step. Returns false if it came too late.
pub(crate) async fn propose_step(migration: &Migration, step: Step) -> Result<bool> {
    let step = Some(step);
    propose_whole(migration, Follow { step, ..Follow::default() }).await
}

/// Proposes a batch of the copy until it is there. This may repeat it, because it names the revision before
/// it. Returns false if the copy has another revision, because another member copies, too.
pub(crate) async fn propose_copy(migration: &Migration, copy: &FollowCopy) -> Result<bool> {
    let last = match copy.records.last() {
        Some(record) => RevKey::decode(&record.key)?.revision().main,
        None => copy.after,
    }
    .max(copy.compacted);
    let mut tries = 0;
    loop {
        match propose_step(migration, Step::Copy(copy.clone())).await {
            Ok(accepted) => {
                return Ok(accepted || migration.member.store.current_revision() == last);
            }
            Err(error) if tries >= TRIES => return Err(error),
            Err(_) => tries += 1,
        }
        sleep(PAUSE).await;
    }
}

/// As [`propose_step`], with leases.
pub(crate) async fn propose_whole(migration: &Migration, follow: Follow) -> Result<bool> {
    let reply = migration.member.propose_as(None, Request::Follow(follow)).await?;
    match reply.applied {
        Applied::Followed { accepted } => Ok(accepted),
        other => Err(Error::Internal(format!(
            "a migration step returned the unexpected result {other:?}"
        ))),
    }
}

/// Goes from `state` to the next phase. Returns false if another member was faster.
pub(crate) async fn advance_phase(
    migration: &Migration,
    state: FollowState,
    phase: Phase,
) -> Result<bool> {
    let next = FollowState { phase: phase.into(), number: state.number + 1, ..state };
    propose_step(migration, Step::State(next)).await
}

/// Compacts the copy as the source cluster was.
pub(crate) async fn compact(migration: &Migration, compacted: i64) -> Result<()> {
    let copy = FollowCopy { compacted, ..FollowCopy::default() };
    propose_step(migration, Step::Copy(copy)).await.map(drop)
}

/// Gives up the cutover that `state` belongs to, unless it has ended.
pub(crate) async fn give_up(
    migration: &Migration,
    state: FollowState,
    failure: &str,
) -> Result<()> {
    let failure = failure.to_owned();
    advance_phase(migration, FollowState { failure, ..state }, Phase::Lifting).await.map(drop)
}
