//! Makes `--force-new-cluster` act once.
//!
//! A flag that is left in a config file would expel the members that were added since, and lose their
//! writes. So the empty file `member/forced` records that the flag has acted. A start without the flag
//! removes it.
//!
//! Version 0.1.0 wrote no such file. The file `member/armed` records that a later version has run without the
//! flag. If neither file exists, the flag acts only if the cluster needs it.

use std::fs;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use kvd_api::pb::etcdserverpb::Member;
use kvd_base::ids::MemberId;
use kvd_base::tasks;
use tokio::time::timeout;

use super::{directories, identity};
use crate::config::Config;
use crate::error::{Error, Result};

/// Time for a connection to another member.
const DIAL_WAIT: Duration = Duration::from_secs(2);

fn armed_path(config: &Config) -> PathBuf {
    config.member_dir().join("armed")
}

fn path(config: &Config) -> PathBuf {
    config.member_dir().join("forced")
}

/// Clears `force_new_cluster` if it has acted. Arms it again if it is not set.
///
/// Errors: [`Error::Io`].
pub fn resolve(config: &mut Config) -> Result<()> {
    let path = path(config);
    let failed = |source| Error::Io { path: path.clone(), source };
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
        "--force-new-cluster is ignored, because it already took effect at an earlier start: remove \
         it. To force another new cluster, start once without it"
    );
    Ok(())
}

/// Clears `force_new_cluster` for a member without data that joins a cluster. The flag counts as having
/// acted, because it would expel the other members at the next start.
///
/// Errors: [`Error::Io`].
pub fn waive(config: &mut Config) -> Result<()> {
    if !config.force_new_cluster {
        return Ok(());
    }
    directories::create_durably(&[&config.member_dir()])?;
    record(config)?;
    config.force_new_cluster = false;
    tracing::warn!(
        "--force-new-cluster is ignored, because this member has no data and joins a cluster: remove it"
    );
    Ok(())
}

/// Returns true if `force_new_cluster` is set and has not acted.
pub(super) fn is_pending(config: &Config) -> bool {
    config.force_new_cluster && !path(config).exists()
}

/// Records that `force_new_cluster` has acted, if it is set. Must be called after the member has started and
/// before others can join it.
///
/// Errors: [`Error::Io`].
pub fn record(config: &Config) -> Result<()> {
    match config.force_new_cluster {
        true => {
            identity::write_durably(&path(config), b"")?;
            // If that file is lost, the flag must not act again without need.
            let path = armed_path(config);
            match fs::remove_file(&path) {
                Err(source) if source.kind() != ErrorKind::NotFound => {
                    Err(Error::Io { path, source })
                }
                _ => identity::sync_parent(&path),
            }
        }
        false if path(config).exists() || armed_path(config).exists() => Ok(()),
        false => {
            // A full disk must not prevent a start.
            if let Err(error) = identity::write_durably(&armed_path(config), b"") {
                tracing::warn!(%error, "cannot record that this start had no --force-new-cluster");
            }
            Ok(())
        }
    }
}

/// Clears `force_new_cluster` if it may have acted without a record, and enough of the `members` run
/// that the cluster has a quorum with this one.
///
/// Errors: [`Error::Io`].
pub async fn resolve_unrecorded(config: &mut Config, members: &[Member]) -> Result<()> {
    let voters = members.iter().filter(|member| !member.is_learner);
    let (this, others): (Vec<&Member>, Vec<&Member>) = voters
        .partition(|member| member.peer_ur_ls.iter().any(|url| config.peer_urls.contains(url)));
    // A copy of the data at another address must become a cluster of its own.
    if !config.force_new_cluster || armed_path(config).exists() || this.is_empty() {
        return Ok(());
    }
    let dials = others.iter().map(|other| {
        timeout(DIAL_WAIT, config.dialer.dial(MemberId(other.id), other.peer_ur_ls.clone()))
    });
    let running =
        tasks::join_all(dials).await.iter().filter(|dialed| matches!(dialed, Ok(Ok(_)))).count();
    if running == 0 || 2 * (running + 1) <= others.len() + 1 {
        return Ok(());
    }
    record(config)?;
    resolve(config)
}
