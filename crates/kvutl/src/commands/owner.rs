//! Gives the files that root has written to the owner of their directory, so that the service can open them.

use std::os::unix::fs::{MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::{fs, io};

use anyhow::Context;

use super::{restore, store};
use crate::args::{Command, SnapshotCommand};
use crate::failure::Outcome;

/// The folder that a new file system has.
const LOST_AND_FOUND: &str = "lost+found";

/// Runs `command` by calling `run`, and keeps the owners of the directories that it writes to.
pub(crate) fn keep(command: &Command, run: impl FnOnce() -> Outcome) -> Outcome {
    if !rustix::process::geteuid().is_root() {
        return run();
    }
    let dirs = written_dirs(command).into_iter();
    let owners = Vec::from_iter(
        dirs.filter_map(|dir| Some((dir.metadata().ok()?, dir.canonicalize().ok()?))),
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

fn written_dirs(command: &Command) -> Vec<PathBuf> {
    let member = match command {
        Command::Defrag { data_dir } => return vec![store::store_dir(data_dir)],
        Command::Snapshot(SnapshotCommand::Restore(restore)) => &restore.member,
        Command::Restore(restore) => &restore.member,
        Command::Migrate(migrate) => &migrate.member,
        _ => return Vec::new(),
    };
    let dirs = [restore::data_dir(member)].into_iter().chain(member.wal_dir.clone());
    // A restore refuses any other directory, whose files must keep their owners.
    dirs.filter(|dir| is_empty(dir)).collect()
}

fn is_empty(dir: &Path) -> bool {
    fs::read_dir(dir).is_ok_and(|mut entries| {
        entries.all(|it| it.is_ok_and(|it| it.file_name() == LOST_AND_FOUND))
    })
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
