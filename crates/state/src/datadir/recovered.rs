//! The empty file `member/recovered`, which records a restore or a use of `--force-new-cluster`.
//!
//! Both keep the member's ID and drop data on purpose. If the old cluster comes back, its leader reports that
//! data as lost, and this file tells the member not to stop for it.

use std::path::Path;

use super::identity::{first_8_bytes, random, write_durably};
use crate::error::{Error, Result};

const FILE: &str = "recovered";

pub fn record(member_dir: &Path) -> Result<()> {
    write_durably(&member_dir.join(FILE), b"")
}

/// Returns a random number for an [incarnation](kvd_raft::Incarnation). It is never 0, which stands for no
/// recovery. Fails if the system's random number generator does.
pub fn draw_number() -> Result<u64> {
    let bytes = random().map_err(|error| Error::Internal(error.to_string()))?;
    Ok(first_8_bytes(&bytes).max(1))
}

pub fn is_recorded(member_dir: &Path) -> bool {
    member_dir.join(FILE).exists()
}
