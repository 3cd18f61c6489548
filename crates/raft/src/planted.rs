//! Bugs that the simulation plants in its own process, to show that its checks find them.
//!
//! Without the feature `sim`, no bug can be planted.

use std::sync::OnceLock;

/// A bug. The first two are wrong [verdicts](crate::proposal::verdicts), which make a member propose a
/// committed batch again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A member overlooks its batch among the applied entries, so the next term calls it lost.
    OverlookedBatch,
    /// A member keeps waiting after a snapshot that contains its batch, so the next term calls it lost.
    OverlookedSnapshot,
    /// A leader keeps the stream of a follower that holds back a purge.
    EndlessStream,
    /// A member does not notice that its disk hangs.
    OverlookedHang,
}

static PLANTED: OnceLock<Bug> = OnceLock::new();

impl Bug {
    /// Plants this bug in all members of the process, unless it has one.
    #[cfg(feature = "sim")]
    pub fn plant(self) {
        PLANTED.get_or_init(|| self);
    }

    pub(crate) fn is_planted(self) -> bool {
        cfg!(feature = "sim") && PLANTED.get() == Some(&self)
    }
}
