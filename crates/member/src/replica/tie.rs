//! A tie: the members' data differs, and no version of it has a majority.

use std::sync::atomic::AtomicBool;

use kvd_api::error::WireError;
use tokio::sync::watch;

/// Whether this member's data differs from other members' with no majority to say which is right.
/// `cluster/damage/compare.rs` updates it.
#[derive(Default)]
pub struct Tie {
    /// True during a tie, when the member must not serve data.
    pub is_on: watch::Sender<bool>,
    /// True if this member has scrubbed its files without finding damage since the tie began.
    pub(crate) is_checked: AtomicBool,
}

impl Tie {
    /// Fails with [`WireError::CorruptCluster`] during a tie, when this member's data cannot be trusted.
    #[inline]
    pub fn check(&self) -> Result<(), WireError> {
        if *self.is_on.borrow() { Err(WireError::CorruptCluster) } else { Ok(()) }
    }
}
