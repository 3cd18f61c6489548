//! The version gate: a command is proposed only when all members can apply it.
//!
//! The cluster's protocol level is in the replicated state. It rises when a member first needs a higher one,
//! and not with the upgrade itself. So a cluster that uses nothing new still takes members of the release
//! before. `cluster/protocol.rs` asks the members and proposes the new level.

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;

use super::context::MemberContext;
use crate::error::{Error, Result};
use crate::limits;
use crate::state::apply;

/// This member's requests for a higher level.
#[derive(Default)]
pub(crate) struct LevelRequests {
    /// True if this start of the member founds the cluster.
    pub(crate) is_founder: bool,
    /// The highest level that a command has needed. Each request notifies the receiver.
    pub(crate) wanted: watch::Sender<u32>,
    /// The reason why the last attempt to raise the level failed.
    pub(crate) obstacle: Mutex<Option<String>>,
}

impl LevelRequests {
    pub(crate) fn new(is_founder: bool) -> LevelRequests {
        LevelRequests {
            is_founder,
            ..LevelRequests::default()
        }
    }
}

impl MemberContext {
    /// Returns true if all members support `level`. Otherwise has the cluster try to reach it.
    pub(crate) fn request_level(&self, level: u32) -> bool {
        let is_reached = apply::protocol_level(&self.store) >= level;
        if !is_reached {
            let wanted = &self.level_requests.wanted;
            wanted.send_modify(|wanted| *wanted = level.max(*wanted));
        }
        is_reached
    }

    /// Waits a moment until all members support `level`, which the command `name` needs.
    ///
    /// Errors: [`Error::Refused`] with the member that is in the way.
    pub(crate) async fn require_level(&self, name: &str, level: u32) -> Result<()> {
        if self.request_level(level) {
            return Ok(());
        }
        let reached = self.wait_until(|| apply::protocol_level(&self.store) >= level);
        timeout(limits::LEVEL_WAIT, reached)
            .await
            .unwrap_or_else(|_| {
                let obstacle = self.level_requests.obstacle.lock().clone();
                let obstacle =
                    obstacle.unwrap_or_else(|| "the members did not answer in time".to_owned());
                Err(Error::Refused(format!(
                    "kvd: {name} needs protocol level {level} on all members: {obstacle}"
                )))
            })
    }
}
