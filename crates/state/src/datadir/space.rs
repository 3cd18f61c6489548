//! The free space on the disks, and the reserve for a full disk.
//!
//! ```text
//!  free space   ────────────────────────┬─────────────────┬──────────────▶ full
//!               everything is kept      │ tight           │ low
//!                                       │ the log keeps   │ NOSPACE: puts are refused;
//!                                       │ only what it    │ deletes, compaction and
//!                                       │ cannot miss     │ defragmentation use the rest
//!                                  2 × reserve         reserve
//! ```
//!
//! The quota limits the store, but the disk may be smaller or hold other files. A member with a full disk
//! cannot even delete keys, so part of the disk is reserved for that (see [`Disk::reserve`]).
//!
//! Space is *short* once the log's next file could reach the reserve, or at 1.5 × reserve if that comes
//! first. The log then stops keeping entries for members that are far behind.
//!
//! Other programs may fill the disk too, so part of the reserve is allocated as a file, `member/reserve`. A
//! member that starts on a full disk removes that file to make room.
//!
//! Files that the member is about to remove count as free space, so that they never raise the alarm: the
//! log's [`ReclaimableSpace`] and temporary copies. Those that may stay for a while count for at most half of
//! the reserve.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvd_base::disk_calls::DiskWatch;
use kvd_mvcc::DiskSpace;
use kvd_raft::wal::ReclaimableSpace;
use parking_lot::Mutex;

use crate::limits::WAL_SEGMENT_BYTES;

/// Upper limit, in bytes, on the space that is kept free for deletions and compactions on the store's disk.
/// `LOG_RESERVE_MAX` is the limit for a separate write-ahead log disk.
const STORE_RESERVE_MAX: u64 = 256 << 20;
const LOG_RESERVE_MAX: u64 = 64 << 20;
/// The space kept free on the store's disk is `min(disk size / STORE_DIVISOR, STORE_RESERVE_MAX)`.
const STORE_DIVISOR: u64 = 4;
const LOG_DIVISOR: u64 = 16;

/// Maximum size of `member/reserve`, a placeholder file that is deleted to let a member start on a full disk.
/// A start needs that room to rewrite unflushed data, up to
/// [`Options::flush_bytes`](kvd_mvcc::Options::flush_bytes). On a small disk, the file takes
/// `disk size / RESERVE_FILE_DIVISOR` bytes.
const RESERVE_FILE_MAX: u64 = 64 << 20;
const RESERVE_FILE_DIVISOR: u64 = 8;

/// When a disk is this close to being too full for puts, the Raft log stops keeping entries for lagging
/// members. This minimum margin, in bytes, covers one more log file and the writes that arrive before the log
/// is purged.
const SHORT_MARGIN_MIN: u64 = WAL_SEGMENT_BYTES + WAL_SEGMENT_BYTES / 4;

/// How long a file system may take to free the blocks of a deleted file.
const FREEING: Duration = Duration::from_millis(250);

/// Monitors the free space on the disks that hold the member's store and log.
#[derive(Debug)]
pub struct Space {
    /// One disk if the store and the write-ahead log share it. Otherwise the store's disk, then the log's.
    disks: Vec<Disk>,
    wal_dir: PathBuf,
    /// The size of the write-ahead log files that could be deleted, which counts as free space. After files
    /// are deleted, the old size is kept briefly, because the file system frees their blocks late. The
    /// `Instant` is when the deletion was first noticed.
    surplus: Mutex<(ReclaimableSpace, Option<Instant>)>,
    /// A preallocated file that is deleted to make room for starting on a full disk.
    reserve_file: PathBuf,
    /// True while a disk's free space is below twice the amount reserved for deletions and compactions. The
    /// write-ahead log then deletes all files that it does not need.
    tight: Arc<AtomicBool>,
    /// True while a disk is about to become too full for puts. The Raft log then stops keeping entries for
    /// lagging members.
    short: Arc<AtomicBool>,
    /// Tracks the writes and syncs in progress, to detect a stalled disk.
    pub disk_watch: DiskWatch,
    /// Bytes that may be written before the free space has to be measured again.
    credit: AtomicU64,
    /// Total size in bytes of the temporary copies of the store, made for backups. See [`PassingCopy`].
    temporary_bytes: Arc<AtomicU64>,
}

/// While this guard exists, a temporary copy of the store counts as free disk space, so that taking a backup
/// does not raise NOSPACE. A disk that really fills up stops the member, so the amount is capped at half of
/// the space that is kept free for deletions and compactions.
#[derive(Debug)]
pub struct PassingCopy {
    temporary_bytes: Arc<AtomicU64>,
    bytes: u64,
}

impl Drop for PassingCopy {
    fn drop(&mut self) {
        self.temporary_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[derive(Clone, Debug)]
struct Disk {
    path: PathBuf,
    divisor: u64,
    reserve_max: u64,
}

/// A measurement of one disk's free space.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Room {
    /// A directory on the disk.
    pub path: PathBuf,
    pub free: u64,
    /// Bytes that are reserved for deletions, compactions and defragmentations.
    pub reserve: u64,
}

impl Room {
    /// Returns the free space that a temporary copy of `bytes` requires, reserves included.
    pub fn needed_for_copy(&self, bytes: u64) -> u64 {
        self.reserve.saturating_mul(2).saturating_add(bytes)
    }
}

impl Disk {
    fn of_store(dir: &Path) -> Disk {
        Disk { path: dir.to_owned(), divisor: STORE_DIVISOR, reserve_max: STORE_RESERVE_MAX }
    }

    /// Returns how many bytes to keep free for deletions and compactions on a disk of `total` bytes.
    fn reserve(&self, total: u64) -> u64 {
        (total / self.divisor).min(self.reserve_max)
    }

    fn room(&self) -> io::Result<Room> {
        let space = DiskSpace::of(&self.path)?;
        Ok(Room {
            path: self.path.clone(),
            free: space.free,
            reserve: self.reserve(space.size.unwrap_or(0)),
        })
    }
}

/// Returns the bytes that are reserved on the disk that holds the store in `dir`.
pub fn store_reserve(dir: &Path) -> io::Result<u64> {
    Ok(Disk::of_store(dir).room()?.reserve)
}

fn device(path: &Path) -> Option<u64> {
    fs::metadata(path).map(|metadata| metadata.dev()).ok()
}

impl Space {
    /// Finds the disks that hold `member_dir` and `wal_dir`, which may be the same. If one is nearly full,
    /// logs a warning and deletes the placeholder file `member/reserve` to make room.
    pub fn new(member_dir: &Path, wal_dir: &Path) -> Space {
        let mut disks = vec![Disk::of_store(member_dir)];
        if device(member_dir) != device(wal_dir) {
            disks.push(Disk {
                path: wal_dir.to_owned(),
                divisor: LOG_DIVISOR,
                reserve_max: LOG_RESERVE_MAX,
            });
        }
        let space = Space {
            disks,
            wal_dir: wal_dir.to_owned(),
            surplus: Mutex::default(),
            reserve_file: member_dir.join("reserve"),
            tight: Arc::default(),
            short: Arc::default(),
            disk_watch: DiskWatch::new(vec![member_dir.to_owned(), wal_dir.to_owned()]),
            credit: AtomicU64::new(0),
            temporary_bytes: Arc::default(),
        };
        // Do not count deletable write-ahead log files as free space here: startup needs room before they are
        // deleted.
        if let Some(room) = space.measure_with(0, ReclaimableSpace::default) {
            space.release(wal_dir);
            tracing::warn!(
                disk = %room.path.display(),
                free = room.free,
                reserve = room.reserve,
                "the disk is nearly full: the member will start, but will reject puts. Free some space, or \
                 delete keys and run `kvctl compaction now`"
            );
        }
        space
    }

    /// Registers a temporary copy of the store that takes `bytes` on disk. It counts as free space until the
    /// returned guard is dropped, so that it does not raise NOSPACE.
    pub fn copying(&self, bytes: u64) -> PassingCopy {
        self.temporary_bytes.fetch_add(bytes, Ordering::Relaxed);
        PassingCopy { temporary_bytes: Arc::clone(&self.temporary_bytes), bytes }
    }

    /// Checks whether the store's disk has room for a temporary copy of the store that takes `bytes`. After
    /// the copy, twice the space reserved for deletions and compactions must still be free. Returns `None` if
    /// there is room, or else the measured free space.
    pub fn space_shortage_for_copy(&self, bytes: u64) -> Option<Room> {
        let room = self.disks.first()?.room().ok()?;
        (room.free < room.needed_for_copy(bytes)).then_some(room)
    }

    /// Returns true if writing `bytes` more would leave the store's disk nearly full: below 1.25 times the
    /// space reserved for deletions and compactions.
    pub fn is_near_reserve(&self, bytes: u64) -> bool {
        self.disks[0]
            .room()
            .is_ok_and(|room| room.free.saturating_sub(bytes) < room.reserve + room.reserve / 4)
    }

    /// Returns a function that decides whether a text log, such as the audit log, may grow by a number of
    /// bytes. On a disk shared with the member's data, it requires 1.5 times the free space that puts
    /// require, so that logging stops before client writes do.
    pub fn room_for_logs(&self) -> impl Fn(&File, u64) -> bool + Send + use<> {
        let disks = self.disks.clone();
        let temporary_bytes = Arc::clone(&self.temporary_bytes);
        move |file, bytes| {
            let file_device = file.metadata().map(|metadata| metadata.dev()).ok();
            let shared = disks.iter().find(|disk| device(&disk.path) == file_device);
            shared.and_then(|disk| disk.room().ok()).is_none_or(|room| {
                let temporary_bytes = temporary_bytes.load(Ordering::Relaxed).min(room.reserve / 2);
                room.free.saturating_add(temporary_bytes) >= room.reserve + room.reserve / 2 + bytes
            })
        }
    }

    /// Returns a shared flag that is true while disk space is getting low. The write-ahead log then deletes
    /// all files that it does not need.
    pub fn is_tight(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.tight)
    }

    /// Returns a shared flag that is true while a disk is almost full. The Raft log then stops keeping
    /// entries for lagging members.
    pub fn is_short(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.short)
    }

    /// Checks whether the disks have room for a write of `cost` bytes. Returns `None` if they do, or else the
    /// free space of the full disk. Most calls use a cached result. `waiting` returns the number of bytes
    /// that were accepted but not written yet.
    pub fn lacks(&self, cost: u64, waiting: impl FnOnce() -> u64) -> Option<Room> {
        match self
            .credit
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |credit| credit.checked_sub(cost))
        {
            Ok(_) => None,
            Err(_) => self.measure(waiting() + cost),
        }
    }

    /// Makes room for starting on a full disk. Deletes the placeholder file `member/reserve`, and the unused
    /// files that the write-ahead log keeps for reuse.
    fn release(&self, wal_dir: &Path) {
        if let Err(error) = kvd_raft::wal::remove_spares(wal_dir) {
            tracing::warn!(%error, "cannot delete unused write-ahead log files to free disk space");
        }
        if let Err(error) = fs::remove_file(&self.reserve_file)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, file = %self.reserve_file.display(), "cannot delete member/reserve to \
                free disk space; the start may fail on a full disk");
        }
    }

    /// Preallocates `member/reserve`, a placeholder file that is deleted to let the member start on a full
    /// disk. Enlarges an existing file that is too small. Does nothing if disk space is already low.
    pub fn hold(&self) {
        if self.tight.load(Ordering::Relaxed) {
            return;
        }
        // Not worth a warning, because some file systems cannot preallocate space.
        if let Err(error) = self.make_reserve() {
            tracing::debug!(%error, file = %self.reserve_file.display(), "cannot create the file that reserves \
                disk space for starting on a full disk");
        }
    }

    fn make_reserve(&self) -> io::Result<()> {
        let Some(disk_bytes) = DiskSpace::of(&self.disks[0].path)?.size else {
            return Ok(());
        };
        let bytes = (disk_bytes / RESERVE_FILE_DIVISOR).clamp(1, RESERVE_FILE_MAX);
        if fs::metadata(&self.reserve_file).is_ok_and(|reserve_file| reserve_file.len() >= bytes) {
            return Ok(());
        }
        let file = File::create(&self.reserve_file)?;
        let flags = rustix::fs::FallocateFlags::empty();
        Ok(rustix::fs::fallocate(&file, flags, 0, bytes)?)
    }

    /// Returns true if a disk's free space is below `percent`% of the amount reserved for deletions and
    /// compactions.
    ///
    /// Fails if a disk cannot be measured.
    pub fn has_less_than(&self, percent: u64) -> io::Result<bool> {
        self.disks.iter().try_fold(false, |is_full, disk| {
            let room = disk.room()?;
            Ok(is_full || room.free < room.reserve * percent / 100)
        })
    }

    /// Returns true if a disk's free space is below the amount reserved for deletions and compactions.
    ///
    /// Fails if a disk cannot be measured.
    pub fn is_nearly_full(&self) -> io::Result<bool> {
        self.has_less_than(100)
    }

    /// Measures the free space and updates the low-space flags that the Raft log reads. `waiting` is the
    /// number of bytes accepted but not written yet, which count as used. Returns a disk that is too full for
    /// puts, if any.
    pub fn measure(&self, waiting: u64) -> Option<Room> {
        self.measure_with(waiting, || self.log_surplus())
    }

    /// Returns the size of the write-ahead log files that could be deleted. Files that were just deleted
    /// still count for the duration [`FREEING`], because the file system may not have freed their blocks yet.
    fn log_surplus(&self) -> ReclaimableSpace {
        // Ignore a read error here: the write-ahead log reports it when it uses the directory.
        let current = ReclaimableSpace::of(&self.wal_dir).unwrap_or_default();
        let (surplus, shrunk_at) = &mut *self.surplus.lock();
        let has_shrunk =
            current.spares + current.old_segments < surplus.spares + surplus.old_segments;
        if !has_shrunk || shrunk_at.get_or_insert_with(Instant::now).elapsed() > FREEING {
            *surplus = current;
            *shrunk_at = None;
        }
        *surplus
    }

    fn measure_with(
        &self,
        waiting: u64,
        log_surplus: impl Fn() -> ReclaimableSpace,
    ) -> Option<Room> {
        let mut low = None;
        let mut tight = false;
        let mut short = false;
        let mut credit = u64::MAX;
        for (index, disk) in self.disks.iter().enumerate() {
            let room = match disk.room() {
                Ok(room) => room,
                // Skip a disk that cannot be measured. If it is really failing, the next write will report
                // that.
                Err(error) => {
                    tracing::debug!(%error, disk = %disk.path.display(), "cannot measure the free disk space");
                    continue;
                }
            };
            let temporary_bytes =
                self.temporary_bytes.load(Ordering::Relaxed).min(room.reserve / 2);
            let left = room.free.saturating_add(temporary_bytes).saturating_sub(waiting);
            tight |= left < 2 * room.reserve;
            short |= left < room.reserve + SHORT_MARGIN_MIN.max(room.reserve / 2);
            // Allow writes of only 1/8 of the usable space before measuring again, because each byte is
            // written several times: to the Raft log, to the store, and to copies of the store's pages.
            credit = credit.min(left.saturating_sub(room.reserve) / 8);
            let mut usable = room.free.saturating_add(temporary_bytes);
            if tight && index + 1 == self.disks.len() {
                let surplus = log_surplus();
                let old_segments = surplus.old_segments.min(room.reserve / 2 - temporary_bytes);
                usable = usable.saturating_add(surplus.spares + old_segments);
            }
            if usable.saturating_sub(waiting) < room.reserve {
                low.get_or_insert(room);
            }
        }
        self.tight.store(tight, Ordering::Relaxed);
        self.short.store(short, Ordering::Relaxed);
        self.credit.store(credit, Ordering::Relaxed);
        low
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_keeps_a_part_free_and_a_large_one_a_fixed_amount() {
        let disk =
            Disk { path: PathBuf::new(), divisor: STORE_DIVISOR, reserve_max: STORE_RESERVE_MAX };
        assert_eq!(disk.reserve(400 << 20), 100 << 20);
        assert_eq!(disk.reserve(100 << 30), 256 << 20);
    }

    #[test]
    fn waiting_bytes_count_as_written() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let space = Space::new(dir.path(), dir.path());
        assert_eq!(space.disks.len(), 1);
        assert_eq!(space.lacks(1, || 0), None);
        // Even a huge temporary copy must not hide a full disk.
        let _copy = space.copying(u64::MAX / 2);
        let room = space.lacks(u64::MAX / 2, || 0).expect("too much");
        assert!(space.is_tight().load(Ordering::Relaxed));
        assert_eq!(room.path, dir.path());
    }
}
