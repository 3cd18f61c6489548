//! Converts a store of format 1 or 2, whose records are in the engine, to
//! [segments](crate::storage::segments).
//!
//! ```text
//! 1  check that the disk has space for a copy
//! 2  read and check the old generation, and write the next one
//! 3  raise FORMAT, so that older releases refuse the directory
//! 4  switch CURRENT, and remove the old generation
//! ```
//!
//! Until step 3 the older release can still open the store. After a crash before step 4, the next start
//! removes the copy and converts again, because the engine lacks the key [`LAYOUT`](schema::LAYOUT).

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::backend::Backend;
use crate::backend::schema;
use crate::error::{Error, Result};
use crate::integrity::engine_check;
use crate::integrity::local_digest::Digest;
use crate::options::{Access, Options};
use crate::storage::directory::{Condition, Directory, free_bytes};
use crate::storage::generation::{Generation, open_engine};
use crate::storage::tables::Tables;

/// How often a conversion logs its progress.
const PROGRESS: Duration = Duration::from_secs(5);
/// Estimated bytes that a segment file needs per record besides its content: a header and an index entry with
/// a typical key.
const RECORD_OVERHEAD: u64 = 64;
/// Bytes of disk space to allow for a new engine's files.
const ENGINE_BYTES: u64 = 2 << 20;

/// Opens the current files of an existing store with its `engine`, first converting them if their format is
/// older.
///
/// Fails like [`Generation::open`], or with [`Error::NoRoom`] if the disk has no space for a conversion.
pub(crate) fn open_current(
    directory: &mut Directory,
    condition: Condition,
    mut engine: Arc<dyn Backend>,
    options: &Options,
) -> Result<(Generation, Tables)> {
    if engine.get(schema::LAYOUT)?.is_none() {
        if options.access != Access::Write {
            return Err(engine_check::wrong_position());
        }
        engine = convert(directory, condition, engine, options)?;
    }
    Generation::open(&directory.generation_dir(), engine, options)
}

/// Copies the store into a new set of files in the current format, switches to them, and returns their
/// database.
fn convert(
    directory: &mut Directory,
    condition: Condition,
    old: Arc<dyn Backend>,
    options: &Options,
) -> Result<Arc<dyn Backend>> {
    let durable = engine_check::read_position(&*old)?.map(|(durable, _)| durable);
    if durable.is_none() && directory.has_newest_format(options.engine)? {
        return Err(engine_check::wrong_position());
    }
    let total = durable.as_ref().map(|it| it.records).unwrap_or_default();
    let needed = total.bytes + total.count * RECORD_OVERHEAD + ENGINE_BYTES;
    check_room(&directory.generation_dir(), needed)?;
    let records = total.count;
    let bytes = total.bytes;
    let started = Instant::now();
    tracing::info!(records, bytes, "converting the store to format 3");
    let files = directory.next_generation()?;
    let engine = copy(&*old, condition, &files, options, total).or_else(|error| {
        directory.remove_others()?;
        match &error {
            // The space estimate can be too low for long keys, because each segment file's index repeats
            // them.
            Error::Io { source, .. } if source.kind() == ErrorKind::StorageFull => {
                check_room(&directory.generation_dir(), needed + bytes).and(Err(error))
            }
            _ => Err(error),
        }
    })?;
    // Keep the old format number if the store was never flushed. It has no data to lose, and with the new
    // number it would look damaged.
    if durable.is_some() {
        directory.raise_format(options.engine)?;
    }
    directory.switch()?;
    // The old database is never read again, so a failure to close it is harmless.
    if let Err(error) = old.close() {
        tracing::warn!(%error, "cannot close the old-format database; no data is affected");
    }
    drop(old);
    directory.remove_others()?;
    tracing::info!(took = ?started.elapsed(), "converted the store to format 3");
    Ok(engine)
}

fn check_room(dir: &Path, needed: u64) -> Result<()> {
    match free_bytes(dir)? {
        free if free < needed => {
            Err(Error::NoRoom { action: "convert the store to format 3", needed, free })
        }
        _ => Ok(()),
    }
}

fn copy(
    old: &dyn Backend,
    condition: Condition,
    files: &Path,
    options: &Options,
    total: Digest,
) -> Result<Arc<dyn Backend>> {
    let mut new = Generation::create(files, open_engine(files, options)?, options)?;
    let mut last_logged = Instant::now();
    let stored = engine_check::read_former(old, condition == Condition::Clean, &mut |records| {
        if last_logged.elapsed() >= PROGRESS {
            last_logged = Instant::now();
            let percent = new.segments.digest().bytes * 100 / total.bytes.max(1);
            tracing::info!(percent, "converting the store to format 3");
        }
        new.segments.append(&records)
    })?;
    if let Some(durable) = stored.durable {
        new.finish(stored.tables.entries(), durable.position, durable.revision)?;
    }
    Ok(new.engine)
}

#[cfg(test)]
mod tests;
