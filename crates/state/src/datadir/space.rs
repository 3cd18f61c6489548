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
//! The quota limits the store, but the disk may be smaller or hold other files. A member with a
//! full disk cannot even delete, so a part of the disk is reserved for that (see
//! [`Disk::reserve`]).
//!
//! Space is *short* if the log's next file could reach the reserve, and at 1.5 reserves at the latest. The
//! log then keeps nothing for members that are far behind.
//!
//! Other programs may fill the disk too. So a part of the reserve is a file, `member/reserve`. A
//! member that starts on a full disk removes it, and has room to start and to delete.
//!
//! Files that the member is about to remove count as free, so that they never raise the alarm: the log's
//! [`Surplus`] and temporary copies. Those that may stay for a while count up to half of the reserve.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use kvd_base::disk_calls::DiskWatch;
use kvd_mvcc::DiskSpace;
use kvd_raft::wal::Surplus;
use parking_lot::Mutex;

use crate::limits::WAL_SEGMENT_BYTES;

/// Largest reserve on the disk of the store, and on a separate disk of the log.
const STORE_RESERVE_MAX: u64 = 256 << 20;
const LOG_RESERVE_MAX: u64 = 64 << 20;
/// Largest part of a small disk that is reserved.
const STORE_PART: u64 = 4;
const LOG_PART: u64 = 16;

/// Largest size of the reserve file, and its part of a small disk. A start writes again what the
/// store had not flushed, up to [`Options::flush_bytes`](kvd_mvcc::Options::flush_bytes).
const HELD_MAX: u64 = 64 << 20;
const HELD_PART: u64 = 8;

/// Least distance from the reserve at which space is short: a file of the log, and the writes until a purge.
const SHORT_MARGIN_MIN: u64 = WAL_SEGMENT_BYTES + WAL_SEGMENT_BYTES / 4;

/// Time that a file system may take to free the blocks of a file whose name is gone.
const FREEING: Duration = Duration::from_millis(250);

/// The disks of one member.
#[derive(Debug)]
pub struct Space {
    /// The store is on the first disk, and the log on the last.
    disks: Vec<Disk>,
    wal_dir: PathBuf,
    /// The surplus of the log that counts, and the time since which a smaller one has been measured.
    surplus: Mutex<(Surplus, Option<Instant>)>,
    /// The path of the reserve file.
    held: PathBuf,
    /// Set while space is tight. The log reads it.
    tight: Arc<AtomicBool>,
    /// Set while space is short. The log reads it.
    short: Arc<AtomicBool>,
    /// The pending writes and syncs on the disks.
    pub disk_watch: DiskWatch,
    /// Bytes that may be written before the next look at the disks.
    credit: AtomicU64,
    /// Bytes of temporary copies.
    passing: Arc<AtomicU64>,
}

/// A temporary copy of the store, until this is dropped. Its bytes count as free, because a backup
/// must not stop writes. That holds up to half of the reserve, because a disk that is really full ends the
/// member.
#[derive(Debug)]
pub struct PassingCopy {
    passing: Arc<AtomicU64>,
    bytes: u64,
}

impl Drop for PassingCopy {
    fn drop(&mut self) {
        self.passing.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[derive(Clone, Debug)]
struct Disk {
    path: PathBuf,
    part: u64,
    reserve_max: u64,
}

/// The space on a disk at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Room {
    /// A directory on the disk.
    pub path: PathBuf,
    /// Free bytes.
    pub free: u64,
    /// Bytes that are reserved for deletions, compactions and defragmentations.
    pub reserve: u64,
}

impl Disk {
    /// Returns the reserve on a disk of `total` bytes.
    fn reserve(&self, total: u64) -> u64 {
        (total / self.part).min(self.reserve_max)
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

fn device(path: &Path) -> Option<u64> {
    fs::metadata(path).map(|metadata| metadata.dev()).ok()
}

impl Space {
    /// Finds the disks of the store in `member_dir` and the log in `wal_dir`, which may be one
    /// disk. If one is nearly full, removes the reserve file and warns.
    pub fn new(member_dir: &Path, wal_dir: &Path) -> Space {
        let mut disks = vec![Disk {
            path: member_dir.to_owned(),
            part: STORE_PART,
            reserve_max: STORE_RESERVE_MAX,
        }];
        if device(member_dir) != device(wal_dir) {
            disks.push(Disk {
                path: wal_dir.to_owned(),
                part: LOG_PART,
                reserve_max: LOG_RESERVE_MAX,
            });
        }
        let space = Space {
            disks,
            wal_dir: wal_dir.to_owned(),
            surplus: Mutex::default(),
            held: member_dir.join("reserve"),
            tight: Arc::default(),
            short: Arc::default(),
            disk_watch: DiskWatch::new(vec![member_dir.to_owned(), wal_dir.to_owned()]),
            credit: AtomicU64::new(0),
            passing: Arc::default(),
        };
        // A start needs room before the log can give any back.
        if let Some(room) = space.measure_with(0, Surplus::default) {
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

    /// Records a temporary copy of `bytes`.
    pub fn copying(&self, bytes: u64) -> PassingCopy {
        self.passing.fetch_add(bytes, Ordering::Relaxed);
        PassingCopy { passing: Arc::clone(&self.passing), bytes }
    }

    /// Returns the disk of the store if a copy of `bytes` would make it nearly full.
    pub fn lacks_for_copy(&self, bytes: u64) -> Option<Room> {
        let room = self.disks.first()?.room().ok()?;
        let needed = room.reserve.saturating_mul(2).saturating_add(bytes);
        (room.free < needed).then_some(room)
    }

    /// Returns true if `bytes` more would leave the disk of the store less than 1.25 reserves.
    pub fn is_near_reserve(&self, bytes: u64) -> bool {
        let room = self.disks[0].room();
        room.is_ok_and(|room| room.free.saturating_sub(bytes) < room.reserve + room.reserve / 4)
    }

    /// Returns a test if a log file may grow by a number of bytes. On a disk of the member it must leave
    /// one and a half reserves, so that writes go on when it has stopped.
    pub fn room_for_logs(&self) -> impl Fn(&File, u64) -> bool + Send + use<> {
        let disks = self.disks.clone();
        let passing = Arc::clone(&self.passing);
        move |file, bytes| {
            let file_device = file.metadata().map(|metadata| metadata.dev()).ok();
            let shared = disks.iter().find(|disk| device(&disk.path) == file_device);
            shared.and_then(|disk| disk.room().ok()).is_none_or(|room| {
                let passing = passing.load(Ordering::Relaxed).min(room.reserve / 2);
                room.free.saturating_add(passing) >= room.reserve + room.reserve / 2 + bytes
            })
        }
    }

    /// Returns the flag that tells the log to keep only necessary files.
    pub fn is_tight(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.tight)
    }

    /// Returns the flag that tells the log to keep nothing for members that are far behind.
    pub fn is_short(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.short)
    }

    /// Returns the disk that has no room for `cost` more bytes, if there is one. `waiting` returns
    /// the number of bytes that are not written yet.
    pub fn lacks(&self, cost: u64, waiting: impl FnOnce() -> u64) -> Option<Room> {
        let spent = self
            .credit
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, |credit| credit.checked_sub(cost));
        match spent {
            Ok(_) => None,
            Err(_) => self.measure(waiting() + cost),
        }
    }

    /// Makes room for a start. Removes the reserve file and the spare files of the log.
    fn release(&self, wal_dir: &Path) {
        if let Err(error) = kvd_raft::wal::remove_spares(wal_dir) {
            tracing::warn!(%error, "the spare files of the log cannot be removed");
        }
        if let Err(error) = fs::remove_file(&self.held)
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, file = %self.held.display(), "the reserve file cannot be removed");
        }
    }

    /// Creates the reserve file if there is room and it is missing or smaller, as those of former
    /// releases are.
    pub fn hold(&self) {
        if self.tight.load(Ordering::Relaxed) {
            return;
        }
        // Some file systems cannot reserve space.
        if let Err(error) = self.make_reserve() {
            tracing::debug!(%error, file = %self.held.display(), "the reserve file cannot be created");
        }
    }

    fn make_reserve(&self) -> io::Result<()> {
        let Some(disk_bytes) = DiskSpace::of(&self.disks[0].path)?.size else {
            return Ok(());
        };
        let bytes = (disk_bytes / HELD_PART).clamp(1, HELD_MAX);
        if fs::metadata(&self.held).is_ok_and(|held| held.len() >= bytes) {
            return Ok(());
        }
        let file = File::create(&self.held)?;
        let flags = rustix::fs::FallocateFlags::empty();
        Ok(rustix::fs::fallocate(&file, flags, 0, bytes)?)
    }

    /// Returns true if a disk has less than `percent` of its reserve left.
    ///
    /// Errors: a disk cannot be measured.
    pub fn has_less_than(&self, percent: u64) -> io::Result<bool> {
        self.disks.iter().try_fold(false, |is_full, disk| {
            let room = disk.room()?;
            Ok(is_full || room.free < room.reserve * percent / 100)
        })
    }

    /// Returns true if a disk has less than its reserve left.
    ///
    /// Errors: a disk cannot be measured.
    pub fn is_nearly_full(&self) -> io::Result<bool> {
        self.has_less_than(100)
    }

    /// Measures the disks, less `waiting` bytes. Returns one that is nearly full, if any.
    pub fn measure(&self, waiting: u64) -> Option<Room> {
        self.measure_with(waiting, || self.log_surplus())
    }

    /// Returns the surplus of the log. Removed files continue to count for [`FREEING`].
    fn log_surplus(&self) -> Surplus {
        // The log itself reports a directory that cannot be read.
        let current = Surplus::of(&self.wal_dir).unwrap_or_default();
        let (surplus, shrunk_at) = &mut *self.surplus.lock();
        let has_shrunk =
            current.spares + current.old_segments < surplus.spares + surplus.old_segments;
        if !has_shrunk || shrunk_at.get_or_insert_with(Instant::now).elapsed() > FREEING {
            *surplus = current;
            *shrunk_at = None;
        }
        *surplus
    }

    fn measure_with(&self, waiting: u64, log_surplus: impl Fn() -> Surplus) -> Option<Room> {
        let mut low = None;
        let mut tight = false;
        let mut short = false;
        let mut credit = u64::MAX;
        for (index, disk) in self.disks.iter().enumerate() {
            let room = match disk.room() {
                Ok(room) => room,
                // The next write reports the fault.
                Err(error) => {
                    tracing::debug!(%error, disk = %disk.path.display(), "the free space is unknown");
                    continue;
                }
            };
            let passing = self.passing.load(Ordering::Relaxed).min(room.reserve / 2);
            let left = room.free.saturating_add(passing).saturating_sub(waiting);
            tight |= left < 2 * room.reserve;
            short |= left < room.reserve + SHORT_MARGIN_MIN.max(room.reserve / 2);
            // A write takes room in the log, in the store and in copies of its pages.
            credit = credit.min(left.saturating_sub(room.reserve) / 8);
            let mut usable = room.free.saturating_add(passing);
            if tight && index + 1 == self.disks.len() {
                let surplus = log_surplus();
                let old_segments = surplus.old_segments.min(room.reserve / 2 - passing);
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
        let disk = Disk { path: PathBuf::new(), part: STORE_PART, reserve_max: STORE_RESERVE_MAX };
        assert_eq!(disk.reserve(400 << 20), 100 << 20);
        assert_eq!(disk.reserve(100 << 30), 256 << 20);
    }

    #[test]
    fn waiting_bytes_count_as_written() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let space = Space::new(dir.path(), dir.path());
        assert_eq!(space.disks.len(), 1);
        assert_eq!(space.lacks(1, || 0), None);
        // A copy does not hide a full disk.
        let _copy = space.copying(u64::MAX / 2);
        let room = space.lacks(u64::MAX / 2, || 0).expect("too much");
        assert!(space.is_tight().load(Ordering::Relaxed));
        assert_eq!(room.path, dir.path());
    }
}
