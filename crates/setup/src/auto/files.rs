//! Reads the files that autopilot polls.

use std::io;
use std::path::Path;

use kvd_base::{tasks, text_file};
use tokio::sync::Semaphore;

/// Limits the reads in progress. A read of a hung mount keeps its thread after the caller has given up, so
/// polling would use up the blocking threads that consensus needs.
static READS: Semaphore = Semaphore::const_new(8);

/// Returns the text of a file. The caller limits the time.
pub(super) async fn read(path: &Path) -> io::Result<String> {
    let permit = READS.acquire().await.map_err(io::Error::other)?;
    let path = path.to_owned();
    tasks::spawn_blocking(move || {
        let _permit = permit;
        std::fs::read(path).and_then(text_file::decode)
    })
    .await?
}
