//! Tells recovered data from the data of the cluster before the recovery.
//!
//! `--force-new-cluster`, and a restore that reuses the token, keep the cluster ID. A member that was off
//! during the recovery could return, win an election with its longer log, and replace the recovered data. So
//! the data carries an [`Incarnation`]: a restore sets `restored`, and a forced start sets `forced`. Both
//! discard the log, so every member that joins inherits the numbers with a snapshot.
//!
//! A member [checks a sender](crate::SenderCheck) in this order:
//!
//! 1. The IDs.
//! 2. `restored`. A restore brings back IDs that the old cluster may have removed, so an old member must not
//!    tell a restored one that it was removed.
//! 3. The removal. The members that a forced start has expelled must learn of it, or they would keep
//!    accepting writes.
//! 4. `forced`, for the old members that the survivor has never known.
//!
//! A sender without an incarnation passes, unless the receiver is recovered and does not know it.
//!
//! A mismatch only refuses the sender. It never stops a member.

use std::sync::Arc;

pub use kvd_api::pb::kvdpeerpb::Incarnation;

/// Returns the incarnation of this member's data, or `None` if it has no history to defend yet. A snapshot
/// can change the result. Must not block.
pub type CurrentIncarnation = Arc<dyn Fn() -> Option<Incarnation> + Send + Sync>;

/// What a member knows about the source of its data. A part that either side lacks is not compared.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Provenance {
    /// See [`Options::origin`](crate::Options::origin).
    pub origin: Option<u64>,
    pub incarnation: Option<Incarnation>,
}

impl Provenance {
    /// Returns true if the data is known to come from a restore or a forced start.
    pub fn is_recovered(&self) -> bool {
        self.incarnation.is_some_and(|incarnation| incarnation != Incarnation::default())
    }

    /// Returns true if the two members were restored differently, or only one of them was restored.
    pub fn has_other_restore(&self, other: &Provenance) -> bool {
        if self.origin.zip(other.origin).is_some_and(|(ours, theirs)| ours != theirs) {
            return true;
        }
        let Some((ours, theirs)) = self.incarnation.zip(other.incarnation) else {
            return false;
        };
        // Needed for 0.11.0, whose kvutl may have restored some of the founders. It records the same hash,
        // but only as their origin.
        let is_same_hash = ours.restored == 0 && self.origin == Some(theirs.restored)
            || theirs.restored == 0 && other.origin == Some(ours.restored);
        ours.restored != theirs.restored && !is_same_hash
    }

    /// Returns true if a restore or a forced start separates the two members.
    pub fn differs_from(&self, other: &Provenance) -> bool {
        let incarnations = self.incarnation.zip(other.incarnation);
        self.has_other_restore(other)
            || incarnations.is_some_and(|(ours, theirs)| ours.forced != theirs.forced)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn provenance(origin: Option<u64>, restored: u64, forced: u64) -> Provenance {
        Provenance { origin, incarnation: Some(Incarnation { restored, forced }) }
    }

    #[test]
    fn only_a_recovery_separates_members() {
        let restored = provenance(Some(7), 7, 0);
        for (name, other, has_other_restore, differs) in [
            ("a joiner", provenance(None, 7, 0), false, false),
            ("a blank joiner", Provenance::default(), false, false),
            ("restored by 0.11.0", provenance(Some(7), 0, 0), false, false),
            ("an old joiner", provenance(None, 0, 0), true, true),
            ("an old founder", provenance(Some(0), 0, 0), true, true),
            ("a founder on 0.11.0", Provenance { origin: Some(0), incarnation: None }, true, true),
            ("another restore", provenance(None, 8, 0), true, true),
            ("forced since", provenance(Some(7), 7, 1), false, true),
        ] {
            for (ours, theirs) in [(restored, other), (other, restored)] {
                assert_eq!(ours.has_other_restore(&theirs), has_other_restore, "{name}");
                assert_eq!(ours.differs_from(&theirs), differs, "{name}");
            }
        }
    }
}
