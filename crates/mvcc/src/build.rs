//! Creates a store from records of another source, such as a backup.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;

use crate::backend::schema::{self, DurablePosition, Table};
use crate::backend::{self, Backend, Batch};
use crate::digest::Blocks;
use crate::directory::{Condition, Directory};
use crate::error::{Error, Result};
use crate::options::{EngineKind, Position};
use crate::revision::{RevKey, Revision};

/// Size of a batch.
const BATCH_BYTES: usize = 1 << 20;

/// Writes records to an engine in order, and counts them.
#[derive(Default)]
pub(crate) struct BulkLoader {
    batch: Batch,
    last: Option<RevKey>,
    durable: DurablePosition,
    blocks: Blocks,
}

impl BulkLoader {
    /// Adds a record. Its revision must follow the previous one.
    ///
    /// Errors: [`Error::Corrupt`] if it does not.
    pub(crate) fn record(&mut self, engine: &dyn Backend, key: RevKey, value: &[u8]) -> Result<()> {
        if self.last.is_some_and(|last| key <= last) {
            let problem = format!("revision {key:?} is out of order");
            return Err(Error::corrupt("the records", problem));
        }
        self.last = Some(key);
        let (revision, key) = (key.revision(), schema::record_key(&key));
        let sealed = schema::seal(&key, value);
        let digest = schema::digest(&key, &sealed);
        self.raise_revision(revision);
        self.durable.records += digest;
        self.blocks.push(revision, digest);
        self.batch.put(key, sealed);
        if self.batch.bytes() >= BATCH_BYTES {
            self.write(engine)?;
        }
        Ok(())
    }

    /// Notes that the content reaches up to `revision`, even if that has no record.
    pub(crate) fn raise_revision(&mut self, revision: Revision) {
        self.durable.revision = self.durable.revision.max(revision);
    }

    /// Returns the number and the size of the records so far.
    pub(crate) fn progress(&self) -> (u64, u64) {
        (self.durable.records.count, self.durable.records.bytes)
    }

    /// Writes the pending batch.
    fn write(&mut self, engine: &dyn Backend) -> Result<()> {
        if !self.batch.is_empty() {
            engine.write(&std::mem::take(&mut self.batch))?;
            engine.maintain()?;
        }
        Ok(())
    }

    /// Writes the tables and finally the position. Everything is durable on return.
    pub(crate) fn finish(
        mut self,
        engine: &dyn Backend,
        tables: &[(Table, Bytes, Bytes)],
        position: Position,
    ) -> Result<(DurablePosition, Blocks)> {
        self.durable.position = position;
        // Of two entries with one key, the later one counts.
        let entries = tables
            .iter()
            .map(|(table, key, value)| (schema::table_key(*table, key), value));
        for (key, value) in entries.collect::<BTreeMap<_, _>>() {
            let sealed = schema::seal(&key, value);
            self.durable.tables += schema::digest(&key, &sealed);
            self.batch.put(key, sealed);
        }
        schema::put_position(&mut self.batch, &self.durable);
        engine.write(&self.batch)?;
        engine.flush()?;
        Ok((self.durable, self.blocks))
    }
}

/// Creates a new store in an empty directory. The directory is a valid store after
/// [`finish`](Builder::finish). If the builder is dropped earlier, the next open starts with an
/// empty store.
pub struct Builder {
    directory: Directory,
    engine: Box<dyn Backend>,
    filler: BulkLoader,
}

impl Builder {
    /// Prepares the directory.
    ///
    /// Errors: [`Error::Corrupt`] if it already has a store.
    pub fn new(dir: &Path, engine: EngineKind, engine_cache_bytes: usize) -> Result<Builder> {
        let (directory, condition) = Directory::open(dir, engine)?;
        if condition != Condition::Fresh {
            let place = dir.display().to_string();
            return Err(Error::corrupt(place, "the directory already has a store"));
        }
        let engine = backend::open(engine, &directory.generation_dir(), engine_cache_bytes)?;
        Ok(Builder {
            directory,
            engine,
            filler: BulkLoader::default(),
        })
    }

    /// Adds a record: the encoded `mvccpb.KeyValue` of a revision, which must follow the previous
    /// one.
    ///
    /// Errors: [`Error::Corrupt`] if it does not, and faults of this machine.
    pub fn record(&mut self, key: RevKey, value: &[u8]) -> Result<()> {
        self.filler.record(&*self.engine, key, value)
    }

    /// Writes the tables and the position, makes everything durable and closes the store.
    ///
    /// Errors: faults of this machine. The directory is then not a valid store.
    pub fn finish(self, tables: &[(Table, Bytes, Bytes)], position: Position) -> Result<()> {
        self.filler.finish(&*self.engine, tables, position)?;
        self.engine.close()?;
        self.directory.finish_creation()?;
        self.directory.mark_clean()
    }
}
