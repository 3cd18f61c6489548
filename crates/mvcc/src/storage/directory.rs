//! The store's directory: its lock, its format, and its current generation.
//!
//! ```text
//! LOCK         locked (flock) while a process has the store open
//! CREATING     exists while the directory is being created
//! FORMAT       "kvd-mvcc 3", the engine's name, and their checksum
//! CURRENT      the number of the current generation
//! db/<n>/      a generation: the engine's files, and the folder of the segments
//! db/<n>.clean exists after an orderly close, removed while the store is open
//! db/new/      the generation that replaces a damaged one, until it is checked
//! ```
//!
//! A generation is one complete set of the store's files. To install a snapshot, the next generation is built
//! beside the current one. Then `CURRENT` is replaced by a rename, so a crash leaves either the old content
//! or the new. The next open removes all other generations. A damaged directory stays as it is until a
//! checked generation replaces it.
//!
//! A new file is renamed into place only after its sync has succeeded, and a retry writes a fresh file. So no
//! file here can have content that exists only in the page cache.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use crate::error::{Error, Result};
use crate::options::{Access, EngineKind, Options};
use crate::storage::disk_space::DiskSpace;
use crate::storage::page_cache::reload;

/// The newest directory format that this release writes and reads.
const FORMAT: u32 = 3;
const FORMAT_NAME: &str = "kvd-mvcc";
/// The prefix of the checksum line, which is the last line of the `FORMAT` file.
const CHECKSUM: &str = "crc32c ";
/// Name of the subdirectory for the segment files, which contain the keys and values.
pub(crate) const SEGMENTS: &str = "segments";
/// Folder name of the store copy that is being built to replace a damaged store.
const REPLACEMENT: &str = "new";
/// How long to wait for the directory lock. An exiting process may hold it for a moment, and so may a child
/// process between fork and exec.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
const LOCK_PAUSE: Duration = Duration::from_millis(20);

/// An open, locked store directory.
#[derive(Debug)]
pub(crate) struct Directory {
    root: PathBuf,
    generation: u64,
    /// Dropping this releases the lock.
    _lock: Option<File>,
}

/// The state of the directory when it was opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    /// There was no store, so an empty one was created.
    Fresh,
    /// The store had been closed properly.
    Clean,
    /// The previous process died while the store was open.
    Unclean,
}

impl Directory {
    /// Locks and opens the store directory `root`, creating it with mode 0700 if it is missing.
    ///
    /// Fails if the store is in use, in a newer format, of another engine, not writable or damaged.
    pub(crate) fn open(root: &Path, engine: EngineKind) -> Result<(Self, Condition)> {
        let mut directory = Directory::lock(root)?;
        let format = read(&directory.path("FORMAT"))?;
        let creating = read(&directory.path("CREATING"))?.is_some();
        match format {
            Some(text) if !creating => directory.check_format(&text, engine)?,
            None if !creating && directory.path("db").exists() => {
                return Err(directory.damaged("FORMAT", "missing"));
            }
            _ => {
                directory.create(engine)?;
                return Ok((directory, Condition::Fresh));
            }
        }
        directory.generation = directory.read_current()?;
        if !directory.path("db").is_dir() {
            return Err(directory.damaged("db", "missing"));
        }
        // If a process died while switching to a new set of store files, their names may be only in the page
        // cache. Sync them before the old set is removed.
        sync_dir(&directory.path("db"))?;
        sync_dir(&directory.root)?;
        if engine == EngineKind::Memory {
            directory.remove_others()?;
            return Ok((directory, Condition::Fresh));
        }
        let condition = directory.condition()?;
        directory.remove_others()?;
        Ok((directory, condition))
    }

    /// Like [`open`](Directory::open), but changes nothing unless `options.access` is [`Access::Write`].
    pub(crate) fn open_with(root: &Path, options: &Options) -> Result<(Self, Condition)> {
        if options.access == Access::Write {
            return Directory::open(root, options.engine);
        }
        let mut directory = Directory::lock_shared(root)?;
        if directory.path("CREATING").exists() {
            return Err(directory.damaged("CREATING", "the store's creation was interrupted"));
        }
        let format = read(&directory.path("FORMAT"))?;
        let format = format.ok_or_else(|| directory.damaged("FORMAT", "missing"))?;
        directory.check_format(&format, options.engine)?;
        directory.generation = directory.read_current()?;
        let condition = directory.condition()?;
        Ok((directory, condition))
    }

    fn lock_shared(root: &Path) -> Result<Self> {
        let path = root.join("LOCK");
        Ok(Directory {
            root: root.to_owned(),
            generation: 0,
            _lock: match File::open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                file => Some(lock(file.map_err(io_at(&path))?, &path, File::try_lock_shared)?),
            },
        })
    }

    /// Opens a damaged store for reading. If the `CURRENT` file does not point to an existing `db/<n>`
    /// directory, uses the oldest one, because a newer one may be incomplete.
    pub(crate) fn open_remains(root: &Path) -> Result<Self> {
        let mut directory = Directory::lock_shared(root)?;
        if let Ok(Some(text)) = read(&directory.path("FORMAT"))
            && let Err(error @ Error::NewerFormat { .. }) =
                directory.check_format(&text, EngineKind::Redb)
        {
            return Err(error);
        }
        let numbers = directory.generations()?;
        let current = directory.read_current().ok().filter(|it| numbers.contains(it));
        directory.generation = current
            .or(numbers.into_iter().min())
            .ok_or_else(|| directory.damaged("db", "empty"))?;
        Ok(directory)
    }

    fn generations(&self) -> Result<Vec<u64>> {
        let db = self.path("db");
        let names = fs::read_dir(&db).map_err(io_at(&db))?.flatten();
        Ok(names.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
    }

    fn condition(&self) -> Result<Condition> {
        let files = self.generation_dir();
        if engine_files(&files)?.is_empty() {
            let place = files.display().to_string();
            Err(Error::corrupt(place, "the engine's files are missing"))
        } else if self.clean_marker(self.generation).exists() {
            Ok(Condition::Clean)
        } else {
            Ok(Condition::Unclean)
        }
    }

    /// Locks `root` without reading it. Creates it with mode 0700 if it is missing.
    pub(crate) fn lock(root: &Path) -> Result<Self> {
        create_dir(root)?;
        let path = root.join("LOCK");
        let file = File::options().create(true).truncate(false).write(true).open(&path);
        Ok(Directory {
            root: root.to_owned(),
            generation: 0,
            _lock: Some(lock(file.map_err(io_at(&path))?, &path, File::try_lock)?),
        })
    }

    /// Checks that the `FORMAT` and `CURRENT` files are intact, so that a restart would find the store's
    /// data. After a mismatch, rereads them from the disk once before it fails with [`Error::Corrupt`].
    pub(crate) fn check(&self, engine: EngineKind) -> Result<()> {
        match self.check_once(engine) {
            Err(Error::Corrupt { .. }) => {
                reload(&self.path("FORMAT"), &mut || true)?;
                reload(&self.path("CURRENT"), &mut || true)?;
                self.check_once(engine)
            }
            checked => checked,
        }
    }

    fn check_once(&self, engine: EngineKind) -> Result<()> {
        if !self.has_newest_format(engine)? {
            return Err(self.damaged("FORMAT", "missing or changed"));
        }
        if self.read_current()? == self.generation {
            Ok(())
        } else {
            Err(self.damaged("CURRENT", "changed"))
        }
    }

    /// Returns the directory in which the replacement for a damaged store is built.
    pub(crate) fn replacement_dir(&self) -> PathBuf {
        self.path("db").join(REPLACEMENT)
    }

    /// Creates an empty directory for a copy that will replace a damaged store. Discards any earlier attempt.
    pub(crate) fn begin_replacement(&self) -> Result<()> {
        self.discard_replacement()?;
        create_dir(&self.replacement_dir())
    }

    /// Removes an unfinished copy that was meant to replace a damaged store, if there is one.
    pub(crate) fn discard_replacement(&self) -> Result<()> {
        remove_dir(&self.replacement_dir())
    }

    /// Switches to the copy that was built to replace a damaged store, and removes the old files. Works even
    /// if `FORMAT` and `CURRENT` are damaged. The copy's database must be closed.
    pub(crate) fn finish_replacement(&mut self, engine: EngineKind) -> Result<()> {
        self.generation = self.generations()?.into_iter().max().unwrap_or(0);
        let next = self.dir_of(self.generation + 1);
        fs::rename(self.replacement_dir(), &next).map_err(io_at(&next))?;
        self.switch()?;
        self.raise_format(engine)?;
        self.finish_creation()?;
        self.mark_clean()?;
        self.remove_others()
    }

    /// The directory `db/<n>` with the store files that are in use.
    pub(crate) fn generation_dir(&self) -> PathBuf {
        self.dir_of(self.generation)
    }

    /// Marks a new directory as a valid store by removing its `CREATING` marker file. The database files must
    /// already exist.
    pub(crate) fn finish_creation(&self) -> Result<()> {
        sync_dir(&self.generation_dir())?;
        let marker = self.path("CREATING");
        if remove_file(&marker)? {
            sync_dir(&self.root)?;
        }
        Ok(())
    }

    /// Durably removes the clean-shutdown marker, so that the next open can detect a crash.
    pub(crate) fn clear_clean(&self) -> Result<()> {
        if remove_file(&self.clean_marker(self.generation))? {
            sync_dir(&self.path("db"))?;
        }
        Ok(())
    }

    /// Writes the clean-shutdown marker. The engine must already be closed.
    pub(crate) fn mark_clean(&self) -> Result<()> {
        let marker = self.clean_marker(self.generation);
        File::create(&marker)
            .and_then(|file| kvd_base::disk_calls::timed(&self.root, || file.sync_all()))
            .map_err(io_at(&marker))?;
        sync_dir(&self.path("db"))
    }

    /// Creates an empty directory for the next set of store files, discarding any earlier attempt.
    pub(crate) fn next_generation(&self) -> Result<PathBuf> {
        let dir = self.dir_of(self.generation + 1);
        remove_dir(&dir)?;
        create_dir(&dir)?;
        Ok(dir)
    }

    /// Durably switches to the files in the directory from `next_generation`. They must already be synced.
    pub(crate) fn switch(&mut self) -> Result<()> {
        sync_dir(&self.dir_of(self.generation + 1))?;
        sync_dir(&self.path("db"))?;
        self.replace("CURRENT", &format!("{}\n", self.generation + 1))?;
        self.generation += 1;
        Ok(())
    }

    /// Deletes every set of store files except the one in use.
    pub(crate) fn remove_others(&self) -> Result<()> {
        let db = self.path("db");
        for entry in fs::read_dir(&db).map_err(io_at(&db))? {
            let path = entry.map_err(io_at(&db))?.path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let number = name.strip_suffix(".clean").unwrap_or(name).parse::<u64>();
            if name == REPLACEMENT || number.is_ok_and(|number| number != self.generation) {
                tracing::info!(path = %path.display(), "removing an unused copy of the store");
                if name.ends_with(".clean") {
                    remove_file(&path)?;
                } else {
                    remove_dir(&path)?;
                }
            }
        }
        Ok(())
    }

    /// Starts creating an empty store. The `CREATING` marker file exists until the store is complete, so that
    /// the next start can tell an interrupted creation from a store that has lost files.
    fn create(&mut self, engine: EngineKind) -> Result<()> {
        self.generation = 1;
        if let Some(parent) = self.root.parent().filter(|parent| parent.parent().is_some()) {
            sync_dir(parent)?;
        }
        self.replace("CREATING", "")?;
        remove_dir(&self.path("db"))?;
        create_dir(&self.path("db"))?;
        create_dir(&self.generation_dir())?;
        sync_dir(&self.path("db"))?;
        self.replace("CURRENT", "1\n")?;
        self.replace("FORMAT", &format_text(engine))
    }

    /// Returns true if the `FORMAT` file is exactly what this release would write.
    pub(crate) fn has_newest_format(&self, engine: EngineKind) -> Result<bool> {
        Ok(read(&self.path("FORMAT"))? == Some(format_text(engine)))
    }

    /// Durably marks the store as one of the newest format, if it is older.
    pub(crate) fn raise_format(&self, engine: EngineKind) -> Result<()> {
        if self.has_newest_format(engine)? {
            Ok(())
        } else {
            self.replace("FORMAT", &format_text(engine))
        }
    }

    fn check_format(&self, text: &str, engine: EngineKind) -> Result<()> {
        let checked = self.check_version_and_engine(text, engine);
        // The checksum tells damage apart from another release's format. Files written by 0.1.0 have no
        // checksum.
        match text.split_once(CHECKSUM) {
            Some((content, _)) if text != with_checksum(content) => {
                let claim = checked
                    .err()
                    .map(|it| format!("; if the rest is intact, another error applies: {it}"));
                let problem = format!("wrong checksum{}", claim.unwrap_or_default());
                Err(self.damaged("FORMAT", &problem))
            }
            _ => checked,
        }
    }

    fn check_version_and_engine(&self, text: &str, engine: EngineKind) -> Result<()> {
        let version = version_of(text).ok_or_else(|| self.damaged("FORMAT", "unknown format"))?;
        if version > FORMAT {
            let place = self.root.display().to_string();
            return Err(Error::NewerFormat { place, found: version, supported: FORMAT });
        }
        let name = text
            .lines()
            .nth(1)
            .and_then(|line| line.strip_prefix("engine "))
            .filter(|name| name.parse::<EngineKind>().is_ok())
            .ok_or_else(|| {
                self.damaged("FORMAT", "the storage engine name is missing or unknown")
            })?;
        if name != engine.to_string() {
            return Err(Error::WrongEngine { found: name.to_owned(), wanted: engine.to_string() });
        }
        Ok(())
    }

    fn read_current(&self) -> Result<u64> {
        let text =
            read(&self.path("CURRENT"))?.ok_or_else(|| self.damaged("CURRENT", "missing"))?;
        text.trim().parse().map_err(|_| self.damaged("CURRENT", "not a generation number"))
    }

    /// Atomically and durably replaces the content of a small file.
    fn replace(&self, name: &str, content: &str) -> Result<()> {
        let path = self.path(name);
        kvd_base::directory::replace(&path, 0o666, content.as_bytes()).map_err(io_at(&path))
    }

    fn damaged(&self, name: &str, problem: &str) -> Error {
        Error::corrupt(self.path(name).display().to_string(), problem)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    fn dir_of(&self, generation: u64) -> PathBuf {
        self.path("db").join(generation.to_string())
    }

    fn clean_marker(&self, generation: u64) -> PathBuf {
        self.path("db").join(format!("{generation}.clean"))
    }
}

fn format_text(engine: EngineKind) -> String {
    with_checksum(&format!("{FORMAT_NAME} {FORMAT}\nengine {engine}\n"))
}

fn with_checksum(content: &str) -> String {
    let checksum = crc32c::crc32c(content.as_bytes());
    format!("{content}{CHECKSUM}{checksum:08x}\n")
}

fn version_of(text: &str) -> Option<u32> {
    text.lines().next()?.strip_prefix(FORMAT_NAME)?.trim().parse().ok()
}

/// Returns true if the store in `root` is in an older format. Opening it converts it, after which the release
/// that wrote it can no longer open it.
pub fn needs_conversion(root: &Path) -> Result<bool> {
    let version = read(&root.join("FORMAT"))?.and_then(|text| version_of(&text));
    Ok(version.is_some_and(|version| version < FORMAT))
}

/// Returns the engine that the store in `root` was created with, or `None` if there is no store.
///
/// Fails if the `FORMAT` file cannot be read or names no valid engine.
pub fn engine_of(root: &Path) -> Result<Option<EngineKind>> {
    let path = root.join("FORMAT");
    let Some(text) = read(&path)? else {
        return Ok(None);
    };
    let engine = text
        .lines()
        .find_map(|line| line.strip_prefix("engine "))
        .and_then(|engine| engine.parse().ok());
    let place = path.display().to_string();
    engine
        .map(Some)
        .ok_or_else(|| Error::corrupt(place, "the storage engine name is missing or unknown"))
}

/// Returns every path in `dir` except the segments' directory, or nothing if `dir` is missing. All are taken
/// to belong to redb or sled.
pub(crate) fn engine_files(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(io_at(dir))?,
    };
    Ok(entries.iter().map(fs::DirEntry::path).filter(|path| !path.ends_with(SEGMENTS)).collect())
}

pub(crate) fn free_bytes(path: &Path) -> Result<u64> {
    Ok(DiskSpace::of(path).map_err(io_at(path))?.free)
}

fn lock(
    file: File,
    path: &Path,
    try_lock: fn(&File) -> std::result::Result<(), TryLockError>,
) -> Result<File> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match try_lock(&file) {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => {
                thread::sleep(LOCK_PAUSE);
            }
            Err(TryLockError::WouldBlock) => {
                return Err(Error::Locked { path: path.to_owned() });
            }
            Err(TryLockError::Error(error)) => return Err(Error::io(path, error)),
        }
    }
}

fn read(path: &Path) -> Result<Option<String>> {
    match kvd_base::directory::read(path) {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(Error::io(path, error)),
    }
}

pub(crate) fn create_dir(path: &Path) -> Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io_at(path))
}

pub(crate) fn remove_dir(path: &Path) -> Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(Error::io(path, error)),
        _ => Ok(()),
    }
}

/// Removes a file. Returns true if it existed.
pub(crate) fn remove_file(path: &Path) -> Result<bool> {
    match fs::remove_file(path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(Error::io(path, error)),
    }
}

pub(crate) fn sync_dir(path: &Path) -> Result<()> {
    kvd_base::directory::sync(path).map_err(io_at(path))
}

pub(crate) fn io_at(path: &Path) -> impl FnOnce(io::Error) -> Error {
    move |error| Error::io(path, error)
}

#[cfg(test)]
mod tests;
