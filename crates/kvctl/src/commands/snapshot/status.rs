//! `snapshot status`: prints statistics about a snapshot file.
//!
//! etcdctl had this command up to 3.5; since then etcdutl has it. Differs from both: a file whose
//! SHA-256 does not match is refused here, and not only when it is restored.

use std::path::Path;

use kvd_base::go::error::os_error;
use kvd_bbolt::{Error, SnapshotFile, SnapshotStatus};

use crate::failure::Failure;

/// Returns a snapshot file's statistics. Blocks while it reads the whole file.
pub(super) fn status(path: &str) -> Result<SnapshotStatus, Failure> {
    read_status(Path::new(path)).map_err(|error| match error {
        Error::File { source, .. } => Failure::error(format!("stat {path}: {}", os_error(&source))),
        Error::Snapshot(message) => Failure::error(message),
        _ => Failure::error(format!("{path}: {error}")),
    })
}

fn read_status(path: &Path) -> Result<SnapshotStatus, Error> {
    let file = SnapshotFile::open(path)?;
    if file.has_hash() {
        file.verify_hash()?;
    }
    file.status()
}
