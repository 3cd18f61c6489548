//! A disk in memory that records the order of all changes.
//!
//! ```text
//!  event 0   create a
//!  event 1   write  a [0, 5000)
//!  event 2   sync_dir
//!  event 3   sync   a
//!  event 4   write  a [5000, 20000)
//! ```
//!
//! `crash_image(5, seed)` simulates a power cut after these five events. The name `a` survives because of
//! event 2, and the first 5,000 bytes because of event 3. Event 4 was never synced, so each 4 KiB block of
//! that write is kept or lost at random.
//!
//! A failed sync treats the written blocks as Linux does: some have reached the disk, and all count
//! as clean. They read back as written until the cache drops them ([`SimDisk::drop_cache`]). No
//! later sync writes them, unless the same block is written again.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::replay::{Event, Replay, apply_content_change, apply_directory_change};
use super::{Disk, DiskFile, DiskLock};

/// The operation that an injected fault affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultPoint {
    /// [`DiskFile::write_at`].
    Write,
    /// [`DiskFile::read_at`].
    Read,
    /// [`DiskFile::sync_data`].
    Sync,
    /// [`Disk::sync_dir`].
    SyncDir,
    /// [`Disk::rename`].
    Rename,
    /// [`DiskFile::preallocate`].
    Preallocate,
}

/// The effect of an injected fault.
#[derive(Debug, Clone, Copy)]
pub enum Fault {
    /// The call fails with this operating system error number (5 is EIO, 28 is ENOSPC).
    Errno(i32),
    /// The call takes this much longer, each time.
    Stall(Duration),
}

/// A disk in memory. Clones share it. See the module's documentation.
#[derive(Debug, Clone, Default)]
pub struct SimDisk {
    recording: Arc<Mutex<Recording>>,
}

#[derive(Debug, Default)]
struct Recording {
    /// The durable files before the first event.
    initial_files: BTreeMap<PathBuf, Vec<u8>>,
    events: Vec<Event>,
    names: BTreeMap<PathBuf, u64>,
    files: HashMap<u64, Vec<u8>>,
    next_file_id: u64,
    faults: Vec<InjectedFault>,
    free_bytes: Option<u64>,
}

#[derive(Debug)]
struct InjectedFault {
    point: FaultPoint,
    calls_to_skip: usize,
    fault: Fault,
}

impl Recording {
    fn replay(&self, events: usize) -> Replay {
        let mut replay = Replay::new(&self.initial_files);
        for (number, event) in self.events.iter().take(events).enumerate() {
            replay.push(event, number as u64);
        }
        replay
    }
}

impl SimDisk {
    /// Creates an empty disk.
    pub fn new() -> SimDisk {
        SimDisk::default()
    }

    /// Creates a disk with these files, all durable.
    pub fn with_files(files: BTreeMap<PathBuf, Vec<u8>>) -> SimDisk {
        let mut recording = Recording { initial_files: files.clone(), ..Recording::default() };
        for (path, content) in files {
            let file = recording.next_file_id;
            recording.next_file_id += 1;
            recording.names.insert(path, file);
            recording.files.insert(file, content);
        }
        SimDisk { recording: Arc::new(Mutex::new(recording)) }
    }

    /// Returns the number of events so far. A test can record this number when a write is acknowledged, and
    /// then check that every [`SimDisk::crash_image`] from that number on contains the write.
    pub fn event_count(&self) -> usize {
        self.recording.lock().events.len()
    }

    /// Returns a disk as a power cut right after the first `events` events could have left it. The
    /// same seed gives the same image.
    pub fn crash_image(&self, events: usize, seed: u64) -> SimDisk {
        let recording = self.recording.lock();
        let mut rng = StdRng::seed_from_u64(seed);
        SimDisk::with_files(recording.replay(events).cut_power(&mut rng))
    }

    /// Returns the disk as it would be if the process were killed after the first `events` events. All
    /// data is readable, but a later [`SimDisk::crash_image`] can still lose un-synced data.
    pub fn kill_image(&self, events: usize) -> SimDisk {
        let recording = self.recording.lock();
        let image = SimDisk::with_files(recording.initial_files.clone());
        let mut image_recording = image.recording.lock();
        image_recording.events = recording.events.iter().take(events).cloned().collect();
        image_recording.next_file_id = recording.next_file_id;
        for event in recording.events.iter().take(events) {
            apply_directory_change(&mut image_recording.names, event);
            if let Event::Write { file, .. } | Event::Resize { file, .. } = event {
                let content = image_recording.files.entry(*file).or_default();
                apply_content_change(content, event, &mut || true);
            }
        }
        let replay = image_recording.replay(events);
        image_recording.files.extend(replay.into_cached());
        drop(image_recording);
        image
    }

    /// Empties the simulated page cache. Blocks that a failed sync never wrote then revert to their content
    /// on disk.
    pub fn drop_cache(&self) {
        let mut recording = self.recording.lock();
        recording.events.push(Event::DropCache);
        let replay = recording.replay(recording.events.len());
        recording.files.extend(replay.into_cached());
    }

    /// Returns the content of every file as a reader sees it.
    pub fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let recording = self.recording.lock();
        let content = |file: &u64| recording.files.get(file).cloned().unwrap_or_default();
        recording.names.iter().map(|(path, file)| (path.clone(), content(file))).collect()
    }

    /// Injects a fault after `calls_to_skip` calls of the operation. It affects every later call until
    /// [`SimDisk::heal`].
    pub fn inject(&self, point: FaultPoint, calls_to_skip: usize, fault: Fault) {
        self.recording.lock().faults.push(InjectedFault { point, calls_to_skip, fault });
    }

    /// Limits the growth of all files together. `None` lifts the limit. A write beyond the limit
    /// stores as much as fits and fails with ENOSPC.
    pub fn set_space_left(&self, bytes: Option<u64>) {
        self.recording.lock().free_bytes = bytes;
    }

    /// Removes all injected faults.
    pub fn heal(&self) {
        self.recording.lock().faults.clear();
    }

    fn apply_faults(&self, point: FaultPoint) -> io::Result<()> {
        let mut pause = Duration::ZERO;
        let mut errno = None;
        for injected in
            self.recording.lock().faults.iter_mut().filter(|injected| injected.point == point)
        {
            if injected.calls_to_skip > 0 {
                injected.calls_to_skip -= 1;
                continue;
            }
            match injected.fault {
                Fault::Errno(number) => errno = Some(number),
                Fault::Stall(length) => pause += length,
            }
        }
        if !pause.is_zero() {
            std::thread::sleep(pause);
        }
        errno.map_or(Ok(()), |number| Err(io::Error::from_raw_os_error(number)))
    }
}

impl Disk for SimDisk {
    fn create_dir_all(&self, _dir: &Path) -> io::Result<()> {
        Ok(())
    }

    fn create(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut recording = self.recording.lock();
        if recording.names.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        let file = recording.next_file_id;
        recording.next_file_id += 1;
        recording.names.insert(path.to_owned(), file);
        recording.files.insert(file, Vec::new());
        recording.events.push(Event::Create { path: path.to_owned(), file });
        Ok(Arc::new(SimFile { disk: self.clone(), file }))
    }

    fn open(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let recording = self.recording.lock();
        let file = *recording.names.get(path).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(SimFile { disk: self.clone(), file }))
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.apply_faults(FaultPoint::Rename)?;
        let mut recording = self.recording.lock();
        let file = recording.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        recording.names.insert(to.to_owned(), file);
        recording.events.push(Event::Rename { from: from.to_owned(), to: to.to_owned() });
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut recording = self.recording.lock();
        recording.names.remove(path).ok_or(io::ErrorKind::NotFound)?;
        recording.events.push(Event::Remove { path: path.to_owned() });
        Ok(())
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.apply_faults(FaultPoint::SyncDir)?;
        self.recording.lock().events.push(Event::SyncDir { dir: dir.to_owned() });
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let recording = self.recording.lock();
        let paths_in_dir = recording.names.keys().filter(|path| path.parent() == Some(dir));
        Ok(paths_in_dir.filter_map(|path| path.file_name()?.to_str().map(str::to_owned)).collect())
    }

    fn lock(&self, _path: &Path) -> io::Result<Box<dyn DiskLock>> {
        Ok(Box::new(SimLock))
    }
}

#[derive(Debug)]
struct SimLock;

impl DiskLock for SimLock {}

#[derive(Debug)]
struct SimFile {
    disk: SimDisk,
    file: u64,
}

impl SimFile {
    /// Extends the file to at least `bytes`, as far as space allows. Returns the new length.
    fn grow(recording: &mut Recording, file: u64, bytes: u64) -> u64 {
        let content = recording.files.entry(file).or_default();
        let old_length = content.len() as u64;
        if bytes <= old_length {
            return old_length;
        }
        let added_bytes =
            recording.free_bytes.map_or(bytes - old_length, |left| left.min(bytes - old_length));
        if let Some(left) = &mut recording.free_bytes {
            *left -= added_bytes;
        }
        content.resize((old_length + added_bytes) as usize, 0);
        old_length + added_bytes
    }

    fn resize(&self, bytes: u64) -> io::Result<()> {
        let mut recording = self.disk.recording.lock();
        let new_length = SimFile::grow(&mut recording, self.file, bytes);
        if new_length < bytes {
            return Err(io::Error::from_raw_os_error(28));
        }
        let file = self.file;
        recording.files.entry(file).or_default().truncate(bytes as usize);
        recording.events.push(Event::Resize { file, bytes });
        Ok(())
    }
}

impl DiskFile for SimFile {
    fn write_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        self.disk.apply_faults(FaultPoint::Write)?;
        let mut recording = self.disk.recording.lock();
        let end = offset + bytes.len() as u64;
        let new_length = SimFile::grow(&mut recording, self.file, end);
        let written_bytes = bytes.len().min(new_length.saturating_sub(offset) as usize);
        let content = recording.files.entry(self.file).or_default();
        let start = (offset as usize).min(content.len());
        content[start..start + written_bytes].copy_from_slice(&bytes[..written_bytes]);
        let bytes = Bytes::copy_from_slice(&bytes[..written_bytes]);
        recording.events.push(Event::Write { file: self.file, offset, bytes });
        if new_length < end { Err(io::Error::from_raw_os_error(28)) } else { Ok(()) }
    }

    fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        self.disk.apply_faults(FaultPoint::Read)?;
        let recording = self.disk.recording.lock();
        let content = recording.files.get(&self.file).map_or(&[][..], Vec::as_slice);
        let start = content.len().min(offset as usize);
        let read_bytes = buffer.len().min(content.len() - start);
        buffer[..read_bytes].copy_from_slice(&content[start..start + read_bytes]);
        Ok(read_bytes)
    }

    fn sync_data(&self) -> io::Result<()> {
        let outcome = self.disk.apply_faults(FaultPoint::Sync);
        let file = self.file;
        self.disk.recording.lock().events.push(match outcome {
            Ok(()) => Event::Sync { file },
            Err(_) => Event::FailedSync { file },
        });
        outcome
    }

    fn size(&self) -> io::Result<u64> {
        Ok(self
            .disk
            .recording
            .lock()
            .files
            .get(&self.file)
            .map_or(0, |content| content.len() as u64))
    }

    fn truncate(&self, bytes: u64) -> io::Result<()> {
        self.resize(bytes)
    }

    fn preallocate(&self, bytes: u64) -> io::Result<()> {
        self.disk.apply_faults(FaultPoint::Preallocate)?;
        if self.size()? >= bytes { Ok(()) } else { self.resize(bytes) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(name: &str) -> PathBuf {
        Path::new("/d").join(name)
    }

    #[test]
    fn a_synced_file_with_a_synced_name_survives_every_cut() {
        let disk = SimDisk::new();
        let file = disk.create(&path("a")).expect("create");
        file.write_at(&[7; 10_000], 0).expect("write");
        file.sync_data().expect("sync");
        disk.sync_dir(Path::new("/d")).expect("sync the directory");
        let durable = disk.event_count();
        file.write_at(&[8; 10_000], 0).expect("overwrite");
        for seed in 0..50 {
            let image = disk.crash_image(durable, seed).files();
            assert_eq!(image[&path("a")], vec![7; 10_000], "seed {seed}");
        }
    }

    #[test]
    fn unsynced_blocks_are_lost_or_kept_one_by_one() {
        let disk = SimDisk::new();
        let file = disk.create(&path("a")).expect("create");
        file.write_at(&[1; 16_384], 0).expect("write");
        file.sync_data().expect("sync");
        disk.sync_dir(Path::new("/d")).expect("sync the directory");
        file.write_at(&[2; 16_384], 0).expect("overwrite");
        let mut torn_images = 0;
        for seed in 0..100 {
            let image = disk.crash_image(disk.event_count(), seed).files();
            let content = &image[&path("a")];
            for block in content.chunks(4096) {
                assert!(block.iter().all(|byte| *byte == block[0]), "seed {seed}: a torn block");
            }
            torn_images += usize::from(content.contains(&1) && content.contains(&2));
        }
        assert!(torn_images > 10, "only {torn_images} of 100 images mix old and new blocks");
    }

    #[test]
    fn an_unsynced_name_is_sometimes_lost() {
        let disk = SimDisk::new();
        disk.create(&path("a")).expect("create").sync_data().expect("sync");
        let kept = (0..100)
            .filter(|seed| !disk.crash_image(disk.event_count(), *seed).files().is_empty())
            .count();
        assert!((10..90).contains(&kept), "kept in {kept} of 100 images");
    }

    #[test]
    fn a_killed_process_leaves_what_a_later_power_cut_can_take() {
        let disk = SimDisk::new();
        let file = disk.create(&path("a")).expect("create");
        disk.sync_dir(Path::new("/d")).expect("sync the directory");
        file.write_at(b"abc", 0).expect("write");
        let events = disk.event_count();
        file.write_at(b"xyz", 0).expect("after the kill");
        let killed = disk.kill_image(events);
        assert_eq!(killed.files()[&path("a")], b"abc");
        let lost = |disk: &SimDisk| {
            let images = (0..50).map(|seed| disk.crash_image(disk.event_count(), seed));
            images.filter(|image| image.files()[&path("a")].is_empty()).count()
        };
        assert!(lost(&killed) > 0);
        killed.open(&path("a")).expect("open").sync_data().expect("sync");
        assert_eq!(lost(&killed), 0);
    }

    #[test]
    fn what_a_failed_sync_lost_reads_back_until_the_cache_is_dropped() {
        let disk = SimDisk::new();
        let file = disk.create(&path("a")).expect("create");
        file.write_at(&[1; 80 * 4096], 0).expect("write");
        file.sync_data().expect("sync");
        disk.sync_dir(Path::new("/d")).expect("sync the directory");
        file.write_at(&[2; 80 * 4096], 0).expect("overwrite");
        disk.inject(FaultPoint::Sync, 0, Fault::Errno(5));
        file.sync_data().expect_err("struck");
        disk.heal();
        file.sync_data().expect("nothing is left to write");
        let killed = disk.kill_image(disk.event_count());
        let old_blocks = |disk: &SimDisk| {
            let content = &disk.files()[&path("a")];
            content.chunks(4096).filter(|block| block[0] == 1).count()
        };
        assert_eq!(old_blocks(&killed), 0, "the cache has what was written");
        let lost = old_blocks(&killed.crash_image(killed.event_count(), 1));
        assert!((10..70).contains(&lost), "{lost} of 80 blocks are lost");

        // Writing one byte makes its whole block dirty again, so the next sync persists all of it.
        let file = killed.open(&path("a")).expect("open");
        for block in 0..40 {
            file.write_at(&[2], block * 4096).expect("write");
        }
        file.sync_data().expect("sync");
        let after = killed.crash_image(killed.event_count(), 1).files();
        assert!(after[&path("a")][..40 * 4096].iter().all(|byte| *byte == 2));
        killed.drop_cache();
        assert_eq!(killed.files(), after);
        assert!(old_blocks(&killed) > 0);
    }

    #[test]
    fn a_full_disk_stores_a_part_and_returns_an_error() {
        let disk = SimDisk::new();
        let file = disk.create(&path("a")).expect("create");
        disk.set_space_left(Some(3));
        let error = file.write_at(b"abcdef", 0).expect_err("full");
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        assert_eq!(disk.files()[&path("a")], b"abc");
        disk.set_space_left(None);
        file.write_at(b"abcdef", 0).expect("space again");
    }

    #[test]
    fn an_armed_fault_strikes_after_the_skipped_calls() {
        let disk = SimDisk::new();
        let file = disk.create(&path("a")).expect("create");
        disk.inject(FaultPoint::Sync, 1, Fault::Errno(5));
        file.sync_data().expect("skipped");
        assert_eq!(file.sync_data().expect_err("struck").raw_os_error(), Some(5));
        disk.heal();
        file.sync_data().expect("healed");
    }
}
