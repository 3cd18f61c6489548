//! The empty file `member/recovered`, which records a restore or a use of `--force-new-cluster`.
//!
//! Both keep the member's ID and drop data on purpose. If the old cluster comes back, its leader reports that
//! data as lost, and this file tells the member not to stop for it.

use std::path::Path;

use super::identity::write_durably;
use crate::error::Result;

const FILE: &str = "recovered";

pub fn record(member_dir: &Path) -> Result<()> {
    write_durably(&member_dir.join(FILE), b"")
}

pub fn is_recorded(member_dir: &Path) -> bool {
    member_dir.join(FILE).exists()
}
