//! Notices that the source cluster has another history than the copy, for example after a restore.
//!
//! A revision never goes back. So an answer of the source cluster's majority that is below a revision that
//! this member knew before the question proves a divergence. The proof goes into the log and stays: later
//! writes would raise the revision again and hide it. From then on the cluster copies nothing and serves no
//! data.

use std::sync::atomic::Ordering;

use kvd_api::pb::etcdserverpb::ResponseHeader;
use kvd_api::pb::kvdcommandpb::AmendFollowState;
use kvd_api::pb::kvdcommandpb::command::Request;

use super::Migration;
use super::steps::failed;
use crate::error::{Error, Result};

/// The end of the text of each divergence.
pub(super) const REMEDY: &str = "begin again with empty data directories";

/// Returns the divergence that the log or this member knows, while the source cluster owns the data.
pub(super) fn known(migration: &Migration) -> Option<String> {
    if !migration.following.owner().is_source() {
        return None;
    }
    let logged = migration.following.state().divergence;
    [logged, migration.notes.divergence.lock().clone()]
        .into_iter()
        .find(|text| !text.is_empty())
}

/// Refuses a request after a divergence.
///
/// Errors: [`Error::Refused`] with the proof.
pub(super) fn check(migration: &Migration) -> Result<()> {
    known(migration).map_or(Ok(()), |proof| Err(failed(proof)))
}

/// Returns the revision that the source cluster must have in the answer to a question that is sent now.
pub(super) fn floor(migration: &Migration) -> i64 {
    let answered = migration.notes.revision.load(Ordering::Acquire);
    migration.member.store.current_revision().max(answered)
}

/// Checks the header of a linearizable answer against the [`floor`] from before its question.
///
/// Errors: [`Error::Refused`] if it is from another cluster, or proves a divergence.
pub(super) async fn check_answer(
    migration: &Migration,
    header: &ResponseHeader,
    floor: i64,
) -> Result<()> {
    if header.cluster_id != migration.following.state().cluster_id {
        return Err(failed(
            "the endpoints of --follow belong to another cluster than before",
        ));
    }
    let revision = header.revision;
    if revision >= floor {
        return Ok(());
    }
    let proof =
        format!("the old cluster went back from revision {floor} to {revision}: it was restored");
    Err(record(migration, &proof).await)
}

/// Records a divergence. Returns the error for the request that has found it.
pub(super) async fn record(migration: &Migration, proof: &str) -> Error {
    let divergence = format!("{proof}; {REMEDY}");
    if known(migration).is_none() && migration.following.owner().is_source() {
        tracing::error!("{divergence}");
        divergence.clone_into(&mut migration.notes.divergence.lock());
        let amendment = AmendFollowState {
            divergence: divergence.clone(),
            finish: false,
        };
        if let Err(error) = migration
            .member
            .propose(Request::AmendFollowState(amendment))
            .await
        {
            tracing::warn!(%error, "the log does not have the divergence; only this member refuses clients");
        }
    }
    failed(divergence)
}
