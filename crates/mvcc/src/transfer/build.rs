//! Creates a store from records of another source, such as a backup.

use std::path::Path;

use bytes::Bytes;

use crate::backend::schema::Table;
use crate::error::{Error, Result};
use crate::options::{EngineKind, Options, Position};
use crate::revision::{RevKey, Revision};
use crate::storage::directory::{Condition, Directory};
use crate::storage::generation::{Generation, open_engine};

/// Records are buffered until they total this many bytes.
const WRITE_BYTES: usize = 1 << 20;

/// Creates a new store in an empty directory. The directory is a valid store after
/// [`finish`](Builder::finish). If the builder is dropped earlier, the next open starts with an
/// empty store.
pub struct Builder {
    directory: Directory,
    generation: Generation,
    /// The buffered records, and their size in bytes.
    records: Vec<(RevKey, Bytes)>,
    bytes: usize,
    newest: Option<Revision>,
}

impl Builder {
    /// Creates the directory. Fails with [`Error::Corrupt`] if it already contains a store.
    pub fn new(dir: &Path, engine: EngineKind, engine_cache_bytes: usize) -> Result<Builder> {
        let (directory, condition) = Directory::open(dir, engine)?;
        if condition != Condition::Fresh {
            let place = dir.display().to_string();
            return Err(Error::corrupt(place, "the directory already contains a store"));
        }
        let options = Options { engine, engine_cache_bytes, ..Options::default() };
        let files = directory.generation_dir();
        Ok(Builder {
            generation: Generation::create(&files, open_engine(&files, &options)?, &options)?,
            directory,
            records: Vec::new(),
            bytes: 0,
            newest: None,
        })
    }

    /// Adds a record: the encoded `mvccpb.KeyValue` of a revision, which must follow the previous
    /// one.
    ///
    /// Fails with [`Error::Corrupt`] if it is out of order. Also fails on an I/O error.
    pub fn record(&mut self, key: RevKey, value: &[u8]) -> Result<()> {
        if self.newest.replace(key.revision()) >= Some(key.revision()) {
            let problem = format!("revision {key:?} is out of order");
            return Err(Error::corrupt("the records", problem));
        }
        self.records.push((key, Bytes::copy_from_slice(value)));
        self.bytes += size_of::<RevKey>() + value.len();
        if self.bytes >= WRITE_BYTES {
            self.generation.segments.append(&self.records)?;
            self.records.clear();
            self.bytes = 0;
        }
        Ok(())
    }

    /// Writes the tables and the position, makes everything durable and closes the store.
    ///
    /// Fails on an I/O error. The directory is then not a valid store.
    pub fn finish(mut self, tables: &[(Table, Bytes, Bytes)], position: Position) -> Result<()> {
        self.generation.segments.append(&self.records)?;
        let newest = self.newest.unwrap_or_default();
        self.generation.finish(tables.iter().cloned(), position, newest)?;
        self.generation.engine.close()?;
        self.directory.finish_creation()?;
        self.directory.mark_clean()
    }
}
