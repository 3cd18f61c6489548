//! The version gate: a command is proposed only when all members can apply it.
//!
//! The cluster's protocol level is part of the replicated state. Up to [`ROLLBACK_LEVEL`], it rises when a
//! member first needs a higher level. Above that, it rises only when the upgrade is finalized, so that a
//! rollback to the previous release stays possible until then. `cluster/protocol.rs` proposes the new level.

use std::time::Duration;

use kvd_api::ROLLBACK_LEVEL;
use kvd_state::apply;
use kvd_state::error::{Error, Result};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::context::MemberContext;
use crate::limits;

/// Passes this member's need for a higher protocol level to the task that raises it.
pub(crate) struct LevelRequests {
    /// True on the first start of an initial member, even if the other members started long ago.
    pub(crate) is_founder: bool,
    started: Instant,
    /// The highest level that a command has needed. Each request notifies the receiver.
    pub(crate) wanted: watch::Sender<u32>,
    /// The reason why the last attempt to raise the level failed.
    pub(crate) obstacle: Mutex<Option<String>>,
}

impl LevelRequests {
    pub(crate) fn new(is_founder: bool) -> LevelRequests {
        LevelRequests {
            is_founder,
            started: Instant::now(),
            wanted: watch::Sender::default(),
            obstacle: Mutex::default(),
        }
    }
}

impl MemberContext {
    /// Returns the time until this member agrees to finalize an upgrade, or `None` if it waits for an
    /// operator.
    pub(crate) fn finalizes_in(&self) -> Option<Duration> {
        let uptime = self.level_requests.started.elapsed();
        Some(self.config.auto_finalize_after?.saturating_sub(uptime))
    }

    /// Returns true if the cluster has reached `level`. Otherwise asks a background task to raise it, unless
    /// that requires finalizing an upgrade.
    pub fn request_level(&self, level: u32) -> bool {
        let is_reached = apply::protocol_level(&self.store) >= level;
        if !is_reached && level <= ROLLBACK_LEVEL {
            self.level_requests.wanted.send_modify(|wanted| *wanted = level.max(*wanted));
        }
        is_reached
    }

    /// Waits briefly for the cluster to reach `level`, which the command `name` needs. Fails with
    /// [`Error::Refused`], naming the member that prevents it or the upgrade that must be finalized.
    pub async fn require_level(&self, name: &str, level: u32) -> Result<()> {
        if self.request_level(level) {
            return Ok(());
        }
        if level > ROLLBACK_LEVEL {
            return Err(Error::Refused(format!(
                "kvd: {name} needs a finalized upgrade: see kvctl upgrade status"
            )));
        }
        // Repeat the request, because an unreachable member may be about to come back.
        let reached = async {
            loop {
                let applied = self.raft.wait_until(|| apply::protocol_level(&self.store) >= level);
                if let Ok(result) = timeout(limits::MEMBER_STATUS_MAX_AGE, applied).await {
                    return result;
                }
                self.request_level(level);
            }
        };
        timeout(limits::LEVEL_WAIT, reached).await.unwrap_or_else(|_| {
            let obstacle = self
                .level_requests
                .obstacle
                .lock()
                .clone()
                .unwrap_or_else(|| "the members did not answer in time".to_owned());
            Err(Error::Refused(format!(
                "kvd: {name} needs protocol level {level} on all members: {obstacle}"
            )))
        })
    }
}
