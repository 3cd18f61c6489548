//! The point at which `--force-new-cluster` has left a history.
//!
//! The survivor may have been behind the backup. That history is then the last copy of the later writes.

use std::fmt;

use crate::catalog::Catalog;
use crate::segment::Kind;

const PREFIX: &str = "forced=";

/// The part of its parent history that a forced cluster has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fork {
    /// The survivor's revision, before any bump.
    pub revision: i64,
    /// The log index of the last upload that the survivor's log has noted.
    pub noted_index: u64,
}

impl Fork {
    /// Reads the text of `Display`. Returns `None` for any other, such as the flags of a restore.
    pub fn parse(text: &[u8]) -> Option<Fork> {
        let numbers = str::from_utf8(text).ok()?.strip_prefix(PREFIX)?;
        let (revision, index) = numbers.split_once(',')?;
        Some(Fork { revision: revision.parse().ok()?, noted_index: index.parse().ok()? })
    }

    /// Returns true if the forced cluster is known to have all changes in `parent`. Revisions alone do not
    /// tell: users change without one, and the log of a deposed leader ends with other writes.
    pub(crate) fn has_all_of(&self, parent: &Catalog) -> bool {
        parent.last_revision() <= self.revision
            && parent
                .segments()
                .iter()
                .all(|it| it.segment.kind == Kind::Full || it.segment.index <= self.noted_index)
    }
}

impl fmt::Display for Fork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{},{}", self.revision, self.noted_index)
    }
}
