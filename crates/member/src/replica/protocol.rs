//! The version gate: a command is proposed only when all members can apply it.
//!
//! The cluster's protocol level is part of the replicated state. Up to [`PREVIOUS_PROTOCOL_LEVEL`], it rises
//! when a member first needs a higher level. Above that, it rises only when the upgrade is finalized, so that
//! a rollback to the previous release stays possible until then. `cluster/protocol.rs` proposes the new
//! level.

use std::time::Duration;

use kvd_api::PREVIOUS_PROTOCOL_LEVEL;
use kvd_state::apply;
use kvd_state::error::{Error, Result};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::context::MemberContext;
use crate::limits;

/// Lets commands ask a background task to raise the cluster's protocol level (feature version).
pub(crate) struct LevelRequests {
    /// True on the first start of an initial member, even if the other members started long ago.
    pub(crate) is_founder: bool,
    started: Instant,
    /// The highest protocol level that a command has needed. Every request wakes the task that raises the
    /// level.
    pub(crate) wanted: watch::Sender<u32>,
    /// Why the last attempt to raise the cluster's protocol level failed.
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
    /// Returns the time until this member allows an upgrade to be finalized automatically, or `None` if
    /// automatic finalization is disabled.
    pub(crate) fn finalizes_in(&self) -> Option<Duration> {
        let uptime = self.level_requests.started.elapsed();
        Some(self.config.auto_finalize_after?.saturating_sub(uptime))
    }

    /// Returns true if the cluster's protocol level is at least `level`. Otherwise asks a background task to
    /// raise it, unless that would rule out a rollback to the previous release.
    pub fn request_level(&self, level: u32) -> bool {
        let is_reached = apply::protocol_level(&self.store) >= level;
        if !is_reached && level <= PREVIOUS_PROTOCOL_LEVEL {
            self.level_requests.wanted.send_modify(|wanted| *wanted = level.max(*wanted));
        }
        is_reached
    }

    /// Waits briefly for the cluster's protocol level to reach `level`. `name` is the command that needs it.
    /// Fails with [`Error::Refused`] if a member prevents that, or if an upgrade must be finalized first.
    pub async fn require_level(&self, name: &str, level: u32) -> Result<()> {
        if self.request_level(level) {
            return Ok(());
        }
        if level > PREVIOUS_PROTOCOL_LEVEL {
            return Err(Error::Refused(format!(
                "kvd: {name} is unavailable until the upgrade is finalized: see `kvctl upgrade status`"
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
