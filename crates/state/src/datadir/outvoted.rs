//! Keeps a store that passes its checksums, but that the other members have outvoted.
//!
//! The majority may be the ones that have lost writes, so a repair must not erase such a store. It is kept in
//! the folder `outvoted`, which kvutl can read like a data directory, until the operator removes it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use kvd_base::directory;
use kvd_base::escape::shell_word;

use super::damage::{DamageKind, Marker};
use super::directories;
use crate::config::Config;
use crate::error::{Error, Result, StartError};

pub fn path(config: &Config) -> PathBuf {
    config.data_dir.join("outvoted")
}

/// Returns the advice for a store that was set aside.
pub fn remedy(config: &Config) -> String {
    let path = path(config);
    format!(
        "It may hold the only copy of acknowledged writes. Save it with `kvutl snapshot save --data-dir={} \
         outvoted.db`, and then remove {}",
        shell_word(path.as_os_str().as_encoded_bytes()),
        path.display()
    )
}

/// If the store was outvoted, records in `marker` that the folder belongs to this repair, which a crash may
/// interrupt.
///
/// Fails with [`StartError::Unrepairable`] if the folder holds an earlier store. Also fails on an I/O error.
pub fn claim(config: &Config, marker: &mut Marker) -> Result<()> {
    // The operator may have moved the store to another disk.
    let has_store = !matches!(kvd_mvcc::engine_of(&config.member_dir().join("store")), Ok(None));
    if marker.damage.kind != DamageKind::Minority || !has_store {
        marker.owns_outvoted_folder = false;
        return Ok(());
    }
    if marker.owns_outvoted_folder {
        return Ok(());
    }
    if size(config)? > 0 {
        return Err(StartError::Unrepairable(format!(
            "{}. Nothing was removed, and the store cannot be set aside, because an earlier one is in the \
             way. {}. The next start then repairs the member",
            marker.damage,
            remedy(config)
        ))
        .into());
    }
    marker.owns_outvoted_folder = true;
    marker.save(config)
}

/// Durably preserves the store's files, except for the folder `replacement`. They stay in their place too,
/// until the caller installs the replacement. An interrupted repair may already have preserved them.
pub fn set_aside(config: &Config, replacement: &Path) -> Result<()> {
    let path = path(config);
    if size(config)? == 0 {
        let staging = path.with_extension("part");
        let copy = staging.join("member").join("store");
        directories::remove(&path)?;
        directories::remove(&staging)?;
        directories::create_durably(&[&copy])?;
        let store = config.member_dir().join("store");
        if let Err(source) =
            link_tree(&store, &copy, replacement).and_then(|()| fs::rename(&staging, &path))
        {
            directories::remove(&staging)?;
            return Err(Error::Io { path, source });
        }
    }
    directory::sync(&config.data_dir).map_err(|source| Error::Io { path: path.clone(), source })?;
    tracing::warn!(path = %path.display(), remedy = remedy(config), "set the outvoted store aside");
    Ok(())
}

fn link_tree(from: &Path, to: &Path, excluded: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let source = entry.path();
        let target = to.join(entry.file_name());
        // Through a linked lock file, the running member would keep kvutl out.
        if source == excluded || source.ends_with("LOCK") {
            continue;
        }
        if source.is_dir() {
            fs::create_dir(&target)?;
            link_tree(&source, &target, excluded)?;
        } else if fs::hard_link(&source, &target).is_err() {
            // Not every file system has hard links.
            fs::copy(&source, &target)?;
            File::open(&target)?.sync_all()?;
        }
    }
    directory::sync(to)
}

/// Returns the bytes of the store that was set aside, or 0 if there is none.
pub fn size(config: &Config) -> Result<u64> {
    let path = path(config);
    match tree_size(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0),
        result => result.map_err(|source| Error::Io { path, source }),
    }
}

fn tree_size(path: &Path) -> io::Result<u64> {
    let metadata = fs::symlink_metadata(path)?;
    if !metadata.is_dir() {
        return Ok(metadata.len());
    }
    fs::read_dir(path)?.map(|entry| tree_size(&entry?.path())).sum()
}
