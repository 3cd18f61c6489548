//! Creates a store from records of another source, such as a backup.

use std::path::Path;

use bytes::Bytes;

use crate::backend::schema::{self, DurablePosition, Table};
use crate::backend::{self, Backend, Batch};
use crate::directory::{Condition, Directory};
use crate::error::{Error, Result};
use crate::options::{EngineKind, Position};
use crate::revision::RevKey;

/// Size of a batch.
const BATCH_BYTES: usize = 1 << 20;

/// Writes records to an engine in order, and counts them.
#[derive(Default)]
pub(crate) struct BulkLoader {
    batch: Batch,
    last: Option<RevKey>,
    durable: DurablePosition,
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
        self.durable.revision = key.revision();
        self.durable.records += 1;
        self.durable.live_bytes += (key.as_bytes().len() + value.len()) as u64;
        let key = schema::record_key(&key);
        let sealed = schema::seal(&key, value);
        self.batch.put(key, sealed);
        if self.batch.bytes() >= BATCH_BYTES {
            self.write(engine)?;
        }
        Ok(())
    }

    /// Writes the pending batch.
    pub(crate) fn write(&mut self, engine: &dyn Backend) -> Result<()> {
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
    ) -> Result<DurablePosition> {
        self.durable.position = position;
        for (table, key, value) in tables {
            let key = schema::table_key(*table, key);
            let sealed = schema::seal(&key, value);
            self.batch.put(key, sealed);
        }
        let key = schema::position_key();
        let sealed = schema::seal(&key, &schema::encode_position(&self.durable));
        self.batch.put(key, sealed);
        engine.write(&self.batch)?;
        engine.flush()?;
        Ok(self.durable)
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
