//! The version gate: a command is proposed only when all members can apply it.
//!
//! The cluster's protocol level is part of the replicated state. The leader raises it to
//! [`PREVIOUS_PROTOCOL_LEVEL`] as soon as all members respond. Above that, it rises only when the upgrade is
//! finalized, so that a rollback to the last release stays possible until then. `cluster/protocol.rs`
//! proposes the new level.

use std::time::Duration;

use kvd_api::PREVIOUS_PROTOCOL_LEVEL;
use kvd_api::health::member_name;
use kvd_base::ids::MemberId;
use kvd_state::apply;
use kvd_state::error::{Error, Result};
use tokio::time::timeout;

use super::context::MemberContext;
use crate::limits;

impl MemberContext {
    /// Returns the time until this member allows an upgrade to be finalized automatically, or `None` if
    /// automatic finalization is disabled.
    pub(crate) fn finalizes_in(&self) -> Option<Duration> {
        Some(self.config.auto_finalize_after?.saturating_sub(self.started.elapsed()))
    }

    /// Returns true if the cluster's protocol level is at least `level`.
    pub fn has_level(&self, level: u32) -> bool {
        apply::protocol_level(&self.store) >= level
    }

    /// Waits briefly for the cluster's protocol level to reach `level`. `name` is the command that needs it.
    /// Fails with [`Error::Refused`] if a member prevents that, or if an upgrade must be finalized first.
    pub async fn require_level(&self, name: &str, level: u32) -> Result<()> {
        if self.has_level(level) {
            return Ok(());
        }
        if level <= PREVIOUS_PROTOCOL_LEVEL {
            let reached = self.raft.wait_until(|| self.has_level(level));
            if let Ok(result) = timeout(limits::LEVEL_WAIT, reached).await {
                return result;
            }
            let unreached = self.unreached_members();
            let members = apply::members(&self.store)?;
            if let Some(missing) =
                members.iter().find(|member| unreached.contains(&MemberId(member.id)))
            {
                return Err(Error::Refused(format!(
                    "kvd: {name} needs protocol level {level} on all members: member {:?} did not \
                     answer; start or remove it",
                    member_name(missing)
                )));
            }
        }
        Err(Error::Refused(format!(
            "kvd: {name} is unavailable until the upgrade is finalized: see `kvctl upgrade status`"
        )))
    }
}
