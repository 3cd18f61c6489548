//! Measures file systems, for all parts of a member.

use std::io;
use std::path::Path;

/// The space of a file system, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// `None` if it reports a size of 0, as ramfs and many FUSE drivers do.
    pub size: Option<u64>,
    /// `u64::MAX` without a size, because such a file system is not known to be full.
    pub free: u64,
}

impl DiskSpace {
    /// Measures the file system that holds `path`.
    ///
    /// Errors: those of `statvfs`.
    pub fn of(path: &Path) -> io::Result<DiskSpace> {
        let counts = rustix::fs::statvfs(path)?;
        let size = Some(counts.f_blocks.saturating_mul(counts.f_frsize)).filter(|size| *size > 0);
        let free = size.map_or(u64::MAX, |_| counts.f_bavail.saturating_mul(counts.f_frsize));
        Ok(DiskSpace { size, free })
    }
}
