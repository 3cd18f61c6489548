//! The segments: append-only files with the records, in order of revision.
//!
//! ```text
//!  segment 7 (sealed)                        segment 4 (sealed)              segment 8 (open)
//!  │ 2.0 │ 3.0 │ 3.1 │ 9.0 │ slots │ keys │  │ 10.0 │ 11.0 │ slots │ keys │  │ 12.0 │ 12.1 │ ◄─ append
//!          dead              └─ footer ───┘
//! ```
//!
//! Records never change and arrive in order, so they need no tree. Memory has a [slot](segment::Slot) of 16
//! bytes for each record, with its revision, offset and checksum. A read is one search and one system call.
//! Hashes and compactions use the slots alone.
//!
//! A full segment is sealed: it gets a footer with its slots and its [keys]. Opening the store reads the
//! footers and the open segment, but no other values.
//!
//! A compaction marks records as dead. A [rewrite](crate::storage::rewrite) copies the live records of some
//! neighbouring segments to a new one, which takes their place.
//!
//! The engine stores the *manifest*: an entry for each segment, with its length and its dead records. The
//! manifest is authoritative. Files and bytes that it does not list are crash leftovers, and are removed.

mod check;
mod damage;
mod file;
mod keys;
mod preload;
mod read;
mod rebuild;
mod remains;
mod segment;
mod window;

use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

pub(crate) use self::read::{Record, Source};
use crate::error::{Error, Result};
use crate::integrity::local_digest::{Digest, Summary};
use crate::options::Options;
use crate::revision::{RevKey, Revision};
use damage::Damage;
use file::Folder;
use keys::KeyList;
pub use rebuild::rebuild;
pub use remains::search_records;
pub(crate) use segment::SegmentSize;
use segment::{Segment, Slot};
use window::Window;
pub use window::for_caller;
pub(crate) use window::urgently;

/// A segment is full at `total size / PARTS` bytes, clamped between [`Options::segment_bytes_min`] and
/// [`SEGMENT_BYTES_MAX`]. So small stores reclaim space in small steps, and large stores have few files.
const PARTS: u64 = 64;
/// Size at which a segment of a large store is full. A rewrite needs about as much free disk space.
pub const SEGMENT_BYTES_MAX: u64 = 64 << 20;
/// Maximum number of records in a segment file. `KEY_BYTES_MAX` limits the total size of their keys, which
/// stay in memory until the file is full.
pub(crate) const RECORDS_MAX: u64 = 32_768;
const KEY_BYTES_MAX: usize = 16 << 20;
/// Appended records are buffered, and written to the file whenever this many bytes have accumulated.
const WRITE_BYTES: usize = 256 << 10;
/// Appends sync the segment file after this many bytes. It is small because a Raft log sync has to wait for
/// all the bytes that this sync sends to the disk.
const SYNC_BYTES: usize = 512 << 10;

/// The append-only files that store all puts and deletions in revision order. One thread appends, one
/// rewrites files to reclaim space, and any number read.
pub(crate) struct Segments {
    folder: Arc<Folder>,
    bytes_min: u64,
    /// The state of the appending thread. To avoid deadlock, never lock it while `list` is locked.
    appender: Mutex<Appender>,
    list: RwLock<List>,
    /// The damaged records and files found so far. No other lock may be taken while this one is held.
    pub(crate) damage: Mutex<Damage>,
    window: Window,
}

/// The state that only the thread appending to the newest segment needs.
#[derive(Default)]
struct Appender {
    keys: KeyList,
    unsynced_bytes: usize,
    has_unsynced_name: bool,
}

#[derive(Default)]
struct List {
    /// In revision order. No segment is empty, and only the last can still be appended to.
    segments: Vec<Segment>,
    /// IDs of the segments that rewrites have replaced since the last [`Segments::take_changes`].
    replaced: Vec<u64>,
}

/// Changes that the next commit must make to the manifest, which is the durable list of segment files.
pub(crate) struct ManifestChanges {
    /// The new encoded metadata of each changed segment file, by segment ID.
    pub(crate) entries: Vec<(u64, Bytes)>,
    /// IDs of the segments that rewrites have replaced. Remove them from the durable list before deleting
    /// their files.
    pub(crate) replaced: Vec<u64>,
}

impl Segments {
    pub(crate) fn create(dir: &Path, options: &Options) -> Result<Segments> {
        let folder = Folder::create(dir, options.engine)?;
        Ok(Segments::empty(Arc::new(folder), options.segment_bytes_min))
    }

    /// Opens the segment files in `dir` without changing them. `manifest` lists each file's ID and metadata.
    ///
    /// Fails with [`Error::Corrupt`] if a file is missing, or so damaged that its record boundaries are lost.
    pub(crate) fn open(dir: &Path, manifest: &[(u64, Bytes)], options: &Options) -> Result<Self> {
        let folder = Folder::open(dir, options.access)?;
        let mut damage = Damage::default();
        damage.patch(&options.patches);
        let mut segments = Vec::new();
        let mut keys = KeyList::default();
        for (id, entry) in manifest {
            segments.push(Segment::load(
                folder.open_file(*id)?,
                entry,
                &mut keys,
                &mut damage,
                options.access,
            )?);
        }
        segments.sort_by_key(|segment| segment.first);
        if !are_in_order(&segments) {
            return Err(Error::corrupt("the manifest", "its segments overlap"));
        }
        let opened = Segments::empty(Arc::new(folder), options.segment_bytes_min);
        if !options.patches.is_empty() {
            // The caller already knows of this damage, because it supplied good copies. Do not report it
            // again.
            damage.findings.clear();
            let patched = options.patches.iter().filter_map(|(key, _)| find(&segments, key));
            damage.segments.extend(patched.map(|(number, _)| segments[number].file.id));
        }
        *opened.damage.lock() = damage;
        opened.appender.lock().keys = keys;
        opened.list.write().segments = segments;
        Ok(opened)
    }

    fn empty(folder: Arc<Folder>, bytes_min: u64) -> Segments {
        Segments {
            folder,
            bytes_min,
            appender: Mutex::default(),
            list: RwLock::default(),
            damage: Mutex::default(),
            window: Window::default(),
        }
    }

    /// Truncates what a crash left after the last committed record. Returns the IDs of leftover files that
    /// are not in the committed list of segments.
    pub(crate) fn recover(&self) -> Result<Vec<u64>> {
        let list = self.list.read();
        if let Some(open) = list.open() {
            open.file.truncate(open.end)?;
        }
        let mut ids = self.folder.ids()?;
        for segment in &list.segments {
            ids.remove(&segment.file.id);
        }
        Ok(ids.into_iter().collect())
    }

    /// Appends records. They are readable on return, and durable after [`sync`](Segments::sync).
    ///
    /// Fails on an I/O error, or with [`Error::Corrupt`] if a record is out of order or malformed. After an
    /// error, the caller must write nothing more.
    pub(crate) fn append(&self, records: &[(RevKey, Bytes)]) -> Result<()> {
        let hashed = records.iter().map(|(key, pair)| (Summary::of(*key, pair), pair.clone()));
        self.append_hashed(&Vec::from_iter(hashed), SYNC_BYTES)
    }

    /// [Appends](Segments::append) records whose checksums are already known. Syncs once at least
    /// `sync_bytes` are unsynced.
    pub(crate) fn append_hashed(
        &self,
        mut records: &[(Summary, Bytes)],
        sync_bytes: usize,
    ) -> Result<()> {
        let mut appender = self.appender.lock();
        while !records.is_empty() {
            records = &records[self.fill(&mut appender, records)?..];
            if !records.is_empty() {
                self.seal_open(&mut appender)?;
            }
        }
        if appender.unsynced_bytes >= sync_bytes {
            self.sync_open(&mut appender)?;
        }
        Ok(())
    }

    /// Appends as many of `records` as fit into the open segment, or into a new one. Returns their number.
    fn fill(&self, appender: &mut Appender, records: &[(Summary, Bytes)]) -> Result<usize> {
        let open = self.list.read().open().map(Segment::continuation);
        let is_new = open.is_none();
        let mut added = match open {
            Some(open) => open,
            None => Segment::new(self.folder.create_file()?, records[0].0.key.revision()),
        };
        let start = added.end;
        let written = self.write_records(&mut added, &mut appender.keys, records);
        if written.is_err() && is_new {
            // The new file is not yet in the list of segments, so `discard` would not remove it.
            self.folder.remove(added.file.id)?;
        }
        written?;
        let count = added.slots.len();
        appender.has_unsynced_name |= is_new;
        appender.unsynced_bytes += (added.end - start) as usize;
        self.list.write().extend(added);
        Ok(count)
    }

    /// Appends records to a segment's file, stopping when the file is full. Adds each written record to the
    /// segment's in-memory index, and its key to `keys`.
    fn write_records(
        &self,
        added: &mut Segment,
        keys: &mut KeyList,
        records: &[(Summary, Bytes)],
    ) -> Result<()> {
        let limit = self.bytes_limit();
        let lengths = records.iter().map(|(_, pair)| segment::HEADER + pair.len());
        let mut encoded = Vec::with_capacity(lengths.sum::<usize>().min(2 * WRITE_BYTES));
        let mut last = self.list.read().segments.last().map(Segment::last);
        for (summary, pair) in records {
            let key = &summary.key;
            if last.is_some_and(|last| key.revision() <= last) {
                let problem = format!("revision {key:?} is out of order");
                return Err(Error::corrupt("the records", problem));
            }
            let is_full = added.end >= limit
                || keys.len() as u64 >= RECORDS_MAX
                || keys.bytes() >= KEY_BYTES_MAX;
            if is_full || !added.reaches(key.revision()) {
                break;
            }
            keys.push(key, pair.clone())?;
            added.push(*summary)?;
            encoded.extend_from_slice(&segment::header(*summary));
            encoded.extend_from_slice(pair);
            last = Some(key.revision());
            if encoded.len() >= WRITE_BYTES {
                added.file.write(added.end - encoded.len() as u64, &encoded)?;
                encoded.clear();
            }
        }
        added.file.write(added.end - encoded.len() as u64, &encoded)
    }

    pub(crate) fn bytes_limit(&self) -> u64 {
        (self.bytes() / PARTS).max(self.bytes_min).clamp(1, SEGMENT_BYTES_MAX)
    }

    /// Finishes the segment file that is being appended to, if any: writes its index as a footer, and syncs
    /// it.
    ///
    /// Fails on an I/O error, after which the caller must write nothing more.
    pub(crate) fn seal(&self) -> Result<()> {
        self.seal_open(&mut self.appender.lock())
    }

    fn seal_open(&self, appender: &mut Appender) -> Result<()> {
        let Some(open) = self.list.read().open().cloned() else {
            return Ok(());
        };
        debug_assert!(!open.slots.is_empty(), "no segment is empty");
        let footer = open.write_footer(&std::mem::take(&mut appender.keys))?;
        open.file.sync()?;
        appender.unsynced_bytes = 0;
        if let Some(open) = self.list.write().segments.last_mut() {
            open.set_sealed(footer);
        }
        Ok(())
    }

    /// Makes all records and the names of their files durable.
    pub(crate) fn sync(&self) -> Result<()> {
        let mut appender = self.appender.lock();
        self.sync_open(&mut appender)?;
        if appender.has_unsynced_name {
            self.folder.sync()?;
        }
        appender.has_unsynced_name = false;
        Ok(())
    }

    fn sync_open(&self, appender: &mut Appender) -> Result<()> {
        let open = self.list.read().open().map(|open| open.file.clone());
        if let Some(file) = open
            && appender.unsynced_bytes > 0
        {
            file.sync()?;
        }
        appender.unsynced_bytes = 0;
        Ok(())
    }

    /// Marks these compacted records as deleted. Skips those that are already marked or missing.
    pub(crate) fn remove(&self, keys: &[RevKey]) {
        if keys.is_empty() {
            return;
        }
        let mut list = self.list.write();
        for key in keys {
            if let Some((number, slot_index)) = find(&list.segments, key) {
                list.segments[number].kill(slot_index);
            }
        }
    }

    /// Returns the changes to the list of segment files, and to their metadata, since the last call.
    pub(crate) fn take_changes(&self) -> ManifestChanges {
        let mut list = self.list.write();
        debug_assert!(are_in_order(&list.segments), "the manifest must be valid at the next open");
        debug_assert!(
            list.segments.iter().all(|it| !list.replaced.contains(&it.file.id)),
            "the manifest keeps each segment that is in use"
        );
        ManifestChanges {
            entries: list.segments.iter_mut().filter_map(Segment::take_changed_entry).collect(),
            replaced: std::mem::take(&mut list.replaced),
        }
    }

    /// Frees the slots of all segments but the last, and returns their manifest entries. This is for a
    /// snapshot that is being received: it has no compacted records, and nothing reads it before
    /// [`reload_slots`](Segments::reload_slots).
    pub(crate) fn unload_slots(&self) -> Vec<(u64, Bytes)> {
        let mut list = self.list.write();
        let mut entries = Vec::new();
        for segment in list.segments.iter_mut().rev().skip(1).take_while(|it| !it.slots.is_empty())
        {
            debug_assert_eq!(segment.live.count, segment.slots.len() as u64);
            entries.extend(segment.take_changed_entry());
            segment.slots = Vec::new();
        }
        entries
    }

    /// Reads the slots that [`unload_slots`](Segments::unload_slots) has freed back from the files.
    pub(crate) fn reload_slots(&self) -> Result<()> {
        self.list.write().segments.iter_mut().try_for_each(Segment::reload_slots)
    }

    /// Deletes the files of the given segments. They must already be durably removed from the list of
    /// segments.
    pub(crate) fn remove_files(&self, ids: &[u64]) -> Result<()> {
        ids.iter().try_for_each(|id| self.folder.remove(*id))
    }

    /// Returns the number, total size and checksum sum of the live records.
    pub(crate) fn digest(&self) -> Digest {
        self.list.read().segments.iter().map(|it| it.live).sum()
    }

    /// Returns the size of the files.
    pub(crate) fn bytes(&self) -> u64 {
        self.list.read().segments.iter().map(Segment::file_bytes).sum()
    }

    /// Estimates the size that the files would have without their compacted records.
    pub(crate) fn live_bytes(&self) -> u64 {
        self.list.read().segments.iter().map(Segment::live_file_bytes).sum()
    }

    /// Estimates the bytes that live tombstones occupy in the files.
    pub(crate) fn tombstone_bytes(&self) -> u64 {
        self.list.read().segments.iter().map(Segment::tombstone_file_bytes).sum()
    }

    /// Returns the bytes of memory used to locate the records in the files.
    pub(crate) fn memory_bytes(&self) -> u64 {
        let list = self.list.read();
        list.segments.iter().map(|it| size_of_val(&it.slots[..])).sum::<usize>() as u64
    }

    /// Returns the size of each segment, in order of revision.
    pub(crate) fn sizes(&self) -> Vec<SegmentSize> {
        self.list.read().segments.iter().map(Segment::size).collect()
    }

    pub(crate) fn free_bytes(&self) -> Result<u64> {
        self.folder.free_bytes()
    }

    /// Returns an empty set of segments in the same folder. A rewrite fills it and passes it to
    /// [`replace`](Segments::replace).
    pub(crate) fn begin_copy(&self) -> Segments {
        Segments::empty(self.folder.clone(), SEGMENT_BYTES_MAX)
    }

    /// Replaces the adjacent segments with the given IDs by their rewritten `copy`, which must be finished
    /// and synced. Returns false and keeps the originals if their uncompacted records differ from the copy's.
    pub(crate) fn replace(&self, ids: &[u64], copy: &Segments) -> bool {
        let copies = &mut copy.list.write().segments;
        debug_assert!(!copies.iter().any(Segment::is_open), "a copy is sealed");
        let mut list = self.list.write();
        let start = list
            .segments
            .iter()
            .position(|it| it.file.id == ids[0])
            .expect("only one thread rewrites");
        let originals = &list.segments[start..start + ids.len()];
        // A compaction may have removed records since they were copied.
        if count_live(originals) != count_live(copies) {
            for copy in copies.iter_mut() {
                for slot_index in 0..copy.slots.len() {
                    if find(originals, &copy.summary(slot_index).key).is_none() {
                        copy.kill(slot_index);
                    }
                }
            }
        }
        if sum_digests(originals) != sum_digests(copies) {
            return false;
        }
        debug_assert!(originals.iter().map(|it| &it.file.id).eq(ids), "they are neighbours");
        list.segments.splice(start..start + ids.len(), copies.drain(..));
        debug_assert!(are_in_order(&list.segments));
        list.replaced.extend(ids);
        self.damage.lock().retain(&list.segments);
        true
    }

    /// Deletes the files of an abandoned rewrite.
    pub(crate) fn discard(self) -> Result<()> {
        let ids: Vec<u64> = self.sizes().iter().map(|size| size.id).collect();
        self.remove_files(&ids)
    }
}

fn count_live(segments: &[Segment]) -> u64 {
    segments.iter().map(|it| it.live.count).sum()
}

fn sum_digests(segments: &[Segment]) -> Digest {
    segments.iter().map(|it| it.live).sum()
}

impl List {
    fn open(&self) -> Option<&Segment> {
        self.segments.last().filter(|segment| segment.is_open())
    }

    /// Makes newly written records readable: merges them into the last segment if that is still being
    /// appended to, and otherwise adds them as a new segment.
    fn extend(&mut self, added: Segment) {
        match self.segments.last_mut() {
            Some(open) if open.is_open() => open.extend(added),
            _ => self.segments.push(added),
        }
    }
}

/// Returns true if the segments are in revision order, and all but the last are finished.
fn are_in_order(segments: &[Segment]) -> bool {
    segments.is_sorted_by(|left, right| !left.is_open() && left.last() < right.first)
}

/// Returns the segment index, and the record index within that segment, of the first record at or after
/// `revision`. The record index may be one past the segment's end.
fn seek(segments: &[Segment], revision: Revision) -> (usize, usize) {
    let after = segments.partition_point(|segment| segment.first <= revision);
    match after.checked_sub(1) {
        Some(number) => (number, segments[number].seek(revision)),
        None => (0, 0),
    }
}

/// Returns a record's segment index and its index within that segment, or `None` if it is compacted or
/// missing.
fn find(segments: &[Segment], key: &RevKey) -> Option<(usize, usize)> {
    let (number, slot_index) = seek(segments, key.revision());
    let slot: &Slot = segments.get(number)?.slots.get(slot_index)?;
    let is_it = segments[number].revision(slot) == key.revision()
        && slot.is_tombstone() == key.is_tombstone();
    (is_it && !slot.is_dead()).then_some((number, slot_index))
}
