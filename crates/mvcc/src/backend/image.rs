//! Opens an in-memory copy of an engine for read-only use, because engines write to any files that they open.

use std::fs;
use std::path::{Path, PathBuf};

use ::redb::StorageBackend;
use ::redb::backends::InMemoryBackend;

use super::guarded::Guarded;
use super::memory::Memory;
use super::redb::{FILE, Redb};
use super::{Backend, Batch, each_page, read_error, schema};
use crate::error::{Error, Result};
use crate::options::{EngineKind, Options};
use crate::storage::directory::{create_dir, engine_files, io_at};

/// An in-memory copy of the redb or sled files, by relative path. They are small, because keys and values are
/// stored in separate segment files.
#[derive(PartialEq, Eq)]
pub(crate) struct Image(Vec<(PathBuf, Vec<u8>)>);

impl Image {
    /// Reads the redb or sled files in the store's data directory `dir` into memory.
    pub(crate) fn read(dir: &Path) -> Result<Image> {
        let mut files = Vec::new();
        let mut paths = engine_files(dir)?;
        while let Some(path) = paths.pop() {
            if path.is_dir() {
                paths.extend(engine_files(&path)?);
            } else {
                let bytes =
                    kvd_base::directory::read(&path).map_err(|error| read_error(&path, error))?;
                let name = path.strip_prefix(dir).expect("listed below it");
                files.push((name.to_owned(), bytes));
            }
        }
        Ok(Image(files))
    }

    /// Infers the kind of engine from the file names.
    pub(crate) fn engine(&self) -> EngineKind {
        if self.0.iter().any(|(name, _)| name == Path::new(FILE)) {
            EngineKind::Redb
        } else {
            EngineKind::Sled
        }
    }

    /// Returns an engine in memory with this content.
    pub(crate) fn open(&self, options: &Options) -> Result<Box<dyn Backend>> {
        if options.engine != EngineKind::Redb {
            return self.open_through_files(options);
        }
        let storage = InMemoryBackend::new();
        if let Some((_, bytes)) = self.0.iter().find(|(name, _)| name == Path::new(FILE)) {
            storage.set_len(bytes.len() as u64).and_then(|()| storage.write(0, bytes)).map_err(
                |error| Error::Engine {
                    action: "copy its file into memory",
                    message: error.to_string(),
                },
            )?;
        }
        let cache_bytes = options.engine_cache_bytes;
        let engine = Guarded::open(|| Ok(Box::new(Redb::open_storage(storage, cache_bytes)?)))?;
        Ok(Box::new(engine))
    }

    /// sled cannot open data in memory, so this opens a temporary copy and loads its entries into a
    /// [`Memory`].
    fn open_through_files(&self, options: &Options) -> Result<Box<dyn Backend>> {
        let folder = tempfile::tempdir().map_err(io_at(&std::env::temp_dir()))?;
        let dir = folder.path().join("engine");
        for (name, bytes) in &self.0 {
            let path = dir.join(name);
            create_dir(path.parent().unwrap_or(&dir))?;
            fs::write(&path, bytes).map_err(io_at(&path))?;
        }
        let engine = super::open(options.engine, &dir, options.engine_cache_bytes)?;
        crate::integrity::engine_check::read_engine(&*engine)?;
        let copy = Memory::default();
        each_page(&*engine, schema::ALL_BOUNDS, |pairs| {
            let mut batch = Batch::default();
            for (key, value) in pairs {
                batch.put(key, value);
            }
            copy.write(&batch)
        })?;
        engine.close()?;
        Ok(Box::new(copy))
    }
}
