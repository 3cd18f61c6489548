//! A tie: the members' data differs, and no version of it has a majority.

use std::sync::atomic::AtomicBool;

use kvd_api::error::WireError;
use tokio::sync::watch;

/// Whether this member's data differs from other members' with no majority to say which is right.
/// `cluster/damage/compare.rs` updates it.
#[derive(Default)]
pub struct Tie {
    /// True while the members' data differs and no version has a majority. The member must not serve data
    /// then.
    pub is_on: watch::Sender<bool>,
    /// True if this member has verified its files and found no damage since the members began to disagree.
    pub(crate) is_checked: AtomicBool,
}

impl Tie {
    /// Fails with [`WireError::CorruptCluster`] while the members' data differs and no version has a
    /// majority.
    #[inline]
    pub fn check(&self) -> Result<(), WireError> {
        if *self.is_on.borrow() { Err(WireError::CorruptCluster) } else { Ok(()) }
    }
}
