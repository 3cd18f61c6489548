//! This member's role in Raft, and its progress in applying the log.

use kvd_api::error::WireError;
use kvd_base::ids::{LogIndex, MemberId};
use kvd_raft::{Node, Role, Status};
use kvd_state::error::Result;
use tokio::sync::watch;

/// Reads the role and the progress without a message to the thread of consensus.
pub struct RaftView {
    pub(crate) status: watch::Receiver<Status>,
    /// The last log index that this member has applied.
    applied: watch::Receiver<LogIndex>,
}

impl RaftView {
    pub(crate) fn new(node: &Node, applied: watch::Receiver<LogIndex>) -> RaftView {
        RaftView { status: node.status(), applied }
    }

    /// Subscribes to Raft's status of this member.
    pub fn subscribe(&self) -> watch::Receiver<Status> {
        self.status.clone()
    }

    /// Returns the ID of the leader, or `None` if this member knows none.
    #[inline]
    pub fn leader(&self) -> Option<MemberId> {
        self.status.borrow().leader
    }

    /// Returns true if this member leads.
    #[inline]
    pub fn is_leader(&self) -> bool {
        self.status.borrow().role == Role::Leader
    }

    /// Returns true if this member is a learner, which has no vote.
    #[inline]
    pub fn is_learner(&self) -> bool {
        self.status.borrow().role == Role::Learner
    }

    /// Returns the last log index that this member has applied.
    #[inline]
    pub fn applied_index(&self) -> LogIndex {
        *self.applied.borrow()
    }

    /// Waits until this member has applied the log up to `index`.
    ///
    /// Errors: [`WireError::ServerStopped`] if the member stops first.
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

    /// Waits until `is_reached` returns true. It is asked after every step of applying the log.
    ///
    /// Errors: [`WireError::ServerStopped`] if the member stops first.
    pub async fn wait_until(&self, is_reached: impl Fn() -> bool) -> Result<()> {
        let mut applied = self.applied.clone();
        match applied.wait_for(|_| is_reached()).await {
            Ok(_) => Ok(()),
            Err(_) => Err(WireError::ServerStopped.into()),
        }
    }
}
