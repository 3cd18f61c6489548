//! The records: the content of each revision.
//!
//! ```text
//!  append ─► tail (in memory, readable at once) ─► flush thread ─► segments
//!  get    ─► tail, else value cache, else segments
//! ```
//!
//! The newest records are in the [tail](crate::storage::tail) until they are written, so an append does
//! not wait for the disk. The exception is the store's back-pressure: if the tail has more than
//! [`unflushed_bytes_max`](Options::unflushed_bytes_max) bytes, the writer waits for the flush
//! thread.

use std::convert::Infallible;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use bytes::{Bytes, BytesMut};
use parking_lot::MutexGuard;

use crate::backend::{Backend, Page};
use crate::error::{Error, Result};
use crate::integrity::local_digest::Summary;
use crate::options::{Access, Options, Position};
use crate::revision::{RevKey, Revision};
use crate::storage::convert::open_current;
use crate::storage::directory::{Condition, Directory, remove_dir};
use crate::storage::generation::{Generation, open_engine};
use crate::storage::pipeline::{RebuildGuard, WriteBack};
pub(crate) use crate::storage::segments::Record;
use crate::storage::segments::Segments;
use crate::storage::tables::Tables;
pub(crate) use crate::storage::tail::{CompactionChanges, TableChange};
use crate::transfer::snapshot_file;

/// Maximum number of records that are looked up in the segments at once.
const LOOKUP_BATCH: usize = 4096;
/// Size in bytes of each shared buffer that short records are copied into.
const COPIES_BYTES: usize = 64 * 1024;

/// The stored puts and deletions of all revisions, in memory or on disk. Clones share them, and dropping the
/// last clone closes the files.
#[derive(Clone)]
pub(crate) struct Records {
    pub(crate) write_back: Arc<WriteBack>,
    _closer: Arc<Closer>,
}

/// The Raft log position and the metadata tables that were found on disk.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    /// The log position of the content, or `None` for a new store.
    pub(crate) position: Option<Position>,
    pub(crate) tables: Tables,
}

/// A received snapshot, written next to the current data and ready to install. Dropping this removes its
/// files.
pub struct Prepared {
    generation: Generation,
    tables: Tables,
    files: NextFiles,
}

/// The directory in which a received snapshot is written. Dropping this removes it, unless `dir` was taken.
struct NextFiles {
    dir: Option<PathBuf>,
    _rebuild: RebuildGuard,
}

impl Drop for NextFiles {
    fn drop(&mut self) {
        if let Some(Err(error)) = self.dir.as_deref().map(remove_dir) {
            tracing::warn!(%error, "cannot remove an unused copy of the store");
        }
    }
}

/// Keeps compaction from removing any record until this is dropped.
pub(crate) struct HoldGuard(Arc<WriteBack>);

impl Drop for HoldGuard {
    fn drop(&mut self) {
        self.0.holds.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Copies short records into shared buffers, which is cheaper than one allocation per record.
#[derive(Default)]
pub(crate) struct Copies {
    room: BytesMut,
}

impl Copies {
    /// Returns the record as owned bytes, copying it only if it is in a temporary buffer.
    pub(crate) fn keep(&mut self, record: &Record<'_>) -> Bytes {
        match record {
            Record::Shared(bytes) => Bytes::clone(bytes),
            Record::Borrowed(bytes) => self.copy(bytes),
        }
    }

    fn copy(&mut self, record: &[u8]) -> Bytes {
        if record.len() > COPIES_BYTES / 16 {
            return Bytes::copy_from_slice(record);
        }
        if self.room.capacity() < record.len() {
            self.room = BytesMut::with_capacity(COPIES_BYTES);
        }
        self.room.extend_from_slice(record);
        self.room.split().freeze()
    }
}

struct Closer(Arc<WriteBack>);

impl Drop for Closer {
    fn drop(&mut self) {
        self.0.close();
    }
}

impl Records {
    /// Opens the store's directory, converts an older format, passes the segments to `load`, and starts the
    /// background threads.
    ///
    /// Fails like [`Directory::open`] or `load`, with [`Error::Corrupt`] if the files are damaged, or with
    /// [`Error::NoRoom`] if there is no space for a conversion. The data is unchanged in each case.
    pub(crate) fn open<T>(
        dir: &Path,
        options: &Options,
        load: impl FnOnce(&Segments) -> Result<T>,
    ) -> Result<(Records, Recovered, T)> {
        let (directory, condition) = Directory::open_with(dir, options)?;
        let engine = open_engine(&directory.generation_dir(), options)?;
        Self::start(directory, condition, engine, options, load)
    }

    /// Like [`open`](Records::open), with an engine that is already open.
    pub(crate) fn start<T>(
        mut directory: Directory,
        condition: Condition,
        engine: Arc<dyn Backend>,
        options: &Options,
        load: impl FnOnce(&Segments) -> Result<T>,
    ) -> Result<(Records, Recovered, T)> {
        let (generation, tables) = match condition {
            Condition::Fresh => {
                let generation = Generation::create(&directory.generation_dir(), engine, options)?;
                directory.finish_creation()?;
                (generation, Tables::default())
            }
            _ => open_current(&mut directory, condition, engine, options)?,
        };
        if options.access == Access::Salvage {
            generation.segments.drop_damaged()?;
        }
        generation.segments.ensure_intact()?;
        let loaded = load(&generation.segments)?;
        if options.access == Access::Write {
            directory.clear_clean()?;
            directory.raise_format(options.engine)?;
        }
        let position = generation.committed.clone().map(|it| it.position);
        let write_back = Arc::new(WriteBack::new(directory, generation, options.clone())?);
        let records = Records { _closer: Arc::new(Closer(write_back.clone())), write_back };
        records.spawn("mvcc-flush", |it| it.run_flush_thread())?;
        if options.access == Access::Write {
            records.spawn("mvcc-rewrite", WriteBack::run_rewrite_thread)?;
        }
        Ok((records, Recovered { position, tables }, loaded))
    }

    fn spawn(&self, name: &str, run: fn(&Arc<WriteBack>)) -> Result<()> {
        let write_back = self.write_back.clone();
        let thread = thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || run(&write_back))
            .map_err(|error| Error::io(format!("thread {name}"), error))?;
        self.write_back.threads.lock().push(thread);
        Ok(())
    }

    /// Adds changes that the next `commit` will include. They are readable on return, and are written to disk
    /// later.
    ///
    /// Blocks while more than [`Options::unflushed_bytes_max`] committed bytes are unwritten. If the store
    /// has failed, it does not block, and the changes never reach the disk.
    pub(crate) fn stage(&self, records: Vec<(RevKey, Bytes)>, tables: Vec<TableChange>) {
        self.write_back.wait_for_room();
        self.write_back.tail.write().stage(records, tables);
    }

    /// Like [`stage`](Records::stage), for a transaction that may not fit into memory. The records are
    /// written early, but become durable only after the next `commit`. Until then, a [flush](Records::flush)
    /// may block.
    pub(crate) fn stage_part(&self, records: Vec<(RevKey, Bytes)>) {
        self.write_back.wait_for_room();
        self.write_back.change_and_wake(|tail| {
            tail.stage(records, Vec::new());
            tail.split();
            true
        });
    }

    /// Ends an atomic group of changes: everything staged since the last commit will become durable together
    /// with the Raft log `position`, or not at all.
    pub(crate) fn commit(&self, position: Position) {
        self.write_back.change_and_wake(|tail| {
            tail.commit(position);
            true
        });
    }

    /// Queues a compaction's changes. They become durable after all earlier commits, and no later than the
    /// writer's next commit.
    pub(crate) fn append(&self, aside: CompactionChanges) {
        self.write_back.wait_for_room();
        self.write_back.change_and_wake(|tail| tail.append(aside));
    }

    /// Returns the encoded key-value pair of the put at `revision`, or `None` if there is no such record.
    ///
    /// Fails with [`Error::Corrupt`] if the record is damaged and is not [repaired](crate::repair) in time.
    pub(crate) fn get(&self, revision: Revision) -> Result<Option<Bytes>> {
        if let Some(value) = self.get_recent(revision) {
            return Ok(Some(value));
        }
        let mut stored = None;
        self.get_stored(&[revision], |_, pair| stored = Some(pair.to_bytes()))?;
        if let Some(value) = &stored {
            self.write_back.cache.insert(revision, value.clone());
        }
        Ok(stored)
    }

    /// Returns a record from memory, if it is either unwritten or in the value cache.
    fn get_recent(&self, revision: Revision) -> Option<Bytes> {
        let unwritten = self.write_back.tail.read().get(&revision.key());
        unwritten.or_else(|| self.write_back.cache.get(&revision))
    }

    /// Like [`get`](Records::get) for each of `revisions`, with overlapping disk reads.
    pub(crate) fn get_and_cache(&self, revisions: &[Revision]) -> Result<Vec<Option<Bytes>>> {
        if let [revision] = revisions {
            return Ok(vec![self.get(*revision)?]);
        }
        let mut records = Vec::from_iter(revisions.iter().map(|it| self.get_recent(*it)));
        let mut missing = Vec::from_iter((0..records.len()).filter(|it| records[*it].is_none()));
        missing.sort_unstable_by_key(|position| revisions[*position]);
        let stored = Vec::from_iter(missing.iter().map(|position| revisions[*position]));
        self.get_stored(&stored, |index, pair| {
            let pair = pair.to_bytes();
            self.write_back.cache.insert(stored[index], pair.clone());
            records[missing[index]] = Some(pair);
        })?;
        Ok(records)
    }

    /// Records that the value put at `revision` was overwritten or deleted, so that it soon leaves the cache.
    pub(crate) fn replaced(&self, revision: Revision) {
        self.write_back.replaced.lock().add(revision);
    }

    /// Returns the encoded key-value pairs put at `revisions`, in the same order. Reads them as
    /// [`get_each`](Records::get_each) does.
    ///
    /// Fails like [`get`](Records::get).
    pub(crate) fn get_all(&self, revisions: &[Revision]) -> Result<Vec<Option<Bytes>>> {
        let mut records = vec![None; revisions.len()];
        let mut copies = Copies::default();
        self.get_each(revisions, |position, record| {
            records[position] = Some(copies.keep(record));
        })?;
        Ok(records)
    }

    /// Passes the encoded key-value pairs put at `revisions` to `each`, with their positions in `revisions`.
    /// Omits those that do not exist.
    ///
    /// Reads in order of revision, because records that were written together are stored together.
    /// Adds nothing to the cache, so that a long list does not evict what is read often.
    ///
    /// Fails like [`get`](Records::get).
    pub(crate) fn get_each(
        &self,
        revisions: &[Revision],
        mut each: impl FnMut(usize, &Record<'_>),
    ) -> Result<()> {
        let mut positions: Vec<usize> = (0..revisions.len()).collect();
        positions.sort_unstable_by_key(|position| revisions[*position]);
        for positions in positions.chunks(LOOKUP_BATCH) {
            let mut recent = Vec::new();
            let stored = {
                // Records older than the first unwritten one are all in the segments, even after the lock is
                // released.
                let tail = self.write_back.tail.read();
                let first = tail.first().map(|key| key.revision());
                let is_stored =
                    |position: &usize| first.is_none_or(|first| revisions[*position] < first);
                let (stored, others) = positions.split_at(positions.partition_point(is_stored));
                recent.extend(others.iter().filter_map(|position| {
                    let record = tail.get(&revisions[*position].key())?;
                    Some((*position, record))
                }));
                stored
            };
            for (position, record) in recent {
                each(position, &Record::Shared(&record));
            }
            let mut missing = Vec::with_capacity(stored.len());
            for position in stored {
                match self.write_back.cache.peek(&revisions[*position]) {
                    Some(record) => each(*position, &Record::Shared(&record)),
                    None => missing.push(*position),
                }
            }
            let stored: Vec<Revision> =
                missing.iter().map(|position| revisions[*position]).collect();
            self.get_stored(&stored, |index, record| each(missing[index], record))?;
        }
        Ok(())
    }

    /// Returns the first records with `from <= revision <= to`, in order, limited to `limit` records and
    /// about the size of [`Page::USUAL`]. Only an empty result means that there are no more. Does not change
    /// the cache. Records that are being compacted may be missing.
    pub(crate) fn scan_page(
        &self,
        from: Revision,
        to: Revision,
        limit: usize,
    ) -> Result<Vec<(RevKey, Bytes)>> {
        self.scan_within(from, to, Page { pairs: limit.min(Page::USUAL.pairs), ..Page::USUAL })
    }

    /// Like [`scan_page`](Records::scan_page), but uses the limits in `page`. Records that are not written
    /// yet are shared rather than copied, so `page.bytes` does not apply to them.
    pub(crate) fn scan_within(
        &self,
        from: Revision,
        to: Revision,
        page: Page,
    ) -> Result<Vec<(RevKey, Bytes)>> {
        let stored = |segments: &Segments, from| {
            let records =
                self.write_back.read_with_repair(segments, || segments.scan(from, to, page))?;
            Ok(records.into_iter().map(|(summary, pair)| (summary.key, pair)).collect())
        };
        self.page((from, to), page.pairs, stored, |record| record)
    }

    /// Like [`scan_page`](Records::scan_page), but also returns each record's checksum, and uses the limits
    /// in `page`.
    pub(crate) fn scan_hashed(
        &self,
        from: Revision,
        to: Revision,
        page: Page,
    ) -> Result<Vec<(Summary, Bytes)>> {
        let stored = |segments: &Segments, from| {
            self.write_back.read_with_repair(segments, || segments.scan(from, to, page))
        };
        self.page((from, to), page.pairs, stored, |(key, pair)| (Summary::of(key, &pair), pair))
    }

    /// Returns the revision, checksum and length of the first records with `from <= revision <= to`, in
    /// order. Only an empty result means that there are no more. Reads no file.
    pub(crate) fn summaries(&self, from: Revision, to: Revision) -> Vec<Summary> {
        let stored =
            |it: &Segments, from| Ok::<_, Infallible>(it.summaries(from, to, LOOKUP_BATCH));
        let Ok(summaries) =
            self.page((from, to), LOOKUP_BATCH, stored, |(key, pair)| Summary::of(key, &pair));
        summaries
    }

    /// Calls `each` with the revision, checksum and length of every record up to the revision `to`, in order.
    pub(crate) fn each_summary(&self, to: Revision, mut each: impl FnMut(Summary)) {
        let mut next = Some(Revision::default());
        while let Some(from) = next {
            let page = self.summaries(from, to);
            next = page.last().and_then(|last| last.key.revision().next());
            page.into_iter().for_each(&mut each);
        }
    }

    /// Returns the next page of records with `from <= revision <= to`. Older records come from the segment
    /// files, through the `stored` callback. After those, up to `limit` unwritten records come from memory,
    /// and the `recent` callback converts each to a `T`.
    fn page<T, E>(
        &self,
        (mut from, to): (Revision, Revision),
        limit: usize,
        stored: impl Fn(&Segments, Revision) -> std::result::Result<Vec<T>, E>,
        recent: impl Fn((RevKey, Bytes)) -> T,
    ) -> std::result::Result<Vec<T>, E> {
        while from <= to && limit > 0 {
            // Records older than the first unwritten one are all in the segments, even after the lock is
            // released.
            let tail = self.write_back.tail.read();
            let first = tail.first().map(|key| key.revision());
            if first.is_some_and(|first| first <= from) {
                let records = tail.scan(from, to, limit);
                drop(tail);
                return Ok(records.into_iter().map(recent).collect());
            }
            drop(tail);
            let page = stored(&self.write_back.segments(), from)?;
            match first {
                Some(first) if page.is_empty() => from = first,
                _ => return Ok(page),
            }
        }
        Ok(Vec::new())
    }

    /// Returns the sum of the CRCs of the records with `from <= revision <= to`. Reads no file.
    pub(crate) fn sum(&self, from: Revision, to: Revision) -> u64 {
        let recent = self.write_back.tail.read().scan(from, to, usize::MAX);
        let crcs = recent.iter().map(|(key, pair)| Summary::of(*key, pair).crc);
        // The unwritten records may have reached the segments meanwhile. Do not count them twice.
        let first = recent.first().map(|(key, _)| key.revision());
        let to = first.map_or(to, |first| Revision::new(first.main, first.sub - 1));
        let stored = self.write_back.segments().sum(from, to);
        crcs.map(u64::from).fold(stored, u64::wrapping_add)
    }

    /// Blocks until all committed changes would survive a power cut.
    ///
    /// Fails if the store fails or closes first.
    pub(crate) fn flush(&self) -> Result<()> {
        self.write_back.flush()
    }

    /// Returns true if the disk has fallen so far behind that an append would block.
    pub(crate) fn is_behind(&self) -> bool {
        self.write_back.is_full()
    }

    /// Size in bytes of the changes that are still only in memory.
    pub(crate) fn waiting_bytes(&self) -> u64 {
        self.write_back.tail.read().bytes() as u64
    }

    /// Number of bytes that the next flush may need on the disk.
    pub(crate) fn flush_room(&self) -> u64 {
        self.write_back.flush_room.load(Ordering::Relaxed)
    }

    /// Number of bytes on disk and waiting to be written.
    pub(crate) fn size(&self) -> u64 {
        self.write_back.disk_bytes() + self.waiting_bytes()
    }

    /// Like [`Self::size`], but excludes compacted records and the free space in the metadata database.
    pub(crate) fn size_in_use(&self) -> u64 {
        let entries = self.write_back.entry_bytes.load(Ordering::Relaxed);
        self.write_back.live_bytes.load(Ordering::Relaxed) + entries + self.waiting_bytes()
    }

    /// The index up to which the Raft log may be purged: that of the flush before the last one, or 0 if there
    /// is none. The lag lets the Raft log replay the last flush if it turns out to be damaged.
    pub(crate) fn purgeable_index(&self) -> Arc<AtomicU64> {
        self.write_back.purgeable.clone()
    }

    /// The first fatal error, if any. Nothing is written after it.
    pub(crate) fn failure(&self) -> Option<String> {
        self.write_back.control.lock().failure.clone()
    }

    /// Flushes all committed changes, closes the database, marks the shutdown as clean and unlocks the
    /// directory. Further calls do nothing.
    pub(crate) fn close(&self) {
        self.write_back.close();
    }

    /// Stops compaction from removing records until the guard is dropped. Waits for a batch in progress.
    pub(crate) fn compaction_hold(&self) -> HoldGuard {
        self.write_back.holds.fetch_add(1, Ordering::AcqRel);
        drop(self.write_back.batch_gate.lock());
        HoldGuard(self.write_back.clone())
    }

    /// Allows a compaction to remove one batch of records while it holds the returned guard. Returns `None`
    /// while a snapshot, backup or hash is reading the records.
    pub(crate) fn begin_batch(&self) -> Option<MutexGuard<'_, ()>> {
        let batch = self.write_back.batch_gate.lock();
        if self.compaction_held() { None } else { Some(batch) }
    }

    /// Returns true while a snapshot, backup or hash keeps compaction from removing records.
    pub(crate) fn compaction_held(&self) -> bool {
        self.write_back.holds.load(Ordering::Acquire) > 0
    }

    /// Writes a snapshot to a new set of store files, as the state at the Raft log `position`. On return the
    /// files are verified and durable, but not yet in use. Cancels a running segment rewrite.
    ///
    /// Fails if the snapshot is damaged or in a newer format, or on an I/O error.
    pub(crate) fn prepare_install(
        &self,
        snapshot: &mut dyn Read,
        position: Position,
        current_tables: &Tables,
    ) -> Result<Prepared> {
        let write_back = &self.write_back;
        write_back.installs_waiting.fetch_add(1, Ordering::AcqRel);
        let rebuild = self.write_back.rebuild_guard();
        write_back.installs_waiting.fetch_sub(1, Ordering::AcqRel);
        let dir = write_back.directory.lock().as_ref().ok_or(Error::Closed)?.next_generation()?;
        let options = &write_back.options;
        let files = NextFiles { dir: Some(dir.clone()), _rebuild: rebuild };
        let mut generation = Generation::create(&dir, open_engine(&dir, options)?, options)?;
        let tables =
            snapshot_file::load(snapshot, &mut generation, Some(position), current_tables)?;
        Ok(Prepared { files, generation, tables })
    }

    /// Replaces the whole content by the prepared one. A crash leaves either the old content or the
    /// new. Records that were appended before and are not in the snapshot are lost.
    ///
    /// Calls `free_memory` once the new content has been chosen on disk, before loading it into memory.
    ///
    /// Fails with [`Error::Failed`], and keeps the old content, if the store has already failed.
    pub(crate) fn finish_install(
        &self,
        mut prepared: Prepared,
        free_memory: impl FnOnce(),
    ) -> Result<Recovered> {
        let write_back = &self.write_back;
        let mut guard = write_back.directory.lock();
        let directory = guard.as_mut().ok_or(Error::Closed)?;
        let position = prepared.generation.committed.clone().map(|it| it.position);
        let old = {
            let mut generation = write_back.lock_generation()?;
            // Keep the new files from here on: even a switch that reports an error may have taken effect.
            prepared.files.dir = None;
            directory.switch()?;
            free_memory();
            write_back.fail_unless_closed(prepared.generation.segments.reload_slots())?;
            let old = std::mem::replace(&mut *generation, prepared.generation);
            write_back.replaced(&generation)?;
            old
        };
        // The old database is never read again, so a failure to close it is harmless.
        if let Err(error) = old.engine.close() {
            tracing::warn!(%error, "cannot close the replaced database; no data is affected");
        }
        drop(old);
        directory.remove_others()?;
        Ok(Recovered { position, tables: prepared.tables })
    }
}

#[cfg(test)]
pub(crate) mod tests;
