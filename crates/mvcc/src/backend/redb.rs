//! The redb engine: a copy-on-write B-tree in one file.
//!
//! Each batch is a transaction that is not durable by itself. [`flush`](Backend::flush) commits an
//! empty durable transaction, which makes all earlier ones durable. With *quick repair*, that
//! commit also saves the state of the allocator, so that opening after a crash does not have to
//! scan the file.

mod pieces;

use std::fmt;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use ::redb::{
    AccessGuard, Database, Durability, ReadTransaction, ReadableDatabase, ReadableTable,
    StorageBackend, TableDefinition,
};
use bytes::Bytes;
use parking_lot::RwLock;

use super::{BLOCK, Backend, Batch, Page, is_damage, read_error};
use crate::error::{Error, Result};
use pieces::{REST, Tables, may_continue, read_rest};

type Guard<'a> = AccessGuard<'a, &'static [u8]>;

const FILE: &str = "data.redb";
/// Size of a nearly empty file after some commits: page tables, the saved state of the allocator,
/// and the pages of the previous commit, twice. Measured sizes were 53 to 114 KB.
const OVERHEAD: u64 = 128 << 10;
/// Number of unwanted pairs to step over before the next wanted one is looked up.
const STEPS_MAX: usize = 2;
/// Maximum number of pairs in a row that are looked up without trying to step to them first.
const LOOKUPS_MAX: usize = 63;
const PAIRS: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("kvd");

/// A [`Backend`] that uses one redb file.
pub struct Redb {
    /// The file, or `None` if the caller supplied the storage.
    file: Option<PathBuf>,
    cache_bytes: usize,
    /// `None` once closed. Only `close` and `reopen` lock it for writing.
    database: RwLock<Option<Database>>,
}

impl fmt::Debug for Redb {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redb")
            .field("file", &self.file)
            .finish_non_exhaustive()
    }
}

impl Redb {
    /// Opens or creates `data.redb` in `dir`.
    ///
    /// Errors: [`Error::Engine`] if redb cannot read it.
    pub fn open(dir: &Path, cache_bytes: usize) -> Result<Self> {
        let file = dir.join(FILE);
        let database = Database::builder()
            .set_cache_size(cache_bytes)
            .create(&file)
            .map_err(|error| failed("open", error.into()))?;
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
        let engine = Redb {
            file,
            cache_bytes,
            database: RwLock::new(Some(database)),
        };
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
                let mut tables = Tables {
                    first: txn.open_table(PAIRS)?,
                    rest: txn.open_table(REST)?,
                };
                for change in batch.changes() {
                    tables.set(&change.key, change.value.as_deref())?;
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

    /// A flush ends with a small commit that is not durable: redb notes there which pages are free. As
    /// long as such a commit is pending, each page that is read from the file costs a search in the
    /// write buffer, which was a quarter of a long list's time. A second flush has nothing to note.
    fn optimize_reads(&self) -> Result<()> {
        self.flush()
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>> {
        self.with("read", |database| {
            let read = database.begin_read()?;
            let pairs = read.open_table(PAIRS)?;
            let value = pairs.get(key)?;
            value
                .map(|value| join_pieces(&read, key, value.value()))
                .transpose()
        })
    }

    fn get_each(&self, keys: &[Bytes], each: &mut dyn FnMut(usize, &[u8])) -> Result<()> {
        self.with("read", |database| {
            let read = database.begin_read()?;
            let (pairs, rest) = (read.open_table(PAIRS)?, read.open_table(REST)?);
            let Some(first) = keys.first() else {
                return Ok(());
            };
            let mut range = pairs.range(&first[..]..)?;
            let mut next = range.next().transpose()?;
            let mut whole = Vec::new();
            // Stepping to a pair is faster than looking it up if it is near, and slower if the steps
            // lead through other pages. After a vain try, the next ones are looked up.
            let (mut lookups, mut vain) = (0, 0);
            for (place, key) in keys.iter().enumerate() {
                let steps = if lookups > 0 { 0 } else { STEPS_MAX };
                for _ in 0..steps {
                    if !is_before(&next, key) {
                        break;
                    }
                    next = range.next().transpose()?;
                }
                if is_before(&next, key) {
                    range = pairs.range(&key[..]..)?;
                    next = range.next().transpose()?;
                    if lookups > 0 {
                        lookups -= 1;
                    } else {
                        vain = (2 * vain + 1).min(LOOKUPS_MAX);
                        lookups = vain;
                    }
                } else if steps > 0 {
                    vain = 0;
                }
                if let Some((stored_key, value)) = &next
                    && stored_key.value() == &key[..]
                {
                    let value = value.value();
                    if may_continue(key, value) {
                        whole.clear();
                        whole.extend_from_slice(value);
                        read_rest(&rest, key, &mut whole)?;
                        each(place, &whole);
                    } else {
                        each(place, value);
                    }
                }
            }
            Ok(())
        })
    }

    fn scan(&self, from: &[u8], to: &[u8], page: Page) -> Result<Vec<(Bytes, Bytes)>> {
        if from >= to {
            return Ok(Vec::new());
        }
        self.with("scan", |database| {
            let read = database.begin_read()?;
            let pairs = read.open_table(PAIRS)?;
            let (mut page_pairs, mut bytes) = (Vec::new(), 0);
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
        let opened = Database::builder()
            .set_cache_size(self.cache_bytes)
            .open(file);
        *database = Some(opened.map_err(|error| failed("open", error.into()))?);
        Ok(())
    }

    fn is_busy(&self) -> bool {
        self.database.is_locked_exclusive()
    }

    fn close(&self) -> Result<()> {
        let flushed = match self.flush() {
            Err(Error::Closed) => return Ok(()),
            other => other,
        };
        drop(self.database.write().take());
        flushed
    }
}

/// Returns true if the pair's key is before `key`.
fn is_before(pair: &Option<(Guard<'_>, Guard<'_>)>, key: &[u8]) -> bool {
    pair.as_ref()
        .is_some_and(|(stored, _)| stored.value() < key)
}

/// Returns the value that begins with `first`.
fn join_pieces(
    read: &ReadTransaction,
    key: &[u8],
    first: &[u8],
) -> std::result::Result<Bytes, ::redb::Error> {
    if !may_continue(key, first) {
        return Ok(Bytes::copy_from_slice(first));
    }
    let mut value = first.to_vec();
    read_rest(&read.open_table(REST)?, key, &mut value)?;
    Ok(value.into())
}

fn failed(action: &'static str, error: ::redb::Error) -> Error {
    use ::redb::Error as Redb;
    let is_read = matches!(action, "open" | "read" | "scan");
    match error {
        Redb::Corrupted(problem) => Error::corrupt(FILE, problem),
        Redb::Io(error) if is_damage(&error, is_read) => Error::corrupt(FILE, error.to_string()),
        // No release has written such a file.
        error @ (Redb::UpgradeRequired(_)
        | Redb::TableDoesNotExist(_)
        | Redb::TableIsMultimap(_)
        | Redb::TableTypeMismatch(_)
        | Redb::TypeDefinitionChanged(_)) => Error::corrupt(FILE, error.to_string()),
        Redb::Io(error) => Error::Engine {
            action,
            message: format!("redb: {error}"),
        },
        error => Error::Engine {
            action,
            message: format!("redb: {error}"),
        },
    }
}
