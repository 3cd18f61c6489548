//! Bugs that the simulation plants in its own process, to show that its checks find them.
//!
//! Without the feature `sim`, no bug can be planted.

use std::sync::OnceLock;

/// A deliberate bug, which tests enable to check that they detect it. With either of the first two, a member
/// [misjudges](crate::proposal::verdicts) a committed batch as lost and proposes it again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bug {
    /// A member overlooks its own batch among the applied entries, and considers it lost in the next term.
    OverlookedBatch,
    /// A member keeps waiting for a batch that an installed snapshot contains, and considers it lost in the
    /// next term.
    OverlookedSnapshot,
    /// A leader never closes the stream to a follower that blocks a purge of the log.
    EndlessStream,
    /// A member does not notice that its disk hangs.
    OverlookedHang,
    /// A member neither sends nor compares the incarnation of its data.
    IgnoredIncarnation,
}

static PLANTED: OnceLock<Bug> = OnceLock::new();

impl Bug {
    /// Enables this bug in all members of the process. Does nothing if a bug is already enabled.
    #[cfg(feature = "sim")]
    pub fn plant(self) {
        PLANTED.get_or_init(|| self);
    }

    pub(crate) fn is_planted(self) -> bool {
        cfg!(feature = "sim") && PLANTED.get() == Some(&self)
    }
}
