//! snapshot save: makes a snapshot file from the data directory of a stopped member, for a cluster
//! that cannot be started any more. `kvctl snapshot save` makes one from a running member.

use std::fs::{self, File, TryLockError};
use std::io::{self, Seek, Write};
use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use kvd_base::part_file::PartFile;
use kvd_raft::wal;
use kvd_state::datadir::identity;
use kvd_state::datadir::snapshot;

use super::store;
use crate::args::Save;
use crate::failure::{Failure, Outcome};

pub(crate) fn run(args: &Save, timeout: Duration, out: &mut dyn Write) -> Outcome {
    let (store, left_out) = if args.skip_damaged {
        store::salvage(&args.data_dir, timeout)?
    } else {
        (store::open_healthy(&args.data_dir, timeout)?, Vec::new())
    };
    let revision = store.current_revision();
    let applied = store.applied().map_or(0, |position| position.index);
    let path = &args.filename;
    let in_place = is_written_in_place(path);
    let saved = if in_place { save_into(&store, path) } else { save(&store, path) };
    store.close();
    saved?;
    // A salvage may have lost the position.
    if applied > 0 || left_out.is_empty() {
        warn_of_log(args, applied);
    }
    if in_place {
        // Standard output may be the snapshot.
        for record in left_out {
            tracing::warn!("left out {record}");
        }
        tracing::info!(path = %path.display(), revision, "snapshot saved");
        return Ok(());
    }
    for record in left_out {
        writeln!(out, "Left out {record}")?;
    }
    writeln!(out, "Snapshot saved at {}", path.display())?;
    writeln!(out, "Revision {revision}")?;
    Ok(())
}

/// Saves a snapshot of the store in a data directory.
pub(super) fn from_directory(data_dir: &Path, path: &Path) -> Outcome {
    let store = store::open_healthy(data_dir, Duration::ZERO)?;
    let saved =
        if is_written_in_place(path) { save_into(&store, path) } else { save(&store, path) };
    store.close();
    saved
}

/// Returns true for a pipe, a device or a link, such as `/dev/stdout`. A rename would replace it.
fn is_written_in_place(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok_and(|metadata| !metadata.is_file())
}

/// Writes the snapshot into `path`. A pipe cannot be read again for the hash, so the snapshot is made in
/// an unnamed file first.
fn save_into(store: &kvd_mvcc::Store, path: &Path) -> Outcome {
    let named = || path.display().to_string();
    let mut target = File::options().write(true).open(path).with_context(named)?;
    if target.metadata().with_context(named)?.is_file() {
        if let Err(TryLockError::WouldBlock) = target.try_lock() {
            return Err(Failure::new(format!(
                "another job is writing {}: wait for it, or choose another name",
                path.display()
            )));
        }
        target.set_len(0).with_context(named)?;
    }
    let mut spool = tempfile::tempfile()?;
    write(store, &mut spool).context("cannot write the temporary file for the snapshot")?;
    spool.rewind()?;
    // A reader that left has no snapshot, so that a broken pipe is a failure here.
    io::copy(&mut spool, &mut target)
        .map_err(|error| Failure::new(format!("{}: {error}", path.display())))?;
    Ok(())
}

/// Writes the database and its hash under a temporary name, so that an incomplete file never has
/// the final name.
fn save(store: &kvd_mvcc::Store, path: &Path) -> Outcome {
    let context = || format!("cannot save {}", path.display());
    let mut part = PartFile::create(path).with_context(context)?;
    write(store, &mut part.file).with_context(context)?;
    Ok(part.persist().with_context(context)?)
}

/// Writes the database and its hash to `file`.
fn write(store: &kvd_mvcc::Store, file: &mut File) -> io::Result<()> {
    let content = store.content().map_err(io::Error::other)?;
    let mut export = snapshot::Export::plan(content, || true).map_err(io::Error::other)?;
    while let Some(chunk) = export.next_chunk().map_err(io::Error::other)? {
        file.write_all(&chunk)?;
    }
    Ok(())
}

/// Warns if the log has entries that the store lacks, as after the member was killed.
fn warn_of_log(args: &Save, applied: u64) {
    let default_dir = args.data_dir.join("member").join("wal");
    let dir = args.wal_dir.as_ref().unwrap_or(&default_dir);
    let identity = match identity::load(&args.data_dir) {
        Ok(Some(identity)) => identity,
        Ok(None) => {
            return tracing::warn!(
                "the data directory has no identity file (member/identity): the write-ahead log was not \
                 checked for newer entries"
            );
        }
        Err(error) => {
            return tracing::warn!(%error, "the write-ahead log was not checked for newer entries");
        }
    };
    let cluster = identity.cluster_id;
    let member = identity.member_id;
    match wal::inspect(dir, cluster, member.0, &mut |_, _, _| {}) {
        Ok(log) => {
            let last = log.last.map_or(0, |last| last.index);
            if last > applied {
                tracing::warn!(
                    entries = last - applied,
                    "the log has entries that the store and this snapshot lack, because the member was \
                     killed; if the member can still be started, start it and use kvctl snapshot save. If \
                     the member was removed from its cluster, start a copy of its data directory with \
                     --force-new-cluster, on other ports and without --backup-to"
                );
            }
        }
        Err(error) => {
            tracing::warn!(
                %error,
                "the write-ahead log cannot be read: it may have entries that this snapshot lacks"
            )
        }
    }
}
