//! Proposes the migration's steps to this cluster's log, and builds its errors.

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

/// The maximum number of retries when proposing a copied batch fails.
const RETRIES_MAX: usize = 10;
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// Builds an error whose `reason` is shown to the client or operator.
pub(crate) fn failed(reason: impl Into<String>) -> Error {
    Error::Refused(reason.into())
}

/// Describes a failed request to the source cluster for the operator.
pub(crate) fn source_error(error: kvd_client::Error) -> Error {
    if error.is_permission_denied() {
        return failed(
            "the source cluster has authentication on: give this cluster an account with the role root \
             there (--follow-user and --follow-password-file, or the certificate of such a user)",
        );
    }
    failed(format!("the source cluster: {error}"))
}

/// Returns the last revision that was copied from the source. Valid only after the cutover.
pub(crate) fn last_copied_revision(state: &FollowState) -> i64 {
    state.revision - state.skipped_revisions
}

/// Proposes a migration step to the Raft log. Returns false if the step was rejected because the migration's
/// state had changed in the meantime.
pub(crate) async fn propose_step(migration: &Migration, step: Step) -> Result<bool> {
    let step = Some(step);
    propose_follow(migration, Follow { step, ..Follow::default() }).await
}

/// Proposes a copied batch, with retries. Retrying is safe, because the batch specifies the revision that it
/// follows. Returns false if the copy is at a different revision, because another member is copying too.
pub(crate) async fn propose_copy(migration: &Migration, copy: &FollowCopy) -> Result<bool> {
    let last_revision = match copy.records.last() {
        Some(record) => RevKey::decode(&record.key)?.revision().main,
        None => copy.after,
    }
    .max(copy.compacted);
    let mut retry_count = 0;
    loop {
        match propose_step(migration, Step::Copy(copy.clone())).await {
            Ok(accepted) => {
                return Ok(accepted || migration.member.store.current_revision() == last_revision);
            }
            Err(error) if retry_count >= RETRIES_MAX => return Err(error),
            Err(_) => retry_count += 1,
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Like [`propose_step`], but takes the whole command, which can also carry leases.
pub(crate) async fn propose_follow(migration: &Migration, follow: Follow) -> Result<bool> {
    let reply = migration.member.propose(Request::Follow(follow)).await?;
    match reply.applied {
        Applied::Followed { accepted } => Ok(accepted),
        other => Err(Error::Internal(format!(
            "a migration step returned the unexpected result {other:?}"
        ))),
    }
}

/// Moves the migration from `state` to `phase`. Returns false if the state has changed in the meantime.
pub(crate) async fn advance_phase(
    migration: &Migration,
    state: FollowState,
    phase: Phase,
) -> Result<bool> {
    let next_state = FollowState { phase: phase.into(), number: state.number + 1, ..state };
    propose_step(migration, Step::State(next_state)).await
}

/// Compacts the copy at the source cluster's compacted revision.
pub(crate) async fn compact(migration: &Migration, compacted: i64) -> Result<()> {
    let copy = FollowCopy { compacted, ..FollowCopy::default() };
    propose_step(migration, Step::Copy(copy)).await.map(drop)
}

/// Aborts the cutover, and records `failure` as the reason. Does nothing if the migration has moved on from
/// `state`.
pub(crate) async fn abort_cutover(
    migration: &Migration,
    state: FollowState,
    failure: &str,
) -> Result<()> {
    let failure = failure.to_owned();
    advance_phase(migration, FollowState { failure, ..state }, Phase::Lifting).await.map(drop)
}
