//! The records: the content of each revision.
//!
//! ```text
//!  append ─► tail (in memory, readable at once) ─► flush thread ─► engine
//!  get    ─► tail, else value cache, else engine
//! ```
//!
//! The newest records are in the [tail](crate::tail) until the engine has them, so an append does
//! not wait for the disk. The exception is the store's back-pressure: if the tail has more than
//! [`unflushed_bytes_max`](Options::unflushed_bytes_max) bytes, the writer waits for the flush
//! thread.

use std::ops::{ControlFlow, Deref};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;

use bytes::{Bytes, BytesMut};
use parking_lot::MutexGuard;

use crate::backend::{self, Backend, Page, schema};
use crate::directory::{Condition, Directory};
use crate::error::{Error, Result};
use crate::ledger::Entries;
use crate::options::{Options, Position};
use crate::pipeline::{RebuildGuard, WriteBack};
use crate::recovery::{remove_above, rename_former_keys};
use crate::revision::{RevKey, Revision};
use crate::snapshot_file::{self, Loaded};
pub(crate) use crate::tail::{CompactionChanges, TableChange};
use crate::verify::{self, RecordSink, Stored};

/// Maximum number of records that are read from the engine at once.
const ASKED_AT_ONCE: usize = 4096;
/// Size of the memory that short records share, in bytes.
const COPIES_BYTES: usize = 64 * 1024;

/// All records of a store. Clones share them. Dropping the last clone closes them.
#[derive(Clone)]
pub(crate) struct Records {
    pub(crate) write_back: Arc<WriteBack>,
    _closer: Arc<Closer>,
}

/// The engine's content when it was opened, without the records.
#[derive(Debug, Default)]
pub(crate) struct Recovered {
    /// The log position of the content, or `None` for a new store.
    pub(crate) position: Option<Position>,
    /// All entries of all tables.
    pub(crate) tables: Entries,
}

/// The content of a snapshot, on disk beside the current content.
pub(crate) struct Prepared {
    _rebuild: RebuildGuard,
    engine: Arc<dyn Backend>,
    loaded: Loaded,
}

/// Stops compaction from removing records until this is dropped.
pub(crate) struct HoldGuard(Arc<WriteBack>);

impl Drop for HoldGuard {
    fn drop(&mut self) {
        self.0.holds.fetch_sub(1, Ordering::AcqRel);
    }
}

/// An encoded pair, for the time of a call.
pub(crate) enum Record<'a> {
    /// A pair in memory, which can be shared.
    Shared(&'a Bytes),
    /// A pair in a buffer of the engine.
    Lent(&'a [u8]),
}

impl Deref for Record<'_> {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Record::Shared(bytes) => bytes,
            Record::Lent(bytes) => bytes,
        }
    }
}

/// Copies short records into shared memory, which costs less than an allocation for each.
#[derive(Default)]
pub(crate) struct Copies {
    room: BytesMut,
}

impl Copies {
    /// Returns the record's bytes, copied if they are lent.
    pub(crate) fn keep(&mut self, record: &Record<'_>) -> Bytes {
        match record {
            Record::Shared(bytes) => Bytes::clone(bytes),
            Record::Lent(bytes) => self.copy(bytes),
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
    /// Opens the store's directory, checks everything in it, removes the records of an unfinished unit
    /// and starts the flush thread. Passes all other records to `sink`.
    ///
    /// Errors: those of [`Directory::open`], and [`Error::Corrupt`] with the damaged part. In that
    /// case nothing is changed.
    pub(crate) fn open(
        dir: &Path,
        options: &Options,
        sink: RecordSink<'_>,
    ) -> Result<(Records, Recovered)> {
        let (directory, condition) = Directory::open(dir, options.engine)?;
        let files = directory.generation_dir();
        let engine = backend::open(options.engine, &files, options.engine_cache_bytes)?;
        Self::start(directory, condition, Arc::from(engine), options, sink)
    }

    /// The same as [`open`](Records::open), with an engine that is already open.
    pub(crate) fn start(
        directory: Directory,
        condition: Condition,
        engine: Arc<dyn Backend>,
        options: &Options,
        sink: RecordSink<'_>,
    ) -> Result<(Records, Recovered)> {
        let Stored {
            durable,
            tables,
            blocks,
        } = match condition {
            Condition::Fresh => {
                engine.flush()?;
                directory.finish_creation()?;
                Stored::default()
            }
            Condition::Clean | Condition::Unclean => {
                let stored = verify::read_all(&*engine, condition == Condition::Clean, sink)?;
                directory.clear_clean()?;
                // An older release must not open the store from here on: it would not find the keys.
                directory.raise_format(options.engine)?;
                rename_former_keys(&*engine)?;
                remove_above(&*engine, stored.durable.as_ref())?;
                stored
            }
        };
        let position = durable.as_ref().map(|durable| durable.position.clone());
        let write_back = Arc::new(WriteBack::new(
            directory,
            engine,
            durable,
            blocks,
            options.clone(),
        )?);
        let flusher = write_back.clone();
        let thread = thread::Builder::new()
            .name("mvcc-flush".into())
            .spawn(move || flusher.run_flush_thread())
            .map_err(|error| Error::io("thread mvcc-flush", error))?;
        *write_back.thread.lock() = Some(thread);
        let records = Records {
            _closer: Arc::new(Closer(write_back.clone())),
            write_back,
        };
        Ok((records, Recovered { position, tables }))
    }

    /// Adds changes to the open unit. They can be read on return and are written to disk later.
    ///
    /// Waits while more than [`Options::unflushed_bytes_max`] bytes of closed units are not in the
    /// engine. After a fault it does not wait, but the changes are never written to disk.
    pub(crate) fn stage(&self, records: Vec<(RevKey, Bytes)>, tables: Vec<TableChange>) {
        self.write_back.wait_for_room();
        self.write_back.tail.write().stage(records, tables);
    }

    /// Closes the open unit. Everything since the last commit becomes durable together with
    /// `position`, or not at all.
    pub(crate) fn commit(&self, position: Position) {
        self.write_back.change_and_wake(|tail| {
            tail.commit(position);
            true
        });
    }

    /// Adds the changes of a compaction. They become durable with the open unit, or if there is
    /// none, by themselves after all earlier commits.
    pub(crate) fn append(&self, aside: CompactionChanges) {
        self.write_back.wait_for_room();
        self.write_back.change_and_wake(|tail| tail.append(aside));
    }

    /// Returns the encoded pair of the put at `revision`, or `None` if there is no such record.
    ///
    /// Errors: [`Error::Corrupt`] if the engine returns damaged bytes, or has lost the record. The store has
    /// then failed.
    pub(crate) fn get(&self, revision: Revision) -> Result<Option<Bytes>> {
        let key = revision.key();
        if let Some(value) = self.write_back.tail.read().get(&key) {
            return Ok(Some(value));
        }
        if let Some(value) = self.write_back.cache.get(&revision) {
            return Ok(Some(value));
        }
        let engine_key = schema::record_key(&key);
        let read = self.write_back.with_engine(|engine| {
            let sealed = engine.get(&engine_key)?;
            sealed
                .map(|sealed| schema::unseal(&engine_key, &sealed))
                .transpose()
        });
        let Some(value) = self.write_back.report_damage(read)? else {
            self.write_back.check_page(revision, revision)?;
            return Ok(None);
        };
        self.write_back.cache.insert(revision, value.clone());
        Ok(Some(value))
    }

    /// Records that another pair has replaced the one put at `revision`.
    pub(crate) fn replaced(&self, revision: Revision) {
        self.write_back.replaced.lock().add(revision);
    }

    /// Returns the encoded pairs put at `revisions`, in the same order. Reads them as
    /// [`get_each`](Records::get_each) does.
    ///
    /// Errors: those of [`get`](Records::get).
    pub(crate) fn get_all(&self, revisions: &[Revision]) -> Result<Vec<Option<Bytes>>> {
        let mut records = vec![None; revisions.len()];
        let mut copies = Copies::default();
        self.get_each(revisions, |place, record| {
            records[place] = Some(copies.keep(record));
        })?;
        Ok(records)
    }

    /// Passes the encoded pairs put at `revisions` to `each`, with their positions in `revisions`.
    /// Omits those that do not exist.
    ///
    /// Reads in order of revision, because records that were written together are stored together.
    /// Adds nothing to the cache, so that a long list does not evict what is read often.
    ///
    /// Errors: those of [`get`](Records::get).
    pub(crate) fn get_each(
        &self,
        revisions: &[Revision],
        mut each: impl FnMut(usize, &Record<'_>),
    ) -> Result<()> {
        let mut places: Vec<usize> = (0..revisions.len()).collect();
        places.sort_unstable_by_key(|place| revisions[*place]);
        for places in places.chunks(ASKED_AT_ONCE) {
            let mut recent = Vec::new();
            let stored = {
                // All records before the first one of the tail are in the engine and stay there.
                let tail = self.write_back.tail.read();
                let first = tail.first().map(|key| key.revision());
                let is_stored = |place: &usize| first.is_none_or(|first| revisions[*place] < first);
                let (stored, others) = places.split_at(places.partition_point(is_stored));
                let in_tail = |place: &usize| Some((*place, tail.get(&revisions[*place].key())?));
                recent.extend(others.iter().filter_map(in_tail));
                stored
            };
            for (place, record) in recent {
                each(place, &Record::Shared(&record));
            }
            let mut missing = Vec::with_capacity(stored.len());
            for place in stored {
                match self.write_back.cache.peek(&revisions[*place]) {
                    Some(record) => each(*place, &Record::Shared(&record)),
                    None => missing.push(*place),
                }
            }
            let stored: Vec<Revision> = missing.iter().map(|place| revisions[*place]).collect();
            self.get_stored(&stored, |index, record| {
                each(missing[index], &Record::Lent(record))
            })?;
        }
        Ok(())
    }

    /// Passes the encoded pairs that the engine has of the ascending `revisions` to `each`.
    fn get_stored(&self, revisions: &[Revision], mut each: impl FnMut(usize, &[u8])) -> Result<()> {
        if revisions.is_empty() {
            return Ok(());
        }
        let write_back = &self.write_back;
        write_back.request_read_optimization();
        let key = |revision: &Revision| schema::record_key(&revision.key());
        let keys: Vec<Bytes> = revisions.iter().map(key).collect();
        let (mut outcome, mut is_found) = (Ok(()), vec![false; keys.len()]);
        let read = write_back.with_engine(|engine| {
            engine.get_each(&keys, &mut |index, sealed| {
                is_found[index] = true;
                match schema::check(&keys[index], sealed) {
                    Ok(record) => each(index, record),
                    Err(error) => outcome = Err(error),
                }
            })
        });
        write_back.report_damage(read.and(outcome))?;
        // A compaction has removed the others, or the engine has lost them.
        for (revision, _) in revisions
            .iter()
            .zip(is_found)
            .filter(|(_, is_found)| !is_found)
        {
            write_back.check_page(*revision, *revision)?;
        }
        Ok(())
    }

    /// Passes the records with `from <= revision <= to` to `each` in order, page by page, until it
    /// breaks or has had `limit` of them. Returns the revision after the last one, or `None` if there
    /// are no more. Only one page is in memory.
    pub(crate) fn each_page(
        &self,
        from: Revision,
        to: Revision,
        limit: usize,
        mut each: impl FnMut(Vec<(RevKey, Bytes)>) -> ControlFlow<()>,
    ) -> Result<Option<Revision>> {
        let (mut next, mut left) = (Some(from), limit);
        while let Some(from) = next
            && left > 0
        {
            let page = self.scan_page(from, to, left)?;
            let Some((last, _)) = page.last() else {
                return Ok(None);
            };
            next = last.revision().next();
            left -= page.len();
            if each(page).is_break() {
                break;
            }
        }
        Ok(next)
    }

    /// Returns the first records with `from <= revision <= to`, in order: at most `limit`, and not many
    /// more bytes than [`Page::USUAL`]. Only an empty page means that there are no more. Does not change
    /// the cache. Records that are deleted at the same time may be included or not.
    pub(crate) fn scan_page(
        &self,
        from: Revision,
        to: Revision,
        limit: usize,
    ) -> Result<Vec<(RevKey, Bytes)>> {
        if from > to || limit == 0 {
            return Ok(Vec::new());
        }
        let page = Page {
            pairs: limit.min(Page::USUAL.pairs),
            ..Page::USUAL
        };
        let mut from = from;
        loop {
            // All records before the tail's first are in the engine, and stay there.
            let first = {
                let tail = self.write_back.tail.read();
                let first = tail.first().map(|key| key.revision());
                if first.is_some_and(|first| first <= from) {
                    return Ok(tail.scan(from, to, page.pairs));
                }
                first.filter(|first| *first <= to)
            };
            let stored = self.write_back.scan(from, to, page)?;
            match first {
                Some(first) if stored.is_empty() => from = first,
                _ => return Ok(stored.into_iter().map(|it| (it.key, it.value)).collect()),
            }
        }
    }

    /// Blocks until everything appended before, up to the last position, would survive a power cut.
    ///
    /// Errors: [`Error::Failed`] after a fault, [`Error::Closed`].
    pub(crate) fn flush(&self) -> Result<()> {
        self.write_back.flush()
    }

    /// Returns true if an append or a read would have to wait at the moment.
    pub(crate) fn is_behind(&self) -> bool {
        self.write_back.is_full() || self.write_back.engine.read().is_busy()
    }

    /// Number of bytes that are not in the engine.
    pub(crate) fn waiting_bytes(&self) -> u64 {
        self.write_back.tail.read().bytes() as u64
    }

    /// Number of bytes that the next flush may need on the disk.
    pub(crate) fn flush_room(&self) -> u64 {
        self.write_back.flush_room.load(Ordering::Relaxed)
    }

    /// Number of bytes on disk and waiting to be written.
    pub(crate) fn size(&self) -> u64 {
        let waiting = self.waiting_bytes();
        let on_disk = self.write_back.engine_bytes.load(Ordering::Relaxed);
        // A compressing engine may hold more data than it uses on disk. The quota limits the data,
        // so that it does not depend on the compression ratio.
        on_disk.max(self.write_back.live_bytes.load(Ordering::Relaxed)) + waiting
    }

    /// Total size of the current records, in the engine and waiting.
    pub(crate) fn size_in_use(&self) -> u64 {
        let waiting = self.waiting_bytes();
        self.write_back.live_bytes.load(Ordering::Relaxed) + waiting
    }

    /// The log index up to which the log may be purged: that of the flush before the last one, or 0
    /// if there is none.
    pub(crate) fn purgeable_index(&self) -> Arc<AtomicU64> {
        self.write_back.purgeable.clone()
    }

    /// The first fault of the flush thread. Nothing more is written after it.
    pub(crate) fn failure(&self) -> Option<String> {
        self.write_back.control.lock().failure.clone()
    }

    /// Writes and flushes the closed units, closes the engine, marks the directory as properly
    /// closed and unlocks it. Further calls do nothing.
    pub(crate) fn close(&self) {
        self.write_back.close();
    }

    /// Stops compaction from removing records until the guard is dropped. Waits for a batch in progress.
    pub(crate) fn compaction_hold(&self) -> HoldGuard {
        self.write_back.holds.fetch_add(1, Ordering::AcqRel);
        drop(self.write_back.batch_gate.lock());
        HoldGuard(self.write_back.clone())
    }

    /// Begins a batch of a compaction, which lasts until the guard is dropped. Returns `None` if compaction
    /// is held back.
    pub(crate) fn begin_batch(&self) -> Option<MutexGuard<'_, ()>> {
        Some(self.write_back.batch_gate.lock()).filter(|_| !self.compaction_held())
    }

    /// Returns true if compaction is held back.
    pub(crate) fn compaction_held(&self) -> bool {
        self.write_back.holds.load(Ordering::Acquire) > 0
    }

    /// Reads a snapshot file into the next generation, as the content of `position`. The content is
    /// checked and on disk on return, but not in use. Cancels a defragmentation in progress.
    ///
    /// Errors: [`Error::Corrupt`] and [`Error::NewerFormat`] for the snapshot.
    pub(crate) fn prepare_install(&self, file: &Path, position: Position) -> Result<Prepared> {
        let write_back = &self.write_back;
        write_back.installs_waiting.fetch_add(1, Ordering::AcqRel);
        let rebuild = self.write_back.rebuild_guard();
        write_back.installs_waiting.fetch_sub(1, Ordering::AcqRel);
        let files = write_back
            .directory
            .lock()
            .as_ref()
            .ok_or(Error::Closed)?
            .next_generation()?;
        let kind = write_back.options.engine;
        let engine = backend::open(kind, &files, write_back.options.engine_cache_bytes)?;
        let loaded = snapshot_file::load_file(file, &*engine, position)?;
        Ok(Prepared {
            _rebuild: rebuild,
            engine: Arc::from(engine),
            loaded,
        })
    }

    /// Replaces the whole content by the prepared one. A crash leaves either the old content or the
    /// new. Records that were appended before and are not in the snapshot are lost.
    ///
    /// Errors: [`Error::Failed`] after a fault. The old content then stays.
    pub(crate) fn finish_install(&self, prepared: Prepared) -> Result<Recovered> {
        let write_back = &self.write_back;
        let mut guard = write_back.directory.lock();
        let directory = guard.as_mut().ok_or(Error::Closed)?;
        let Prepared {
            _rebuild,
            engine,
            loaded:
                Loaded {
                    durable,
                    tables,
                    blocks,
                },
        } = prepared;
        let old = {
            let mut io = write_back.io.lock();
            if let Some(message) = self.failure() {
                return Err(Error::Failed { message });
            }
            directory.switch()?;
            let old = std::mem::replace(&mut *write_back.engine.write(), engine);
            write_back.replaced(&durable, blocks);
            io.replace(durable.clone());
            old
        };
        // The old content is never read again, so this error does no harm.
        if let Err(error) = old.close() {
            tracing::warn!(%error, "cannot close the replaced engine");
        }
        drop(old);
        directory.remove_others()?;
        Ok(Recovered {
            position: Some(durable.position),
            tables,
        })
    }
}

#[cfg(test)]
pub(crate) mod tests;
