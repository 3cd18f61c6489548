//! `--check-config`: runs the startup checks that bind no port, contact no other member and write nothing.
//!
//! It must work beside a running member, so it neither binds the ports nor opens the store. It
//! therefore cannot warn that a member is alone although `--initial-cluster` lists others: only the store
//! knows whether members have been added since the first start.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use kvd_base::urls::texts;
use kvd_server::Config;
use kvd_state::datadir::{directories, forced, identity, log_location, spare};
use kvd_telemetry::audit;
use rustix::fs::Access;
use tracing::warn;

use crate::ports::{Listeners, Security};
use crate::settings::{ClusterState, Discovery, LogOutput, Settings, SystemResolver};
use crate::{misspelled, recovery, start};

/// Longest wait for a backup directory, whose mount may hang.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks the settings and the files that they name. Returns a sentence that says which kind of start they
/// are valid for.
///
/// Fails if the start would fail.
pub fn run(settings: &Settings) -> Result<String> {
    let missing_units = settings.misspelled.iter().filter(|setting| setting.lacks_unit);
    let missing_units = Vec::from_iter(missing_units.map(ToString::to_string));
    ensure!(missing_units.is_empty(), "{}", missing_units.join("; "));
    let config = &mut settings.member.clone();
    config.peer_urls = texts(&settings.advertise_peer_urls);
    for output in &settings.log.outputs {
        if let LogOutput::File(path) = output {
            let write_check = match path.parent() {
                // Log rotation creates the directory.
                Some(dir) if settings.log.rotation.is_some() && !path.exists() => {
                    directories::check_writable(dir)
                }
                _ => check_writable(path),
            };
            write_check.with_context(|| {
                format!("cannot write logs to {}; check --log-outputs", path.display())
            })?;
        }
    }
    // Skip the check for an audit log in the data directory, which may not exist yet: startup creates it
    // first.
    if let audit::Settings::Metadata(path) = &config.audit
        && path.parent() != Some(&config.data_dir)
    {
        check_writable(path).with_context(|| {
            format!("cannot write to {}; check --audit-log-path", path.display())
        })?;
    }
    settings.check_volume()?;
    Listeners::check(settings)?;
    Listeners::warn_if_unbindable(settings);
    Security::check(settings)?;
    config.auth.check_keys()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .context("cannot start the async runtime")?;
    runtime.block_on(warn_if_backup_is_unreadable(settings));
    let has_data = check_data_dir(settings, config)?;
    let data_dir = config.data_dir.display();
    if has_data {
        return Ok(format!("The settings are valid for a restart with the data in {data_dir}."));
    }
    runtime.block_on(check_first_start(settings))?;
    Ok(format!("The settings are valid for a first start: {data_dir} contains no member data."))
}

/// Checks that a `file://` backup destination can be listed. A failure is only a warning, because a member
/// starts without its backup.
async fn warn_if_backup_is_unreadable(settings: &Settings) {
    let Some(backup) = &settings.features.backup else { return };
    if !backup.to.is_folder() {
        return;
    }
    let cause = match tokio::time::timeout(MOUNT_TIMEOUT, backup.repository.histories()).await {
        Ok(Ok(_)) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("no answer within {MOUNT_TIMEOUT:?}"),
    };
    warn!(
        "--backup-to: {cause}; mount or create the directory, and let the member's user write to it"
    );
}

/// Checks the data directory in the same way as startup does. Returns true if it contains a member's data.
fn check_data_dir(settings: &Settings, config: &mut Config) -> Result<bool> {
    let path = identity::path(config);
    let has_identity = path.try_exists().with_context(|| {
        let data_dir = config.data_dir.display();
        format!("cannot read {data_dir}; check --data-dir, and run this as the member's user")
    })?;
    let is_repairable =
        spare::damaged_files(&config.member_dir()).iter().any(|(file, _)| *file == path);
    let has_data = has_identity || is_repairable;
    directories::check(config)?;
    forced::ignore_if_used(config);
    start::check_membership(settings, config, has_data)?;
    if identity::is_removed(&config.data_dir) && !config.force_new_cluster {
        warn!(
            "this member was removed: autopilot will set its data aside and join the cluster again"
        );
    } else if has_identity && !is_repairable {
        let has_peers = spare::saved_peers(config).is_none_or(|peers| !peers.is_empty());
        log_location::check(config, None, has_peers)?;
        // Ignore an unreadable engine marker, because startup would repair that store.
        if let Ok(Some(stored_engine)) = kvd_mvcc::engine_of(&config.member_dir().join("store"))
            && stored_engine != config.store.engine
        {
            let configured_engine = config.store.engine.to_string();
            return Err(kvd_mvcc::Error::WrongEngine {
                found: stored_engine.to_string(),
                wanted: configured_engine,
            }
            .into());
        }
    } else if !has_data && config.force_new_cluster && settings.recovery.is_none() {
        warn!(
            "--force-new-cluster: this member has no data, so it starts only if it finds a cluster to join"
        );
    }
    Ok(has_data)
}

/// Checks the settings of a member without data. Whether its cluster is already running cannot be known
/// without contacting peers, so this assumes a new cluster unless `--initial-cluster-state` is `existing`.
async fn check_first_start(settings: &Settings) -> Result<()> {
    let knows_members = !matches!(settings.discovery, Discovery::Srv(_));
    match settings.initial_cluster_state {
        ClusterState::Existing if knows_members => return Ok(settings.verify_join()?),
        ClusterState::Existing => return Ok(()),
        ClusterState::New if knows_members => {
            settings.verify_bootstrap(&SystemResolver).await?;
            if settings.recovery.is_some() {
                recovery::check_restorer(
                    &start::peer_urls_by_name(&settings.initial_cluster),
                    &settings.member.name,
                )?;
            }
        }
        ClusterState::New | ClusterState::Auto => {}
    }
    if let Some(recovery) = &settings.recovery {
        if recovery.owner.is_none() {
            recovery.check_not_following().context("--restore-from")?;
        }
        recovery::check_local_backup(recovery).await?;
    }
    match &settings.recovery {
        Some(recovery) if recovery.owner.is_none() => Ok(()),
        // `--restore-own-backup` starts empty if it finds no backup.
        _ => misspelled::check_bootstrap(&settings.misspelled),
    }
}

/// Checks that a file could be appended to or created, without doing either.
fn check_writable(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Err(io::ErrorKind::IsADirectory.into());
    }
    let path_to_check = match path.parent() {
        _ if path.exists() => path,
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    Ok(rustix::fs::access(path_to_check, Access::WRITE_OK)?)
}
