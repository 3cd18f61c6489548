//! A tie: this member's data differs from that of others, and none has a majority.

use std::sync::atomic::AtomicBool;

use kvd_api::error::WireError;
use tokio::sync::watch;

/// This member's part in a tie. `cluster/damage/compare.rs` writes it.
#[derive(Default)]
pub struct Tie {
    /// True during a tie.
    pub is_on: watch::Sender<bool>,
    /// True if this member has checked its files since it noticed the tie.
    pub(crate) is_checked: AtomicBool,
}

impl Tie {
    /// Refuses a request for keys during a tie.
    ///
    /// Errors: [`WireError::CorruptCluster`].
    #[inline]
    pub fn check(&self) -> Result<(), WireError> {
        if *self.is_on.borrow() { Err(WireError::CorruptCluster) } else { Ok(()) }
    }
}
