//! The point at which `--force-new-cluster` forked a new cluster from a backup history.
//!
//! The surviving member may have been behind the backup. The old history is then the last copy of the later
//! writes.

use std::fmt;

const PREFIX: &str = "forced=";

/// How much of the old cluster's history the surviving member had when it was forced into a new cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fork {
    /// The surviving member's revision, before the recovery increased it.
    pub revision: i64,
    /// The log index of the last upload that is recorded in the survivor's log. Needed for 0.11.0.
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
}

impl fmt::Display for Fork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{},{}", self.revision, self.last_upload_index)
    }
}
