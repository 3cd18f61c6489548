//! The redb engine: a copy-on-write B-tree in one file.
//!
//! Each batch is a transaction that is not durable by itself. [`flush`](Backend::flush) commits an
//! empty durable transaction, which makes all earlier ones durable. With *quick repair*, that
//! commit also saves the state of the allocator, so that opening after a crash does not have to
//! scan the file.

mod file;
mod pieces;

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use ::redb::{
    CompactionMode, Database, Durability, ReadableDatabase, ReadableTable, StorageBackend,
    TableDefinition,
};
use bytes::Bytes;
use parking_lot::RwLock;

use super::{BLOCK, Backend, Batch, Page, is_damage, read_error};
use crate::error::{Error, Result};
use pieces::{REST, join_pieces};

pub(super) const FILE: &str = "data.redb";
/// Bytes that a nearly empty redb file uses for redb's own bookkeeping. Measured sizes were 53 to 114 KB.
const OVERHEAD: u64 = 128 << 10;
const PAIRS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("kvd");

pub struct Redb {
    /// The file, or `None` if the caller supplied the storage.
    file: Option<PathBuf>,
    cache_bytes: usize,
    /// `None` once closed. Only `close` and `reopen` lock it for writing.
    database: RwLock<Option<Database>>,
}

impl fmt::Debug for Redb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redb").field("file", &self.file).finish_non_exhaustive()
    }
}

impl Redb {
    /// Opens or creates `data.redb` in `dir`.
    ///
    /// Fails with [`Error::Engine`] if redb cannot read it.
    pub fn open(dir: &Path, cache_bytes: usize) -> Result<Self> {
        let file = dir.join(FILE);
        let database =
            file::open(&file, true, cache_bytes).map_err(|error| failed("open", error))?;
        Self::with_table(Some(file), cache_bytes, database)
    }

    /// Opens a database on `storage` instead of a file. Tests use it to simulate power cuts.
    pub fn open_storage(storage: impl StorageBackend, cache_bytes: usize) -> Result<Self> {
        let database = Database::builder()
            .set_cache_size(cache_bytes)
            .create_with_backend(storage)
            .map_err(|error| failed("open", error.into()))?;
        Self::with_table(None, cache_bytes, database)
    }

    /// Creates the tables if they are missing, so that reads can rely on them.
    fn with_table(file: Option<PathBuf>, cache_bytes: usize, database: Database) -> Result<Self> {
        let engine = Redb { file, cache_bytes, database: RwLock::new(Some(database)) };
        let exists = engine.with("open", |database| {
            let read = database.begin_read()?;
            match read.open_table(REST) {
                Ok(_) => Ok(true),
                Err(::redb::TableError::TableDoesNotExist(_)) => Ok(false),
                Err(error) => Err(error.into()),
            }
        })?;
        if !exists {
            engine.commit("create", Durability::Immediate, &Batch::default())?;
        }
        Ok(engine)
    }

    fn with<T>(
        &self,
        action: &'static str,
        call: impl FnOnce(&Database) -> std::result::Result<T, ::redb::Error>,
    ) -> Result<T> {
        let guard = self.database.read();
        let database = guard.as_ref().ok_or(Error::Closed)?;
        call(database).map_err(|error| failed(action, error))
    }

    fn commit(&self, action: &'static str, durability: Durability, batch: &Batch) -> Result<()> {
        self.with(action, |database| {
            let mut txn = database.begin_write()?;
            txn.set_durability(durability)?;
            txn.set_quick_repair(matches!(durability, Durability::Immediate));
            {
                txn.open_table(REST)?;
                let mut pairs = txn.open_table(PAIRS)?;
                for change in batch.changes() {
                    match &change.value {
                        Some(value) => pairs.insert(&change.key[..], &value[..])?,
                        None => pairs.remove(&change.key[..])?,
                    };
                }
            }
            Ok(txn.commit()?)
        })
    }
}

impl Backend for Redb {
    fn write(&self, batch: &Batch) -> Result<()> {
        self.commit("write a batch", Durability::None, batch)
    }

    fn flush(&self) -> Result<()> {
        self.commit("flush", Durability::Immediate, &Batch::default())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.with("read", |database| {
            let read = database.begin_read()?;
            let pairs = read.open_table(PAIRS)?;
            pairs.get(key)?.map(|value| join_pieces(&read, key, value.value())).transpose()
        })
    }

    fn scan(&self, from: &[u8], to: &[u8], page: Page) -> Result<Vec<(Bytes, Bytes)>> {
        if from >= to {
            return Ok(Vec::new());
        }
        self.with("scan", |database| {
            let read = database.begin_read()?;
            let pairs = read.open_table(PAIRS)?;
            let mut page_pairs = Vec::new();
            let mut bytes = 0;
            let mut range = pairs.range(from..to)?;
            while page.has_room(page_pairs.len(), bytes)
                && let Some((key, value)) = range.next().transpose()?
            {
                let value = join_pieces(&read, key.value(), value.value())?;
                bytes += value.len();
                page_pairs.push((Bytes::copy_from_slice(key.value()), value));
            }
            Ok(page_pairs)
        })
    }

    fn size(&self) -> Result<u64> {
        match &self.file {
            Some(file) => fs::metadata(file)
                .map(|metadata| metadata.blocks() * BLOCK)
                .map_err(|source| read_error(file, source)),
            None => Ok(0),
        }
    }

    fn overhead(&self) -> u64 {
        OVERHEAD
    }

    fn reopen(&self) -> Result<()> {
        let Some(file) = &self.file else {
            return Ok(());
        };
        self.flush()?;
        let mut database = self.database.write();
        drop(database.take().ok_or(Error::Closed)?);
        *database =
            Some(file::open(file, false, self.cache_bytes).map_err(|error| failed("open", error))?);
        Ok(())
    }

    fn shrink(&self) -> Result<()> {
        self.flush()?;
        let mut database = self.database.write();
        database
            .as_mut()
            .ok_or(Error::Closed)?
            .compact(CompactionMode::Balanced)
            .map_err(|error| failed("shrink", error.into()))?;
        drop(database);
        self.flush()
    }

    fn close(&self) -> Result<()> {
        let result = match self.flush() {
            Err(Error::Closed) => return Ok(()),
            other => other,
        };
        drop(self.database.write().take());
        result
    }
}

fn failed(action: &'static str, error: ::redb::Error) -> Error {
    use ::redb::Error as Redb;
    let is_read = matches!(action, "open" | "read" | "scan");
    match error {
        Redb::Corrupted(problem) => Error::corrupt(FILE, problem),
        Redb::Io(error) if is_damage(&error, is_read) => Error::corrupt(FILE, error.to_string()),
        // No release of kvd writes a file that causes these errors, so the file must be damaged.
        error @ (Redb::UpgradeRequired(_)
        | Redb::TableDoesNotExist(_)
        | Redb::TableIsMultimap(_)
        | Redb::TableTypeMismatch(_)
        | Redb::TypeDefinitionChanged(_)) => Error::corrupt(FILE, error.to_string()),
        Redb::Io(error) => Error::Engine { action, message: format!("redb: {error}") },
        error => Error::Engine { action, message: format!("redb: {error}") },
    }
}
