//! Makes `--force-new-cluster` take effect only once.
//!
//! If the flag were left in a config file, every restart would expel the members added since and lose their
//! writes. The empty file `member/forced` therefore records that the flag has taken effect. A start without
//! the flag removes that file.
//!
//! Version 0.1.0 did not write it, so a second file, `member/armed`, records that a later version has run
//! without the flag, or has restored the data. If neither file exists, the flag takes effect only if the
//! cluster has no quorum. The same holds at the first start after a restore, which has erased
//! `member/forced` but not the flag that an earlier recovery left in the settings.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use kvd_api::pb::etcdserverpb::Member;
use kvd_base::ids::MemberId;
use kvd_base::tasks;
use kvd_mvcc::Position;
use tokio::time::timeout;

use super::{directories, identity, log_location};
use crate::config::Config;
use crate::error::{Error, Result};

/// Timeout for connecting to another member, to find out whether it is running.
const DIAL_WAIT: Duration = Duration::from_secs(2);

const ARMED_FILE: &str = "armed";

fn armed_path(config: &Config) -> PathBuf {
    config.member_dir().join(ARMED_FILE)
}

/// Records that `--force-new-cluster` has not taken effect on this data.
pub(super) fn arm(member_dir: &Path) -> Result<()> {
    identity::write_durably(&member_dir.join(ARMED_FILE), b"")
}

fn path(config: &Config) -> PathBuf {
    config.member_dir().join("forced")
}

/// Makes `--force-new-cluster` act only once: clears the setting if the file `member/forced` shows that an
/// earlier start used it. A start without the flag deletes that file, so that the flag can be used again.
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
    ignore_if_used(config);
    Ok(())
}

/// The part of [`resolve`] that changes no file.
pub fn ignore_if_used(config: &mut Config) {
    if !config.force_new_cluster || is_pending(config) {
        return;
    }
    config.force_new_cluster = false;
    tracing::warn!(
        "--force-new-cluster is ignored, because an earlier start has already used or ignored it: remove \
         it. To force another new cluster, start once without the flag, and then again with it"
    );
}

/// Ignores `force_new_cluster` on a member that has no data and is joining a cluster. The flag is recorded as
/// used, because it would otherwise expel the other members at the next start.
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

/// Returns true if `force_new_cluster` is set and has not taken effect yet.
pub(super) fn is_pending(config: &Config) -> bool {
    config.force_new_cluster && !path(config).exists()
}

/// Records on disk whether this start used `force_new_cluster`. Must be called after the member has started,
/// and before other members can join it.
pub fn record(config: &Config) -> Result<()> {
    if config.force_new_cluster {
        identity::write_durably(&path(config), b"")?;
        // The file `member/armed` permits `--force-new-cluster` to take effect. Remove it, so that the flag
        // cannot act again on a healthy cluster even if `member/forced`, the record of its use, is lost.
        let path = armed_path(config);
        return match fs::remove_file(&path) {
            Err(source) if source.kind() != ErrorKind::NotFound => Err(Error::Io { path, source }),
            _ => identity::sync_parent(&path),
        };
    }
    // Only warn, because a full disk must not prevent a start.
    if !path(config).exists()
        && !armed_path(config).exists()
        && let Err(error) = arm(&config.member_dir())
    {
        tracing::warn!(%error, "cannot write member/armed: a later --force-new-cluster may be ignored \
            while the cluster has a quorum");
    }
    Ok(())
}

/// Handles data that cannot tell whether `--force-new-cluster` is left from an earlier use: that of kvd
/// 0.1.0, and freshly restored data. Ignores the flag if enough of `members` are reachable to form a quorum
/// with this member. `applied` is the store's log position.
pub async fn resolve_unrecorded(
    config: &mut Config,
    members: &[Member],
    applied: Option<Position>,
) -> Result<()> {
    let has_run_without_flag = armed_path(config).exists()
        && !applied.is_some_and(|position| log_location::is_freshly_restored(config, &position));
    let voters = members.iter().filter(|member| !member.is_learner);
    let (this, others): (Vec<&Member>, Vec<&Member>) = voters
        .partition(|member| member.peer_ur_ls.iter().any(|url| config.peer_urls.contains(url)));
    // If no voter has this member's peer URLs (`this` is empty), the data was copied to another address.
    // `--force-new-cluster` must then take effect.
    if !config.force_new_cluster || has_run_without_flag || this.is_empty() {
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
    config.force_new_cluster = false;
    tracing::warn!(
        "--force-new-cluster is ignored, because a majority of the members is running, and the flag may be \
         left from an earlier recovery: remove it. To expel those members, start once without the flag, and \
         then again with it"
    );
    Ok(())
}
