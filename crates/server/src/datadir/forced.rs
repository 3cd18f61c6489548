//! Makes `--force-new-cluster` act once.
//!
//! A flag that is left in a config file would expel the members that were added since, and lose their
//! writes. So the empty file `member/forced` records that the flag has acted. A start without the flag
//! removes it.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;

use super::identity;
use crate::config::Config;
use crate::error::{Error, Result};

fn path(config: &Config) -> PathBuf {
    config.member_dir().join("forced")
}

/// Clears `force_new_cluster` if it has acted. Arms it again if it is not set.
///
/// Errors: [`Error::Io`].
pub fn resolve(config: &mut Config) -> Result<()> {
    let path = path(config);
    let failed = |source| Error::Io {
        path: path.clone(),
        source,
    };
    match path.metadata() {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::NotFound || !config.force_new_cluster => {
            return Ok(());
        }
        Err(error) => return Err(failed(error)),
    }
    if !config.force_new_cluster {
        fs::remove_file(&path).map_err(failed)?;
        return identity::sync_parent(&path);
    }
    config.force_new_cluster = false;
    tracing::warn!(
        "--force-new-cluster is ignored, because it has acted at an earlier start: remove it. To force \
         another new cluster, start once without it"
    );
    Ok(())
}

/// Records that `force_new_cluster` has acted, if it is set. Must be called after the member has started and
/// before others can join it.
///
/// Errors: [`Error::Io`].
pub fn record(config: &Config) -> Result<()> {
    match config.force_new_cluster {
        true => identity::write_durably(&path(config), b""),
        false => Ok(()),
    }
}
