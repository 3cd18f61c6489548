//! Detects that another cluster answers in place of the source, as after a restore with a new token.
//!
//! A restore that keeps the cluster ID is found by its revisions; see [`divergence`]. With another ID there
//! is nothing to compare, and no proof: DNS or a load balancer may lead to the wrong cluster for a while.
//! Each member therefore keeps its finding in memory, and drops it when the source answers again. After the
//! cutover, the finding lasts only while the other cluster answers.

use kvd_api::pb::etcdserverpb::ResponseHeader;
use kvd_client::Client;

use crate::source::SourceCluster;
use crate::{Migration, divergence};

/// The advice if the copy is complete, but `--follow` does not lead to the source cluster.
pub(crate) const ADVICE: &str =
    "If the source cluster still exists, correct --follow. If a new cluster has replaced it";

/// Describes the cluster that answers in place of the source, or returns `None` if there is none. `answer`
/// is the result of [`SourceCluster::first_responding_member`].
pub(crate) fn find(
    migration: &Migration,
    source: &SourceCluster,
    answer: &kvd_client::Result<(&Client, ResponseHeader)>,
) -> Option<String> {
    let source_id = migration.following.state().cluster_id;
    let other_id = match answer {
        // A proxy may reveal the ID only in its responses.
        Ok((_, header)) => Some(header.cluster_id).filter(|id| *id != source_id)?,
        // Before the cutover, require a majority: one wrong endpoint must not disable a standby whose source
        // is down, and one machine that is off must not hide a restore. Afterwards the finding only warns.
        Err(_) => {
            let other_ids = source.identity.other_cluster_ids();
            let is_majority = 2 * other_ids.len() > source.members.len();
            *other_ids
                .first()
                .filter(|_| is_majority || !migration.following.owner().is_source())?
        }
    };
    Some(format!(
        "the source cluster may have been restored with a new token: the address in --follow belongs to \
         another cluster, {other_id:x} instead of {source_id:x}"
    ))
}

/// Records the result of [`find`] before the cutover, and logs a new finding.
pub(crate) fn record(migration: &Migration, finding: Option<String>) {
    let previous = std::mem::replace(&mut *migration.local_state.replacement.lock(), finding);
    if previous.is_none()
        && let Some(message) = detected(migration)
    {
        tracing::error!("{message}");
    }
}

/// Returns the finding with its remedy. Returns `None` if there is none, or after the cutover.
pub(crate) fn detected(migration: &Migration) -> Option<String> {
    if !migration.following.owner().is_source() {
        return None;
    }
    let finding = migration.local_state.replacement.lock().clone()?;
    Some(format!("{finding}. {ADVICE}, {}", divergence::REMEDY))
}
