//! Syncs directories.

use std::fs::{self, File};
use std::io;
use std::path::Path;

/// Makes the names in `dir` durable.
///
/// Errors: that of opening it. That of the sync names the file system, because some network and shared
/// folders cannot sync a directory.
pub fn sync(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all().map_err(|error| {
        let file_system = file_system_of(dir).unwrap_or_else(|| "unknown".to_owned());
        let text = format!(
            "cannot sync the directory {} (fsync, file system {file_system}): {error}; check the disk, or \
             use a file system that can sync directories, such as ext4 or xfs",
            dir.display()
        );
        io::Error::new(error.kind(), text)
    })
}

/// Returns the type and the mount point of the file system that holds `dir`.
fn file_system_of(dir: &Path) -> Option<String> {
    let dir = dir.canonicalize().ok()?;
    let mounts = fs::read_to_string("/proc/self/mounts").ok()?;
    let mounts = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        Some((fields.next()?.replace("\\040", " "), fields.next()?))
    });
    // Of several mounts at one point, this takes the last, which hides the others.
    let (point, kind) = mounts
        .filter(|(point, _)| dir.starts_with(point))
        .max_by_key(|(point, _)| point.len())?;
    Some(format!("{kind} at {point}"))
}
