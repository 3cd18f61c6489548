//! A generation: the whole content of a store on disk, in [segments](crate::storage::segments) and an engine.
//!
//! ```text
//! write    records ─► the open segment          tables and the position wait in memory
//! commit   1  sync the segment
//!          2  one batch for the engine: the position, the tables and the manifest; flush it
//!          3  remove the files that the manifest no longer names
//! ```
//!
//! The engine learns of records only after they are durable, and only at the end of a unit. So its last batch
//! describes whole units, and the first write after a start drops everything else. The start itself leaves
//! it, because the owner may still find that the engine is outdated.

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
use crate::storage::ledger::Entries;
use crate::storage::page_cache::{Pause, reload};
use crate::storage::segments::Segments;
use crate::storage::tail::Chunk;

/// Bytes that an engine needs for an entry besides its key and value.
const ENTRY_OVERHEAD: u64 = 16;

/// The files of a generation, for the thread that writes to them.
pub(crate) struct Generation {
    pub(crate) engine: Arc<dyn Backend>,
    pub(crate) segments: Arc<Segments>,
    /// The position in the engine, or `None` for a new store.
    pub(crate) committed: Option<DurablePosition>,
    /// The position and the newest revision after the last whole unit.
    written: Option<(Position, Revision)>,
    /// The engine's keys that the next commit sets or removes.
    pending: BTreeMap<Bytes, Option<Bytes>>,
    /// Number of bytes written since the last commit.
    pub(crate) uncommitted_bytes: usize,
    /// True if the last chunk has ended a unit, and no commit has followed.
    can_commit: bool,
    /// True until the leftovers of the last process are removed.
    pub(crate) needs_recovery: bool,
    engine_kind: EngineKind,
}

/// Opens the engine in the directory of a generation.
pub(crate) fn open_engine(dir: &Path, options: &Options) -> Result<Arc<dyn Backend>> {
    if options.access != Access::Write {
        return Image::read(dir)?.open(options).map(Arc::from);
    }
    backend::open(options.engine, dir, options.engine_cache_bytes).map(Arc::from)
}

/// Reads the engine's files in the directory of a generation from the disk into the page cache.
pub(crate) fn reload_engine(dir: &Path, pause: Pause<'_>) -> Result<()> {
    let paths = engine_files(dir)?;
    paths.iter().try_for_each(|path| reload(path, pause))
}

impl Generation {
    /// Creates an empty generation in `dir`, which has only the new `engine`.
    pub(crate) fn create(dir: &Path, engine: Arc<dyn Backend>, options: &Options) -> Result<Self> {
        let segments = Segments::create(dir, options)?;
        let mut batch = Batch::default();
        batch.put(schema::LAYOUT, schema::seal(schema::LAYOUT, b""));
        engine.write(&batch)?;
        engine.flush()?;
        Ok(Generation::new(engine, segments, None, options))
    }

    /// Opens the generation in `dir`, and returns it with its tables. Checks everything except the sealed
    /// segments' records and keys. Changes nothing. Damaged records of the open segment become
    /// [wanted](Segments::wanted), and their keys are unreliable.
    ///
    /// Errors: [`Error::Corrupt`](crate::Error::Corrupt) with the damaged part.
    pub(crate) fn open(
        dir: &Path,
        engine: Arc<dyn Backend>,
        options: &Options,
    ) -> Result<(Generation, Entries)> {
        let stored = engine_check::read_engine(&*engine)?;
        let segments = Segments::open(dir, &stored.manifest, options)?;
        let written = stored.durable.as_ref().map(|durable| durable.records);
        let place = || "the records".to_owned();
        if let Err(error) = segments.digest().expect(written.unwrap_or_default(), place) {
            // The header of a damaged record explains it.
            match segments.expect_whole() {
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
            committed: at,
            pending: BTreeMap::new(),
            uncommitted_bytes: 0,
            can_commit: false,
            needs_recovery: true,
            engine_kind: options.engine,
        }
    }

    /// Removes what was written after the last commit. The log replays it.
    fn recover(&self) -> Result<()> {
        let unnamed = self.segments.recover()?;
        if !unnamed.is_empty() {
            // The manifest may be only in the page cache, if the last process had a failed sync.
            self.engine.flush()?;
        }
        self.remove_files(&unnamed)
    }

    /// Writes a chunk of the tail. The caller must write nothing more after an error.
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

    /// Commits the appended records and `tables` as the content of `position`. Of two entries with one key,
    /// the later one counts.
    pub(crate) fn finish(
        &mut self,
        tables: &[(Table, Bytes, Bytes)],
        position: Position,
        revision: Revision,
    ) -> Result<()> {
        for (table, key, value) in tables {
            let key = schema::table_key(*table, key);
            self.pending.insert(key, Some(value.clone()));
        }
        (self.written, self.can_commit) = (Some((position, revision)), true);
        self.commit().map(drop)
    }

    /// Makes the written units durable. Returns false if there are none, or if the last chunk was in the
    /// middle of one. The caller must write nothing more after an error.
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
        let (mut batch, entries) = self.take_pending()?;
        let durable =
            DurablePosition { position, revision, records: self.segments.digest(), entries };
        schema::put_position(&mut batch, &durable);
        self.engine.write(&batch)?;
        self.engine.flush()?;
        (self.committed, self.uncommitted_bytes, self.can_commit) = (Some(durable), 0, false);
        self.remove_files(&changes.replaced)?;
        self.engine.maintain()?;
        Ok(true)
    }

    /// Returns the pending changes as a batch, and the digest of the engine's entries after it.
    fn take_pending(&mut self) -> Result<(Batch, Digest)> {
        let mut digest = self.committed.as_ref().map(|it| it.entries).unwrap_or_default();
        let keys: Vec<Bytes> = self.pending.keys().cloned().collect();
        let mut batch = Batch::default();
        // A damaged entry spoils the digest, and the next check finds that.
        self.engine.get_each(&keys, &mut |place, sealed| {
            digest -= schema::digest(&keys[place], sealed);
        })?;
        for (key, value) in std::mem::take(&mut self.pending) {
            match value.map(|value| schema::seal(&key, &value)) {
                Some(sealed) => {
                    digest += schema::digest(&key, &sealed);
                    batch.put(key, sealed);
                }
                None => batch.delete(key),
            }
        }
        Ok((batch, digest))
    }

    /// Removes the files of segments that the last flush of the engine does not name.
    fn remove_files(&self, ids: &[u64]) -> Result<()> {
        if !ids.is_empty() {
            // redb goes back to the flush before a damaged one. That must not name the files either.
            self.engine.flush()?;
        }
        self.segments.remove_files(ids)
    }

    /// The log index of the last commit, or 0 if there was none.
    pub(crate) fn committed_index(&self) -> u64 {
        self.committed.as_ref().map_or(0, |it| it.position.index)
    }

    /// Returns the bytes on disk without the engine's own overhead. The quota limits the stored data. Users
    /// choose it for etcd, whose overhead is only a few pages.
    pub(crate) fn engine_bytes(&self) -> Result<u64> {
        let bytes = self.engine.size()?.saturating_sub(self.engine.overhead());
        if self.engine_kind == EngineKind::Sled {
            // sled reuses its free space but cannot return it, so that would fill the quota for good.
            return Ok(bytes.min(2 * self.entry_bytes()));
        }
        Ok(bytes)
    }

    /// Estimates the bytes that the engine's entries take, such as leases and users.
    pub(crate) fn entry_bytes(&self) -> u64 {
        let entries = self.committed.as_ref().map(|it| it.entries);
        entries.map_or(0, |it| it.bytes + it.count * ENTRY_OVERHEAD)
    }

    /// Checks that the engine holds the last commit.
    ///
    /// Errors: [`Error::Corrupt`](crate::Error::Corrupt).
    pub(crate) fn check_engine(&self) -> Result<()> {
        if engine_check::read_engine(&*self.engine)?.durable == self.committed {
            Ok(())
        } else {
            Err(engine_check::wrong_position())
        }
    }
}
