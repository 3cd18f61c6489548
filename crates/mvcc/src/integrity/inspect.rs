//! Checks all data in a store's files, and reports every problem instead of only the first.

use std::path::Path;

use crate::backend::image::Image;
use crate::backend::schema::DurablePosition;
use crate::error::{Error, Result};
use crate::integrity::engine_check;
use crate::integrity::local_digest::Summary;
use crate::options::{Access, EngineKind, Options, Position};
use crate::revision::Revision;
use crate::storage::convert::open_current;
use crate::storage::directory::{self, Condition, Directory};
use crate::storage::generation::{Generation, open_engine, reload_engine};
use crate::storage::tables::Tables;

const PROBLEMS_MAX: usize = 100;

/// The result of an offline check of a store's files.
#[derive(Clone, Debug)]
pub struct Inspection {
    pub engine: EngineKind,
    pub is_clean: bool,
    /// The log position up to which the store is durable, or `None` for a new store.
    pub position: Option<Position>,
    /// The revision of the newest durable put or deletion.
    pub revision: Revision,
    /// Number of stored puts and deletions.
    pub records: u64,
    /// Total size of the stored puts and deletions, in bytes.
    pub bytes: u64,
    /// One message for each problem found, including its location.
    pub problems: Vec<String>,
}

/// Reads the whole store in `dir`, and verifies every checksum and digest. Changes nothing, except that it
/// converts an older format.
///
/// Fails if the store is in use, or if its files cannot be read at all.
pub fn inspect(dir: &Path) -> Result<Inspection> {
    let (mut directory, condition, options) = lock_store(dir)?;
    let is_clean = condition == Condition::Clean;
    let mut problems = Vec::new();
    let durable = match open_files(&mut directory, condition, &options)
        .and_then(|(generation, _)| check(generation, &mut problems))
    {
        Err(error @ Error::Corrupt { .. }) => {
            problems.push(error.to_string());
            None
        }
        other => other?,
    };
    problems.truncate(PROBLEMS_MAX);
    let at = durable.clone().unwrap_or_default();
    Ok(Inspection {
        engine: options.engine,
        is_clean,
        position: durable.map(|durable| durable.position),
        revision: at.revision,
        records: at.records.count,
        bytes: at.records.bytes,
        problems,
    })
}

/// Locks the store directory `dir`. Also returns whether it was shut down cleanly, and the options to open it
/// with: read-only, unless its format must be converted.
fn lock_store(dir: &Path) -> Result<(Directory, Condition, Options)> {
    let engine = directory::engine_of(dir)?.ok_or_else(|| {
        Error::corrupt(dir.display().to_string(), "the directory contains no store")
    })?;
    let access = if directory::needs_conversion(dir)? { Access::Write } else { Access::Read };
    let options = Options { engine, access, ..Options::default() };
    let (directory, condition) = Directory::open_with(dir, &options)?;
    Ok((directory, condition, options))
}

/// Opens the files of a locked store without building the key index. Converts an older storage format.
fn open_files(
    directory: &mut Directory,
    condition: Condition,
    options: &Options,
) -> Result<(Generation, Tables)> {
    let dir = directory.generation_dir();
    let engine = open_engine(&dir, options)?;
    match condition {
        Condition::Fresh => Ok((Generation::create(&dir, engine, options)?, Tables::default())),
        _ => open_current(directory, condition, engine, options),
    }
}

/// Verifies all segment files, adds a message to `problems` for any damage, and closes the database. Returns
/// the last durable Raft log position.
fn check(generation: Generation, problems: &mut Vec<String>) -> Result<Option<DurablePosition>> {
    let segments = &generation.segments;
    segments.check(&mut || true)?;
    problems.append(&mut segments.damage.lock().findings);
    if !segments.wanted().is_empty() {
        problems.extend(segments.describe_wanted()?);
    }
    generation.engine.close()?;
    Ok(generation.committed)
}

/// Checks a failed store's files again, to see if the damage persists or can be repaired. Changes nothing.
#[derive(Default)]
pub struct Recheck {
    /// A copy of the database files from the last check that found them damaged. If they have not changed,
    /// they are not opened again, because each attempt may leak memory and threads.
    damaged_engine: Option<Image>,
}

impl Recheck {
    /// Rereads the store in `dir` from the disk, and returns its damaged records. The store can be opened if
    /// good copies of them are passed in [`Options::patches`].
    ///
    /// Fails with [`Error::Corrupt`] if replacing records cannot repair the damage. Also fails on an I/O
    /// error.
    pub fn run(&mut self, dir: &Path, engine: EngineKind) -> Result<Vec<Summary>> {
        let options = Options { engine, access: Access::Read, ..Options::default() };
        let (mut directory, condition) = Directory::open_with(dir, &options)?;
        directory.check(engine)?;
        let files = directory.generation_dir();
        reload_engine(&files, &mut || true)?;
        let image = Image::read(&files)?;
        if self.damaged_engine.as_ref() == Some(&image) {
            return Err(Error::corrupt(
                "the engine's files",
                "the files are unchanged since they were found damaged",
            ));
        }
        let opened =
            image.open(&options).and_then(|it| engine_check::read_engine(&*it).map(|_| it));
        self.damaged_engine = matches!(opened, Err(Error::Corrupt { .. })).then_some(image);
        let (generation, _) = open_current(&mut directory, condition, opened?.into(), &options)?;
        let segments = generation.segments;
        segments.each_key(|_| {})?;
        let checked = segments.check(&mut || !segments.damage.lock().is_too_large());
        if segments.damage.lock().is_too_large() {
            segments.ensure_intact()?;
        }
        checked.map(|()| segments.wanted())
    }
}
