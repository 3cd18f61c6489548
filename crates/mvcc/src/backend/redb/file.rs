//! The file under redb. It retries a failed read once, because redb refuses all calls after any I/O error,
//! and it times writes and syncs to detect a stalled disk.

use std::fs::File;
use std::ops::Bound;
use std::path::{Path, PathBuf};

use ::redb::backends::FileBackend;
use ::redb::{BackendError, Database, Error, StorageBackend};
use kvd_base::disk_calls::timed;

pub(super) fn open(path: &Path, may_create: bool, cache_bytes: usize) -> Result<Database, Error> {
    let file =
        File::options().read(true).write(true).create(may_create).truncate(false).open(path)?;
    Ok(Database::builder().set_cache_size(cache_bytes).create_with_backend(RereadingFile {
        file: FileBackend::new(file),
        path: path.to_owned(),
    })?)
}

#[derive(Debug)]
struct RereadingFile {
    file: FileBackend,
    path: PathBuf,
}

impl StorageBackend for RereadingFile {
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.file.read(offset, out).or_else(|_| self.file.read(offset, out))
    }

    fn len(&self) -> Result<u64, BackendError> {
        self.file.len()
    }

    fn set_len(&self, length: u64) -> Result<(), BackendError> {
        timed(&self.path, || self.file.set_len(length))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        timed(&self.path, || self.file.sync_data())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        timed(&self.path, || self.file.write(offset, data))
    }

    fn close(&self) -> Result<(), BackendError> {
        self.file.close()
    }

    fn try_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.try_lock_range(start, end)
    }

    fn try_lock_shared_range(
        &self,
        start: Bound<u64>,
        end: Bound<u64>,
    ) -> Result<bool, BackendError> {
        self.file.try_lock_shared_range(start, end)
    }

    fn lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_range(start, end)
    }

    fn lock_shared_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.lock_shared_range(start, end)
    }

    fn unlock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<(), BackendError> {
        self.file.unlock_range(start, end)
    }

    fn query_lock_range(&self, start: Bound<u64>, end: Bound<u64>) -> Result<bool, BackendError> {
        self.file.query_lock_range(start, end)
    }
}
