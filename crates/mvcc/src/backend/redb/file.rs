//! Repeats a failed read of redb's file, because redb refuses all calls after one error.

use std::fs::File;
use std::ops::Bound;
use std::path::Path;

use ::redb::backends::FileBackend;
use ::redb::{BackendError, Database, Error, StorageBackend};

/// Opens the database at `path`.
pub(super) fn open(path: &Path, may_create: bool, cache_bytes: usize) -> Result<Database, Error> {
    let file = File::options()
        .read(true)
        .write(true)
        .create(may_create)
        .truncate(false)
        .open(path)?;
    Ok(Database::builder()
        .set_cache_size(cache_bytes)
        .create_with_backend(RereadingFile(FileBackend::new(file)))?)
}

#[derive(Debug)]
struct RereadingFile(FileBackend);

impl StorageBackend for RereadingFile {
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0
            .read(offset, out)
            .or_else(|_| self.0.read(offset, out))
    }

    fn len(&self) -> Result<u64, BackendError> {
        self.0.len()
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        self.0.set_len(length)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.0.sync_data()
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        self.0.write(offset, data)
    }

    fn close(&self) -> Result<(), BackendError> {
        self.0.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.0.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.0.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.0.query_lock_range(start, end)
    }
}
