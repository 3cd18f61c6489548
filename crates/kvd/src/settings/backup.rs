//! The flags of the continuous backup.

use kvd_backup::{Keyring, Location, Repository};
use kvd_server::features::backup::Settings;

use super::reader::Reader;
use crate::error::{Result, unusable};

/// Reads the flags. Returns `None` without `--backup-to`.
///
/// Errors: the URL, the key or a time cannot be used.
pub(super) fn read(read: &Reader<'_>) -> Result<Option<Settings>> {
    let Some(url) = read.non_empty("backup-to") else {
        return Ok(None);
    };
    let wrong = |error: kvd_backup::Error| unusable(format!("--backup-to: {error}"));
    let to = Location::parse(&url).map_err(wrong)?;
    let keys = Keyring::read(read.path("backup-key-file")).map_err(wrong)?;
    let repository = Repository::new(to.open().map_err(wrong)?, keys);
    Ok(Some(Settings {
        to,
        repository,
        interval: read.duration_above_zero("backup-interval")?,
        keep: read.positive_duration("backup-keep")?,
        verify_interval: read.positive_duration("backup-verify-interval")?,
        rate: read.uint("backup-rate-limit"),
    }))
}
