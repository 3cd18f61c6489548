//! Replaces a damaged store, which cannot be opened, by the snapshot of another member.
//!
//! The damaged files are kept until the new ones have been read back from the disk and verified.

use std::io::Read;
use std::path::Path;

use crate::error::Result;
use crate::integrity::engine_check;
use crate::options::{Options, Position};
use crate::storage::directory::Directory;
use crate::storage::generation::{Generation, open_engine, reload_engine};
use crate::storage::tables::Tables;
use crate::transfer::snapshot_file;

/// A new store beside a damaged one. Dropping this before [`install`](Replacement::install) removes it.
pub struct Replacement {
    directory: Directory,
    options: Options,
}

impl Replacement {
    /// Locks the store in `dir`, which may be missing or damaged in any way.
    ///
    /// Fails if another process has the store open, or on an I/O error.
    pub fn begin(dir: &Path, options: &Options) -> Result<Replacement> {
        let directory = Directory::lock(dir)?;
        // Free the disk space of any copy that a killed process left behind.
        directory.discard_replacement()?;
        Ok(Replacement { directory, options: options.clone() })
    }

    /// Writes the chunks of a [`SnapshotReader`](crate::SnapshotReader) to new files. Returns the position
    /// and the small tables of their content.
    ///
    /// Fails with [`Corrupt`](crate::Error::Corrupt) if the snapshot is damaged or incomplete. Also fails on
    /// an I/O error.
    pub fn load(&mut self, snapshot: &mut dyn Read) -> Result<(Position, Tables)> {
        self.directory.begin_replacement()?;
        let options = &self.options;
        let dir = self.directory.replacement_dir();
        let mut generation = Generation::create(&dir, open_engine(&dir, options)?, options)?;
        let tables = snapshot_file::load(snapshot, &mut generation, None, &Tables::default())?;
        generation.engine.close()?;
        Ok((generation.committed.unwrap_or_default().position, tables))
    }

    /// Reads the new files back from the disk, and checks that they hold the content of `position`.
    ///
    /// Fails with [`Corrupt`](crate::Error::Corrupt) if the disk returns different data. Also fails on an
    /// I/O error.
    pub fn check(&self, position: &Position) -> Result<()> {
        let options = &self.options;
        let dir = self.directory.replacement_dir();
        reload_engine(&dir, &mut || true)?;
        let (generation, _) = Generation::open(&dir, open_engine(&dir, options)?, options)?;
        generation.segments.check_strictly()?;
        generation.engine.close()?;
        if generation.committed.is_some_and(|it| it.position == *position) {
            Ok(())
        } else {
            Err(engine_check::wrong_position())
        }
    }

    /// Returns the folder with the new files, which is inside the store's directory.
    pub fn path(&self) -> std::path::PathBuf {
        self.directory.replacement_dir()
    }

    /// Switches to the new files, and removes the damaged ones.
    ///
    /// Fails on an I/O error, after which the replacement must be started again.
    pub fn install(mut self) -> Result<()> {
        self.directory.finish_replacement(self.options.engine)
    }
}

impl Drop for Replacement {
    fn drop(&mut self) {
        if let Err(error) = self.directory.discard_replacement() {
            tracing::warn!(%error, "cannot remove an unused copy of the store");
        }
    }
}
