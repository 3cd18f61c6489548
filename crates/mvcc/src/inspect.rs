//! Checks all data in a store's files, and reports every problem instead of only the first.

use std::path::Path;

use crate::backend::schema::DurablePosition;
use crate::convert::open_current;
use crate::directory::{self, Condition, Directory};
use crate::error::{Error, Result};
use crate::generation::{Generation, open_engine};
use crate::ledger::Entries;
use crate::options::{EngineKind, Options, Position};
use crate::revision::Revision;

/// Maximum number of reported problems.
const PROBLEMS_MAX: usize = 100;

/// The content of a store's files.
#[derive(Clone, Debug)]
pub struct Inspection {
    /// The engine.
    pub engine: EngineKind,
    /// True if the store was closed properly.
    pub is_clean: bool,
    /// The position of the content, or `None` for a new store.
    pub position: Option<Position>,
    /// The newest revision with a record.
    pub revision: Revision,
    /// Number of records up to that position.
    pub records: u64,
    /// Total size of their keys and values.
    pub bytes: u64,
    /// The problems, each with its place.
    pub problems: Vec<String>,
}

/// Reads everything in the store in `dir` and verifies every checksum and digest. Opening a store converts
/// and cleans it up, so pass a copy of a store that must not change.
///
/// Errors: [`Error::Locked`], and [`Error::Corrupt`] if the files cannot be read at all.
pub fn inspect(dir: &Path) -> Result<Inspection> {
    let (mut directory, condition, options) = lock_store(dir)?;
    let (is_clean, mut problems) = (condition == Condition::Clean, Vec::new());
    let mut note = |error: Error| {
        let problem = error.to_string();
        if problems.len() < PROBLEMS_MAX && !problems.contains(&problem) {
            problems.push(problem);
        }
        Ok(())
    };
    let opened = open_files(&mut directory, condition, &options);
    let durable = opened.and_then(|(generation, _)| check(generation, &mut note));
    let durable = match durable {
        Err(error @ Error::Corrupt { .. }) => note(error).map(|()| None)?,
        other => other?,
    };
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

/// Locks the store in `dir`, and returns the options that open it.
pub(crate) fn lock_store(dir: &Path) -> Result<(Directory, Condition, Options)> {
    let engine = directory::engine_of(dir)?
        .ok_or_else(|| Error::corrupt(dir.display().to_string(), "the directory has no store"))?;
    let (directory, condition) = Directory::open(dir, engine)?;
    let options = Options {
        engine,
        ..Options::default()
    };
    Ok((directory, condition, options))
}

/// Opens the files of a locked store, without an index. Converts an older format.
pub(crate) fn open_files(
    directory: &mut Directory,
    condition: Condition,
    options: &Options,
) -> Result<(Generation, Entries)> {
    let dir = directory.generation_dir();
    let engine = open_engine(&dir, options)?;
    match condition {
        Condition::Fresh => Ok((Generation::create(&dir, engine, options)?, Entries::new())),
        _ => open_current(directory, condition, engine, options),
    }
}

/// Checks all segments, and returns the position. Passes damage to `note`.
fn check(
    generation: Generation,
    note: &mut dyn FnMut(Error) -> Result<()>,
) -> Result<Option<DurablePosition>> {
    generation.segments.check(&mut || true, note)?;
    generation.engine.close()?;
    Ok(generation.committed)
}
