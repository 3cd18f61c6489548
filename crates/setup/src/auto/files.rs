//! Reads the files that autopilot polls.

use std::io;
use std::path::Path;

use kvd_base::{tasks, text_file};
use tokio::sync::Semaphore;

/// Limits the number of concurrent file reads. A read from a hung mount occupies its thread even after a
/// timeout, so repeated polling could otherwise exhaust the blocking threads that consensus needs.
static READ_PERMITS: Semaphore = Semaphore::const_new(8);

/// Returns the text of a file. The caller must apply a timeout.
pub(super) async fn read(path: &Path) -> io::Result<String> {
    let permit = READ_PERMITS.acquire().await.map_err(io::Error::other)?;
    let path = path.to_owned();
    tasks::spawn_blocking(move || {
        let _permit = permit;
        std::fs::read(path).and_then(text_file::decode)
    })
    .await?
}
