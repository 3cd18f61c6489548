//! Marks a data directory as unusable, so that a removed or outdated member cannot restart with it.

use std::sync::Arc;

use kvd_base::tasks;
use kvd_state::datadir::{identity, remedies};

use crate::replica::context::MemberContext;

/// Logs that this member was removed from the cluster, and records the removal in its data directory.
pub async fn removed(member: &Arc<MemberContext>) {
    tracing::warn!(
        local_member_id = format!("{:x}", member.member_id),
        data_dir = %member.config.data_dir.display(),
        remedy = remedies::save_removed(&member.config),
        "the member has been permanently removed from the cluster; the data-dir used by this \
         member must be moved away"
    );
    note_removal(member).await;
}

/// Marks the data directory as belonging to a removed member. A failure is only logged.
pub async fn note_removal(member: &Arc<MemberContext>) {
    let member = Arc::clone(member);
    match tasks::spawn_blocking(move || identity::mark_removed(&member.config)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::error!(%error, "the removal could not be recorded in the data directory")
        }
        Err(error) => {
            tracing::error!(%error, "the removal could not be recorded in the data directory")
        }
    }
}

/// Marks the data directory as unusable. Returns `reason`, which later starts will also report.
pub async fn retire(member: &Arc<MemberContext>, reason: String) -> String {
    let member = Arc::clone(member);
    tasks::spawn_blocking(move || {
        if let Err(error) = identity::mark_unusable(&member.config, &reason) {
            tracing::error!(%error, "cannot mark the data directory as unusable; do not use it again");
        }
        reason
    })
    .await
    .unwrap_or_else(|error| error.to_string())
}
