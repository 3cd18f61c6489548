//! Gives the files that root has written to the owner of their directory, so that the service can open them.

use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::Context;
use kvd_state::datadir::snapshot::LOST_AND_FOUND;

use crate::failure::Outcome;

/// Calls `run`, and keeps the owners of the directories that it writes to.
pub(crate) fn keep(dirs: &[PathBuf], run: impl FnOnce() -> Outcome) -> Outcome {
    if !rustix::process::geteuid().is_root() {
        return run();
    }
    let owners = Vec::from_iter(
        dirs.iter().filter_map(|dir| Some((dir.metadata().ok()?, dir.canonicalize().ok()?))),
    );
    let outcome = run();
    for (owner, dir) in owners.iter().filter(|(owner, dir)| owner.uid() != 0 && dir.exists()) {
        hand_over(dir, owner).with_context(|| {
            format!(
                "cannot change the owner of {} to user {}: use chown -R",
                dir.display(),
                owner.uid()
            )
        })?;
    }
    outcome
}

/// Follows no link, because the owner may have placed it.
fn hand_over(path: &Path, owner: &fs::Metadata) -> io::Result<()> {
    let metadata = path.symlink_metadata()?;
    if path.ends_with(LOST_AND_FOUND) {
        return Ok(());
    }
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            hand_over(&entry?.path(), owner)?;
        }
    }
    if metadata.uid() == 0 && (metadata.is_dir() || metadata.nlink() == 1) {
        lchown(path, Some(owner.uid()), Some(owner.gid()))?;
    }
    Ok(())
}
