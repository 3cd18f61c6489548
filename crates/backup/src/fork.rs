//! The point at which `--force-new-cluster` forked a new cluster from a backup history.
//!
//! The surviving member may have been behind the backup. The old history is then the last copy of the later
//! writes.

use std::fmt;

use crate::catalog::Catalog;
use crate::segment::Kind;

const PREFIX: &str = "forced=";

/// How much of the old cluster's history the surviving member had when it was forced into a new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fork {
    /// The surviving member's revision, before the recovery increased it.
    pub revision: i64,
    /// The log index of the last upload that is recorded in the survivor's log.
    pub last_upload_index: u64,
}

impl Fork {
    /// Parses the `Display` format. Returns `None` for any other text, such as the flags recorded by a
    /// restore.
    pub fn parse(text: &[u8]) -> Option<Fork> {
        let numbers = str::from_utf8(text).ok()?.strip_prefix(PREFIX)?;
        let (revision, index) = numbers.split_once(',')?;
        Some(Fork { revision: revision.parse().ok()?, last_upload_index: index.parse().ok()? })
    }

    /// Returns true if the forked cluster certainly has every change in `parent`. Comparing revisions is not
    /// enough: user changes create no revision, and a deposed leader's log may end with different writes.
    pub(crate) fn includes_all_changes_of(&self, parent: &Catalog) -> bool {
        parent.last_revision() <= self.revision
            && parent.segments().iter().all(|it| {
                it.segment.kind == Kind::Full || it.segment.index <= self.last_upload_index
            })
    }
}

impl fmt::Display for Fork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{},{}", self.revision, self.last_upload_index)
    }
}
