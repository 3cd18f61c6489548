//! A generation: one complete set of the store's files, made up of [segments](crate::storage::segments) and
//! an engine.
//!
//! ```text
//! write    records ─► the open segment          tables and the position wait in memory
//! commit   1  sync the segment
//!          2  one batch for the engine: the position, the tables and the manifest; flush it
//!          3  remove the files that the manifest no longer names
//! ```
//!
//! The engine learns of records only after they are durable, and only at the end of a flush unit. So its last
//! batch describes whole flush units, and the first write after a restart discards everything beyond them.
//! Opening the store discards nothing, because the member may still discover that the engine is outdated.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::backend::image::Image;
use crate::backend::schema::{self, DurablePosition, Table};
use crate::backend::{self, Backend, Batch};
use crate::error::Result;
use crate::integrity::engine_check;
use crate::integrity::local_digest::Digest;
use crate::options::{Access, EngineKind, Options, Position};
use crate::revision::Revision;
use crate::storage::directory::engine_files;
use crate::storage::page_cache::{Pause, reload};
use crate::storage::segments::Segments;
use crate::storage::tables::Tables;
use crate::storage::tail::Chunk;

/// Bytes that an engine needs for an entry besides its key and value.
const ENTRY_OVERHEAD: u64 = 16;
/// Number of table changes after which they are passed to the engine. Each takes a few hundred bytes of
/// memory on its way there.
const PENDING_MAX: usize = if cfg!(test) { 64 } else { 8192 };

/// One complete set of the store's files (a metadata database and segment files), with the writes to them
/// that are not yet durable.
pub(crate) struct Generation {
    pub(crate) engine: Arc<dyn Backend>,
    pub(crate) segments: Arc<Segments>,
    /// The Raft log position and content checksums of the last durable commit, or `None` for a new store.
    pub(crate) committed: Option<DurablePosition>,
    /// The Raft log position and revision up to which changes are completely written, but maybe not yet
    /// durable.
    written: Option<(Position, Revision)>,
    /// The engine keys that the next commit sets, or removes if the value is `None`.
    pending: BTreeMap<Bytes, Option<Bytes>>,
    /// The count, size and CRC sum of the entries that were passed to the engine, for detecting lost entries.
    entries: Digest,
    /// Number of bytes written since the last commit.
    pub(crate) uncommitted_bytes: usize,
    /// True if there are writes to make durable, and they end with a complete atomic group of changes.
    can_commit: bool,
    /// True until the data that the previous process wrote after its last commit has been removed.
    pub(crate) needs_recovery: bool,
    engine_kind: EngineKind,
}

/// Opens the redb or sled database in `dir`. For read-only access, opens an in-memory copy of it.
pub(crate) fn open_engine(dir: &Path, options: &Options) -> Result<Arc<dyn Backend>> {
    if options.access != Access::Write {
        return Image::read(dir)?.open(options).map(Arc::from);
    }
    backend::open(options.engine, dir, options.engine_cache_bytes).map(Arc::from)
}

/// Rereads the engine's files from the disk into the page cache, so that a check sees what the disk holds.
pub(crate) fn reload_engine(dir: &Path, pause: Pause<'_>) -> Result<()> {
    engine_files(dir)?.iter().try_for_each(|path| reload(path, pause))
}

impl Generation {
    /// Creates an empty set of store files in `dir`, which must contain nothing but the newly opened
    /// `engine`.
    pub(crate) fn create(dir: &Path, engine: Arc<dyn Backend>, options: &Options) -> Result<Self> {
        let segments = Segments::create(dir, options)?;
        let mut batch = Batch::default();
        batch.put(schema::LAYOUT, schema::seal(schema::LAYOUT, b""));
        engine.write(&batch)?;
        engine.flush()?;
        Ok(Generation::new(engine, segments, None, options))
    }

    /// Opens the store files in `dir` without changing them, and also returns the metadata tables. Verifies
    /// everything except the values in full segment files. Damaged records in the unfinished segment file are
    /// [marked for repair](Segments::wanted), and their keys are unreliable.
    ///
    /// Fails with [`Error::Corrupt`](crate::Error::Corrupt) on any other damage.
    pub(crate) fn open(
        dir: &Path,
        engine: Arc<dyn Backend>,
        options: &Options,
    ) -> Result<(Generation, Tables)> {
        let stored = engine_check::read_engine(&*engine)?;
        let segments = Segments::open(dir, &stored.manifest, options)?;
        let written = stored.durable.as_ref().map(|durable| durable.records);
        let place = || "the records".to_owned();
        if let Err(error) = segments.digest().expect(written.unwrap_or_default(), place) {
            // A damaged record header would explain why the checksums differ, so prefer that more precise
            // error.
            match segments.ensure_intact() {
                Err(_) if options.access == Access::Salvage => {}
                whole => return whole.and(Err(error)),
            }
        }
        let mut generation = Generation::new(engine, segments, stored.durable, options);
        generation.needs_recovery = options.access == Access::Write;
        Ok((generation, stored.tables))
    }

    fn new(
        engine: Arc<dyn Backend>,
        segments: Segments,
        at: Option<DurablePosition>,
        options: &Options,
    ) -> Self {
        Generation {
            engine,
            segments: Arc::new(segments),
            written: at.clone().map(|at| (at.position, at.revision)),
            entries: at.as_ref().map(|at| at.entries).unwrap_or_default(),
            committed: at,
            pending: BTreeMap::new(),
            uncommitted_bytes: 0,
            can_commit: false,
            needs_recovery: true,
            engine_kind: options.engine,
        }
    }

    /// Removes what the previous process wrote after its last commit. Those changes are replayed from the
    /// Raft log.
    fn recover(&self) -> Result<()> {
        let unnamed = self.segments.recover()?;
        if !unnamed.is_empty() {
            // If a sync failed in the previous process, the list of segment files may be only in the page
            // cache.
            self.engine.flush()?;
        }
        self.remove_files(&unnamed)
    }

    /// Writes a chunk of changes without making them durable. After an error, the caller must write nothing
    /// more.
    pub(crate) fn write(&mut self, chunk: &Chunk) -> Result<()> {
        if std::mem::take(&mut self.needs_recovery) {
            self.recover()?;
        }
        self.can_commit = false;
        self.segments.append(&chunk.records)?;
        self.segments.remove(&chunk.deletes);
        for change in &chunk.tables {
            let key = schema::table_key(change.table, &change.key);
            self.pending.insert(key, change.value.clone());
        }
        if let Some(position) = &chunk.position {
            self.written = Some((position.clone(), chunk.revision));
        }
        self.uncommitted_bytes += chunk.bytes;
        self.can_commit = chunk.ends_unit();
        Ok(())
    }

    /// Calls [`Segments::unload_slots`], and keeps the manifest entries for the next commit.
    pub(crate) fn unload_slots(&mut self) {
        for (id, entry) in self.segments.unload_slots() {
            self.pending.insert(schema::segment_key(id), Some(entry));
        }
    }

    /// Returns true if so many table changes wait in memory that they should be committed.
    pub(crate) fn has_many_pending(&self) -> bool {
        self.pending.len() >= PENDING_MAX
    }

    /// Commits the appended records and `tables` as the state at `position`. If a key occurs twice in
    /// `tables`, the later entry wins. This is not atomic, so the generation must not be in use yet.
    pub(crate) fn finish(
        &mut self,
        tables: impl Iterator<Item = (Table, Bytes, Bytes)>,
        position: Position,
        revision: Revision,
    ) -> Result<()> {
        for (table, key, value) in tables {
            self.pending.insert(schema::table_key(table, &key), Some(value));
            if self.has_many_pending() {
                let batch = self.take_pending()?;
                self.engine.write(&batch)?;
                self.engine.flush()?;
            }
        }
        (self.written, self.can_commit) = (Some((position, revision)), true);
        self.commit().map(drop)
    }

    /// Makes everything written so far durable. Returns false if there is nothing to commit, or if an atomic
    /// group of changes is partly written. After an error, the caller must write nothing more.
    pub(crate) fn commit(&mut self) -> Result<bool> {
        let (true, Some((position, revision))) = (self.can_commit, self.written.clone()) else {
            return Ok(false);
        };
        self.segments.sync()?;
        let changes = self.segments.take_changes();
        let entries = changes.entries.into_iter().map(|(id, it)| (id, Some(it)));
        for (id, entry) in entries.chain(changes.replaced.iter().map(|id| (*id, None))) {
            self.pending.insert(schema::segment_key(id), entry);
        }
        let mut batch = self.take_pending()?;
        let durable = DurablePosition {
            position,
            revision,
            records: self.segments.digest(),
            entries: self.entries,
        };
        schema::put_position(&mut batch, &durable);
        self.engine.write(&batch)?;
        self.engine.flush()?;
        (self.committed, self.uncommitted_bytes, self.can_commit) = (Some(durable), 0, false);
        self.remove_files(&changes.replaced)?;
        self.engine.maintain()?;
        Ok(true)
    }

    /// Drains the pending metadata writes into a batch. The caller must write it to the engine.
    fn take_pending(&mut self) -> Result<Batch> {
        let keys: Vec<Bytes> = self.pending.keys().cloned().collect();
        let mut batch = Batch::default();
        // The old values are not verified here. A damaged one makes the checksum totals wrong, which the next
        // integrity check detects.
        self.engine.get_each(&keys, &mut |index, sealed| {
            self.entries -= schema::digest(&keys[index], sealed);
        })?;
        for (key, value) in std::mem::take(&mut self.pending) {
            match value.map(|value| schema::seal(&key, &value)) {
                Some(sealed) => {
                    self.entries += schema::digest(&key, &sealed);
                    batch.put(key, sealed);
                }
                None => batch.delete(key),
            }
        }
        Ok(batch)
    }

    /// Deletes the given segment files, which the last commit has removed from the list of segments.
    fn remove_files(&self, ids: &[u64]) -> Result<()> {
        if !ids.is_empty() {
            // If its last flush is damaged, redb falls back to the one before. Flush again, so that neither
            // flush refers to the segment files that are about to be deleted.
            self.engine.flush()?;
        }
        self.segments.remove_files(ids)
    }

    /// The log index of the last commit, or 0 if there was none.
    pub(crate) fn committed_index(&self) -> u64 {
        self.committed.as_ref().map_or(0, |it| it.position.index)
    }

    /// Returns the database's size on disk, as counted towards the storage quota. Its fixed overhead is
    /// excluded, because quotas are chosen for etcd, whose overhead is only a few pages.
    pub(crate) fn engine_bytes(&self) -> Result<u64> {
        let bytes = self.engine.size()?.saturating_sub(self.engine.overhead());
        if self.engine_kind == EngineKind::Sled {
            // sled reuses free space but never releases it, so its file size would use up the quota
            // permanently.
            return Ok(bytes.min(2 * self.entry_bytes()));
        }
        Ok(bytes)
    }

    /// Estimates the bytes in use by the engine's entries, such as leases and users.
    pub(crate) fn entry_bytes(&self) -> u64 {
        self.committed.as_ref().map_or(0, |it| it.entries.bytes + it.entries.count * ENTRY_OVERHEAD)
    }

    /// Rereads the engine, and fails with [`Error::Corrupt`](crate::Error::Corrupt) unless it holds the last
    /// commit.
    pub(crate) fn check_engine(&self) -> Result<()> {
        if engine_check::read_engine(&*self.engine)?.durable == self.committed {
            Ok(())
        } else {
            Err(engine_check::wrong_position())
        }
    }
}
