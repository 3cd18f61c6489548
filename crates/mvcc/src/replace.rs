//! Replaces a damaged store, which cannot be opened, by the snapshot of another member.
//!
//! The damaged files stay until the new ones were read back from the disk and checked.

use std::io::Read;
use std::path::Path;

use crate::directory::Directory;
use crate::error::Result;
use crate::options::{Options, Position};
use crate::{backend, inspect, scrub, snapshot_file};

/// A new store beside a damaged one. Dropping this before [`install`](Replacement::install) removes it.
pub struct Replacement {
    directory: Directory,
    options: Options,
}

impl Replacement {
    /// Locks the store in `dir`, which may be missing or damaged in any way.
    ///
    /// Errors: [`Locked`](crate::Error::Locked), and those of the file system.
    pub fn begin(dir: &Path, options: &Options) -> Result<Replacement> {
        Ok(Replacement {
            directory: Directory::lock(dir)?,
            options: options.clone(),
        })
    }

    /// Writes the chunks of a [`SnapshotReader`](crate::SnapshotReader) to new files. Returns the position of
    /// their content.
    ///
    /// Errors: [`Corrupt`](crate::Error::Corrupt) if the snapshot is damaged or incomplete; faults of this
    /// machine.
    pub fn load(&mut self, snapshot: &mut dyn Read) -> Result<Position> {
        self.directory.begin_replacement()?;
        let engine = self.open_engine()?;
        let loaded = snapshot_file::load(Path::new("of a peer"), snapshot, &*engine, None)?;
        engine.close()?;
        Ok(loaded.durable.position)
    }

    /// Reads the new files back from the disk, and checks that they hold the content of `position`.
    ///
    /// Errors: [`Corrupt`](crate::Error::Corrupt) if the disk has not kept them; other faults of this
    /// machine.
    pub fn check(&self, position: &Position) -> Result<()> {
        scrub::read_files(&self.directory.replacement_dir(), &mut || true)?;
        let engine = self.open_engine()?;
        let stored = inspect::check(&*engine, true, &mut Err)?;
        engine.close()?;
        match stored.durable.is_some_and(|it| it.position == *position) {
            true => Ok(()),
            false => Err(crate::verify::wrong_position()),
        }
    }

    /// Switches to the new files, and removes the damaged ones.
    ///
    /// Errors: those of the file system. The store must then be replaced again.
    pub fn install(mut self) -> Result<()> {
        self.directory.finish_replacement(self.options.engine)
    }

    fn open_engine(&self) -> Result<Box<dyn backend::Backend>> {
        let (options, dir) = (&self.options, self.directory.replacement_dir());
        backend::open(options.engine, &dir, options.engine_cache_bytes)
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        if let Err(error) = self.directory.discard_replacement() {
            tracing::warn!(%error, "cannot remove an unused copy of the store");
        }
    }
}
