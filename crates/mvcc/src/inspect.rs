//! Checks all data in a store's files, and reports every problem instead of only the first.

use std::path::Path;

use crate::backend::{self, Backend, schema};
use crate::directory::{self, Condition, Directory};
use crate::error::{Error, Result};
use crate::options::{EngineKind, Position};
use crate::revision::Revision;
use crate::verify::{Stored, Verifier, check_lookup};

const CACHE_BYTES: usize = 16 << 20;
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

/// Reads everything in the store in `dir` and verifies every checksum and digest. Opening a store repairs and
/// cleans it up, so pass a copy of a store that must not change.
///
/// Errors: [`Error::Locked`], and [`Error::Corrupt`] if the files cannot be read at all.
pub fn inspect(dir: &Path) -> Result<Inspection> {
    let engine = directory::engine_of(dir)?
        .ok_or_else(|| Error::corrupt(dir.display().to_string(), "the directory has no store"))?;
    let (directory, condition) = Directory::open(dir, engine)?;
    let opened = backend::open(engine, &directory.generation_dir(), CACHE_BYTES)?;
    let (is_clean, mut problems) = (condition == Condition::Clean, Vec::new());
    let mut note = |error: Error| {
        let problem = error.to_string();
        if problems.len() < PROBLEMS_MAX && !problems.contains(&problem) {
            problems.push(problem);
        }
        Ok(())
    };
    let checked = check(&*opened, is_clean, &mut note);
    let durable = checked.and_then(|stored| opened.close().map(|()| stored.durable));
    let durable = match durable {
        Err(error @ Error::Corrupt { .. }) => note(error).map(|()| None)?,
        other => other?,
    };
    let at = durable.clone().unwrap_or_default();
    Ok(Inspection {
        engine,
        is_clean,
        position: durable.map(|durable| durable.position),
        revision: at.revision,
        records: at.records.count,
        bytes: at.records.bytes,
        problems,
    })
}

/// Checks all pairs of an engine, also by lookups. Passes the damage of single pairs to `note`, and goes on
/// unless that fails.
pub(crate) fn check(
    engine: &dyn Backend,
    is_clean: bool,
    note: &mut dyn FnMut(Error) -> Result<()>,
) -> Result<Stored> {
    let mut verifier = Verifier::begin(engine)?;
    backend::each_page(engine, schema::ALL_BOUNDS, |pairs| {
        for (key, sealed) in &pairs {
            let added = verifier.add(key, sealed);
            added
                .and_then(|_| check_lookup(engine, key))
                .or_else(&mut *note)?;
        }
        Ok(())
    })?;
    verifier.finish(is_clean)
}
