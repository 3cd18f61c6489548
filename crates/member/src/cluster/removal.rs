//! Marks the data of a member that must not start with it again.

use std::sync::Arc;

use kvd_base::tasks;
use kvd_state::datadir::{identity, remedies};

use crate::replica::context::MemberContext;

/// Logs that this member was removed from the cluster, and marks its data.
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

/// Marks the data of a removed member. Logs a failure.
pub async fn note_removal(member: &Arc<MemberContext>) {
    let marking = Arc::clone(member);
    let marked = tasks::spawn_blocking(move || identity::mark_removed(&marking.config));
    match marked.await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => {
            tracing::error!(%error, "the removal could not be recorded in the data directory")
        }
        Err(error) => {
            tracing::error!(%error, "the removal could not be recorded in the data directory")
        }
    }
}

/// Marks the data of a member whose disk is an older copy. Returns a description with the remedy.
pub async fn outdated(member: &Arc<MemberContext>, lost: &str) -> String {
    let marking = Arc::clone(member);
    let lost = lost.to_owned();
    let marked = tasks::spawn_blocking(move || {
        let config = &marking.config;
        let what = identity::outdated(config, marking.member_id, &lost);
        if let Err(error) = identity::mark_unusable(config, &what) {
            tracing::error!(%error, "the outdated data could not be marked as such");
        }
        what
    });
    marked.await.unwrap_or_else(|error| error.to_string())
}
