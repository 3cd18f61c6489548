//! Replaces a user's file, which several jobs may save at the same time.
//!
//! Each job writes its own `NAME.kvd-RANDOM.part`, and renames it when it is complete. The job holds a lock
//! on that file, so a file without a lock was left by a killed job. The next job in the folder removes it.

use std::fs::{self, File, TryLockError};
use std::hash::{BuildHasher as _, RandomState};
use std::io;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::directory::{self, NameSync, PART};

const MARKER: &str = ".kvd-";
const RANDOM_DIGITS: usize = 16;
/// The longest name that leaves room for the suffix, where a file system allows 255 bytes.
const NAME_BYTES_MAX: usize = 255 - MARKER.len() - RANDOM_DIGITS - PART.len();

/// An incomplete file that only its owner may read. Dropping it removes it.
#[derive(Debug)]
pub struct PartFile {
    /// The open file, which holds the lock.
    pub file: File,
    part: PathBuf,
    path: PathBuf,
}

impl PartFile {
    /// Creates the file that will replace `path`, and removes the leftovers of killed jobs in its folder.
    pub fn create(path: &Path) -> io::Result<PartFile> {
        let entries = fs::read_dir(Path::new(".").join(path).with_file_name("."));
        // The folder may be write-only, and a leftover may belong to another user.
        for entry in entries.into_iter().flatten().flatten() {
            let _ = remove_if_abandoned(&entry);
        }
        loop {
            let mut part = path.to_owned();
            if path.file_name().is_some_and(|name| name.len() > NAME_BYTES_MAX) {
                part.set_file_name("file");
            }
            let random = RandomState::new().hash_one(std::process::id());
            part.as_mut_os_string().push(format!("{MARKER}{random:0RANDOM_DIGITS$x}{PART}"));
            let file = File::options().write(true).create_new(true).mode(0o600).open(&part)?;
            // Until it is locked, another job may take the file for a leftover. On a file system without
            // locks, no job removes it.
            if !matches!(file.try_lock(), Err(TryLockError::WouldBlock)) && part.try_exists()? {
                return Ok(PartFile { file, part, path: path.to_owned() });
            }
        }
    }

    /// Syncs the file, and gives it its final name.
    pub fn persist(self) -> io::Result<()> {
        self.file.sync_all()?;
        directory::rename(&self.part, &self.path, NameSync::IfPossible)
    }
}

impl Drop for PartFile {
    fn drop(&mut self) {
        // If this fails, the file has been renamed, or the next job removes it.
        let _ = fs::remove_file(&self.part);
    }
}

fn remove_if_abandoned(entry: &fs::DirEntry) -> io::Result<()> {
    let name = entry.file_name().to_string_lossy().into_owned();
    let is_part = name.strip_suffix(PART).and_then(|stem| stem.rsplit_once(MARKER)).is_some_and(
        |(_, random)| random.len() == RANDOM_DIGITS && u64::from_str_radix(random, 16).is_ok(),
    );
    if is_part && entry.file_type()?.is_file() {
        // NFS locks only a file that is open for writing.
        let file = File::options().write(true).open(entry.path())?;
        file.try_lock()?;
        fs::remove_file(entry.path())?;
    }
    Ok(())
}
