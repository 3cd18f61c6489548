//! Downloads a snapshot of the source cluster to a temporary file in the data directory.

use std::time::Duration;
use std::{fs, io};

use kvd_base::amounts::size;
use kvd_base::tasks;
use kvd_bbolt::{Reader, SnapshotFile};
use kvd_client::Client;
use kvd_state::error::{Error, Result};
use tokio::io::AsyncWriteExt;
use tokio::time::Instant;

use crate::Migration;
use crate::steps::{failed, source_error};

/// Each file gets a random suffix, because a cutover and the leader may download at the same time.
const FILE_PREFIX: &str = "followed.";
/// If a snapshot did not fit on the disk, no new one is requested for this long, unless enough space is
/// freed. The pause spares the source expensive snapshots. The retry is worthwhile because the source's
/// database may have shrunk.
const OVERSIZED_SNAPSHOT_RETRY_PAUSE: Duration = Duration::from_secs(60);

/// Removes the snapshots that a killed process left behind.
pub(crate) fn remove_leftovers(migration: &Migration) -> io::Result<()> {
    for entry in fs::read_dir(migration.member.config.member_dir())? {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(FILE_PREFIX) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn check_disk_space(migration: &Migration, bytes: u64) -> Result<()> {
    let Some(disk_space) = migration.member.space.space_shortage_for_copy(bytes) else {
        return Ok(());
    };
    let needed_bytes = disk_space.needed_for_copy(bytes);
    Err(failed(format!(
        "the snapshot of the source cluster needs {} of disk space ({} for itself and {} in reserve), but \
         {} has only {} free: free some space or enlarge the disk",
        size(needed_bytes),
        size(bytes),
        size(needed_bytes - bytes),
        disk_space.path.display(),
        size(disk_space.free)
    )))
}

/// Downloads the snapshot of a source member, verifies its hash, and passes the snapshot to `reader` on a
/// thread that may block.
pub(crate) async fn read<T: Send + 'static>(
    migration: &Migration,
    client: &Client,
    reader: impl FnOnce(&Reader) -> Result<T> + Send + 'static,
) -> Result<T> {
    let oversized_snapshot = &migration.local_state.oversized_snapshot;
    let recent_oversized =
        oversized_snapshot.lock().filter(|(_, at)| at.elapsed() < OVERSIZED_SNAPSHOT_RETRY_PAUSE);
    if let Some((bytes, _)) = recent_oversized {
        check_disk_space(migration, bytes)?;
    }
    let mut snapshot = client.snapshot().await.map_err(source_error)?;
    let bytes = snapshot.size();
    check_disk_space(migration, bytes)
        .inspect_err(|_| *oversized_snapshot.lock() = Some((bytes, Instant::now())))?;
    let _space_reservation = migration.member.space.copying(bytes);
    tracing::info!(bytes, "copying a snapshot of the source cluster");
    let member_dir = migration.member.config.member_dir();
    let io_error = |source| Error::Io { path: member_dir.clone(), source };
    let (file, path) = tempfile::NamedTempFile::with_prefix_in(FILE_PREFIX, &member_dir)
        .map_err(io_error)?
        .into_parts();
    let mut file = tokio::fs::File::from_std(file);
    while let Some(chunk) = snapshot.next().await.map_err(source_error)? {
        file.write_all(&chunk).await.map_err(io_error)?;
    }
    file.flush().await.map_err(io_error)?;
    tasks::spawn_blocking(move || {
        let file = SnapshotFile::open(&path)?;
        file.verify_hash()?;
        reader(&file.database()?)
    })
    .await
    .map_err(|error| Error::Internal(error.to_string()))?
}
