//! Reads a log without changing it, for tools that check or show it.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::disk::{Disk, DiskFile, DiskLock, RealDisk, read_up_to};
use crate::error::{ADVICE_DAMAGED, Error, Finding, Result};
use crate::options::Options;
use crate::record::{LogId, Record, Vote};
use crate::scan::Scan;
use crate::segment::segment_number;
use crate::votes::{Doubt, SavedVotes};

/// The content of a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Inspection {
    /// The last saved vote.
    pub vote: Option<Vote>,
    /// The last saved commit position.
    pub committed: Option<LogId>,
    /// The last purged entry.
    pub purged: Option<LogId>,
    /// The last entry, or the last purged entry if the log is empty.
    pub last: Option<LogId>,
    /// The segment files, in order.
    pub segments: Vec<PathBuf>,
    /// Number of entries.
    pub entries: u64,
    /// The damage found in the segments. If there is any, the other fields describe only the part of the log
    /// after the last damage.
    pub damage: Vec<Finding>,
    /// The vote files that are damaged or missing.
    pub damaged_votes: Vec<Finding>,
    /// Set if the log ends with a torn write: an incomplete frame with no evidence that it was ever synced.
    pub torn: Option<Finding>,
    /// The [`Doubt`] about lost entries that an earlier recovery saved.
    pub doubt: Option<Doubt>,
}

/// Returns true if `dir` contains at least one log segment.
///
/// Fails if the directory is missing or unreadable.
pub fn exists(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    let names = disk.list(dir)?;
    Ok(names.iter().any(|name| segment_number(name).is_some()))
}

/// Reads the log of a stopped member. Calls `visit` with each record, its file and its offset, in
/// the order in which they were written. Verifies every checksum.
///
/// Fails if [`examine`] does, or with [`Error::Corrupt`] at the first damage in a segment.
pub fn inspect(
    dir: &Path,
    cluster_id: u64,
    member_id: u64,
    visit: &mut dyn FnMut(&Path, u64, &Record),
) -> Result<Inspection> {
    let inspection = examine(Options::new(dir, cluster_id, member_id), visit)?;
    match inspection.damage.first() {
        Some(finding) => Err(finding.clone().into_error(ADVICE_DAMAGED)),
        None => Ok(inspection),
    }
}

/// Reads a log on the real disk like [`inspect`], but does not stop at damage. Lists every problem that
/// [`Wal::open`](super::Wal::open) would find with these `options`. Nothing is changed.
///
/// Fails if the log is in use, belongs to another member or cluster or has a newer format, and on I/O errors.
pub fn examine(
    mut options: Options,
    visit: &mut dyn FnMut(&Path, u64, &Record),
) -> Result<Inspection> {
    options.disk = Arc::new(ReadOnlyDisk);
    let _lock = lock(&options.dir)?;
    let saved_votes = SavedVotes::read(&options)?;
    let scan = Scan::read(&options, saved_votes.record, visit)?;
    let range = scan.log.range();
    let segments = scan.segments.iter();
    Ok(Inspection {
        vote: Vote::newest([saved_votes.record.and_then(|it| it.vote), scan.log.vote]),
        committed: scan.log.committed,
        purged: scan.log.purged,
        last: scan.log.last(),
        segments: segments.map(|(segment, _)| segment.path.clone()).collect(),
        entries: range.end - range.start,
        damage: scan.damage,
        damaged_votes: saved_votes.findings,
        torn: scan.torn,
        doubt: saved_votes.record.and_then(|it| it.doubt),
    })
}

/// Locks the log in `dir`. Returns `None` if there is no `LOCK` file.
fn lock(dir: &Path) -> Result<Option<File>> {
    let path = dir.join("LOCK");
    let file = match File::open(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file.map_err(|error| Error::io("open", &path, error))?,
    };
    match file.try_lock().map_err(io::Error::from) {
        Ok(()) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            Err(Error::Locked { dir: dir.to_owned() })
        }
        Err(error) => Err(Error::io("lock", &path, error)),
    }
}

/// The real disk, without permission to change anything.
#[derive(Debug)]
struct ReadOnlyDisk;

#[derive(Debug)]
struct ReadOnlyFile(File);

fn read_only_error<T>() -> io::Result<T> {
    Err(io::ErrorKind::ReadOnlyFilesystem.into())
}

impl Disk for ReadOnlyDisk {
    fn create_dir_all(&self, _: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn create(&self, _: &Path) -> io::Result<Arc<dyn DiskFile>> {
        read_only_error()
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(ReadOnlyFile(File::open(path)?)))
    }

    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn remove(&self, _: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        read_only_error()
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        RealDisk::default().list(dir)
    }

    fn lock(&self, _: &Path) -> io::Result<Box<dyn DiskLock>> {
        read_only_error()
    }
}

impl DiskFile for ReadOnlyFile {
    fn write_at(&self, _: &[u8], _: u64) -> io::Result<()> {
        read_only_error()
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        read_up_to(&self.0, buffer, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        read_only_error()
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn truncate(&self, _: u64) -> io::Result<()> {
        read_only_error()
    }

    fn preallocate(&self, _: u64) -> io::Result<()> {
        read_only_error()
    }
}
