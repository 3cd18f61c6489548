//! Measures the size and free space of a file system. Other crates use it too.

use std::io;
use std::path::Path;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// `None` if the file system reports a size of 0, as ramfs and many FUSE drivers do.
    pub size: Option<u64>,
    /// `u64::MAX` if the size is unknown, so that such a file system never appears full.
    pub free: u64,
}

impl DiskSpace {
    pub fn of(path: &Path) -> io::Result<DiskSpace> {
        let counts = rustix::fs::statvfs(path)?;
        let size = Some(counts.f_blocks.saturating_mul(counts.f_frsize)).filter(|size| *size > 0);
        let free = size.map_or(u64::MAX, |_| counts.f_bavail.saturating_mul(counts.f_frsize));
        Ok(DiskSpace { size, free })
    }
}
