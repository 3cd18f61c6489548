//! This member's role in Raft, and its progress in applying the log.

use kvd_api::error::WireError;
use kvd_base::ids::{LogIndex, MemberId};
use kvd_raft::{Node, Role, Status};
use kvd_state::error::Result;
use tokio::sync::watch;

/// Reads this member's Raft role and applied index without a round trip to the consensus thread.
pub struct RaftView {
    pub(crate) status: watch::Receiver<Status>,
    applied: watch::Receiver<LogIndex>,
}

impl RaftView {
    pub(crate) fn new(node: &Node, applied: watch::Receiver<LogIndex>) -> RaftView {
        RaftView { status: node.status(), applied }
    }

    pub fn subscribe(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    #[inline]
    pub fn leader(&self) -> Option<MemberId> {
        self.status.borrow().leader
    }

    #[inline]
    pub fn is_leader(&self) -> bool {
        self.status.borrow().role == Role::Leader
    }

    #[inline]
    pub fn is_learner(&self) -> bool {
        self.status.borrow().role == Role::Learner
    }

    #[inline]
    pub fn applied_index(&self) -> LogIndex {
        *self.applied.borrow()
    }

    /// Waits until this member has applied the log up to `index`. Fails if the member stops first.
    pub async fn wait_applied(&self, index: LogIndex) -> Result<()> {
        if *self.applied.borrow() >= index {
            return Ok(());
        }
        let mut applied = self.applied.clone();
        match applied.wait_for(|applied| *applied >= index).await {
            Ok(_) => Ok(()),
            Err(_) => Err(WireError::ServerStopped.into()),
        }
    }

    /// Waits until `is_reached` returns true, checking whenever entries are applied. Fails if the member
    /// stops first.
    pub async fn wait_until(&self, is_reached: impl Fn() -> bool) -> Result<()> {
        let mut applied = self.applied.clone();
        match applied.wait_for(|_| is_reached()).await {
            Ok(_) => Ok(()),
            Err(_) => Err(WireError::ServerStopped.into()),
        }
    }
}
