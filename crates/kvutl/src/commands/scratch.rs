//! Copies a store that cannot be read in place, because it has an older format or a damaged structure.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use anyhow::Context;
use tempfile::TempDir;

use super::store::store_dir;
use crate::failure::{Failure, Outcome};

/// A copied store. Dropping it removes the files.
pub(super) struct Scratch {
    _folder: TempDir,
    store: PathBuf,
}

impl Scratch {
    /// Copies the store of `data_dir` into the system's temporary directory, if it needs a conversion.
    ///
    /// Fails if there is no store, or a member uses it.
    pub(super) fn of(data_dir: &Path) -> Outcome<Option<Scratch>> {
        let source = store_dir(data_dir);
        if !kvd_mvcc::needs_conversion(&source)? {
            return Ok(None);
        }
        let path = source.join("LOCK");
        let lock =
            File::open(&path).with_context(|| format!("{}: no kvd store found", path.display()))?;
        if lock.try_lock().is_err() {
            return Err(Failure::new(format!(
                "{} is in use by another process: stop the member first",
                path.display()
            )));
        }
        let folder = tempfile::tempdir()?;
        let store = folder.path().join("store");
        copy(&source, &store)?;
        Ok(Some(Scratch { _folder: folder, store }))
    }

    /// Builds a store from the remains of that in `data_dir`. Returns it with all that it lacks.
    pub(super) fn of_remains(data_dir: &Path) -> Outcome<(Scratch, Vec<String>)> {
        let folder =
            tempfile::tempdir().context("rebuilding the store requires free space in TMPDIR")?;
        let store = folder.path().join("store");
        let left_out = kvd_mvcc::rebuild(&store_dir(data_dir), &store)?;
        Ok((Scratch { _folder: folder, store }, left_out))
    }

    pub(super) fn store(&self) -> &Path {
        &self.store
    }
}

fn copy(from: &Path, to: &Path) -> Outcome {
    fs::create_dir(to).with_context(|| to.display().to_string())?;
    for entry in fs::read_dir(from).with_context(|| from.display().to_string())? {
        let entry = entry.with_context(|| from.display().to_string())?;
        let path = entry.path();
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy(&path, &target)?;
        } else {
            fs::copy(&path, &target).with_context(|| path.display().to_string())?;
        }
    }
    Ok(())
}
