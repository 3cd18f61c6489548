//! Reads files, syncs directories, and replaces files so that a power cut leaves the old or new content.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use crate::disk_calls::timed;

/// The end of the name of a file that is being written.
pub const PART: &str = ".part";

/// The need to sync the directory of a new file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NameSync {
    /// A member relies on the file.
    Required,
    /// A user has chosen the folder, which may be write-only or on a file system without that sync.
    IfPossible,
}

/// Reads a file, and retries once after an error, because one failed read does not establish damage.
pub fn read(path: &Path) -> io::Result<Vec<u8>> {
    fs::read(path).or_else(|_| fs::read(path))
}

/// Reads a file of UTF-8 as [`read`] does.
pub fn read_text(path: &Path) -> io::Result<String> {
    fs::read_to_string(path).or_else(|_| fs::read_to_string(path))
}

/// Durably replaces the file `path` by one with `bytes`. The umask applies to `mode`.
pub fn replace(path: &Path, mode: u32, bytes: &[u8]) -> io::Result<()> {
    replace_with(path, PART, mode, NameSync::Required, |file| file.write_all(bytes))
}

/// The same as [`replace`], with the content that `fill` writes. The incomplete file has `suffix`, and a
/// failure removes it.
///
/// Fails if `fill` fails, or on an I/O error.
pub fn replace_with(
    path: &Path,
    suffix: &str,
    mode: u32,
    name_sync: NameSync,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    let mut part = PathBuf::from(path);
    part.as_mut_os_string().push(suffix);
    // The file of an interrupted run would keep its mode.
    if part.is_file() {
        fs::remove_file(&part)?;
    }
    let mut file = File::options().write(true).create_new(true).mode(mode).open(&part)?;
    let written = fill(&mut file)
        .and_then(|()| timed(path, || file.sync_all()))
        .and_then(|()| rename(&part, path, name_sync));
    if written.is_err() {
        // The first error is the one to report.
        let _ = fs::remove_file(&part);
    }
    written
}

/// Gives the synced file `part` the durable name `path`.
pub fn rename(part: &Path, path: &Path, name_sync: NameSync) -> io::Result<()> {
    use ErrorKind::{InvalidInput, PermissionDenied, Unsupported};
    fs::rename(part, path)?;
    let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
    sync(dir.unwrap_or(Path::new("."))).or_else(|error| match (name_sync, error.kind()) {
        (NameSync::IfPossible, InvalidInput | PermissionDenied | Unsupported) => Ok(()),
        _ => Err(error),
    })
}

/// Makes the names in `dir` durable.
///
/// If the sync fails, the error names the file system, because some network and shared folders cannot
/// sync a directory.
pub fn sync(dir: &Path) -> io::Result<()> {
    let file = File::open(dir)?;
    timed(dir, || file.sync_all()).map_err(|error| {
        let file_system = match mount_of(dir) {
            Ok(Some(mount)) => format!("{} at {}", mount.kind, mount.point.display()),
            _ => "unknown".to_owned(),
        };
        let text = format!(
            "cannot sync the directory {} (fsync, file system {file_system}): {error}; check the disk, or \
             use a file system that can sync directories, such as ext4 or xfs",
            dir.display()
        );
        io::Error::new(error.kind(), text)
    })
}

/// A mounted file system.
#[derive(Debug)]
pub struct Mount {
    /// The directory at which it is mounted.
    pub point: PathBuf,
    /// Its type, such as `ext4`.
    pub kind: String,
}

/// Returns the file system that holds `path`, or would hold it once it is created. Returns `None` for the
/// root of a chroot, which is not listed as a mount.
///
/// Fails without Linux's `/proc`.
pub fn mount_of(path: &Path) -> io::Result<Option<Mount>> {
    let path = std::path::absolute(path)?;
    let existing = path.ancestors().find_map(|dir| dir.canonicalize().ok()).unwrap_or(path);
    let table = fs::read_to_string("/proc/self/mounts")?;
    let mounts = table.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        Some(Mount {
            point: fields.next()?.replace("\\040", " ").into(),
            kind: fields.next()?.to_owned(),
        })
    });
    // Of several mounts at one point, this takes the last, which hides the others.
    Ok(mounts
        .filter(|it| existing.starts_with(&it.point))
        .max_by_key(|it| it.point.as_os_str().len()))
}
