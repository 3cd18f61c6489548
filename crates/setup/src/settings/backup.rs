//! Reads the continuous backup and restore flags.

use std::time::SystemTime;

use kvd_archiver::{AutoRestore, Recovery, Settings};
use kvd_backup::{Keyring, Location, Repository, TIME_FORMS, Target, read_time};
use kvd_server::Config;

use super::reader::FlagReader;
use crate::error::{Error, Result, invalid_settings};
use crate::flags::value;

/// Reads the flags. Returns `None` without `--backup-to`.
///
/// Fails if the URL, the key file, the owner or a duration is invalid.
pub(super) fn read(flags: &FlagReader<'_>) -> Result<Option<Settings>> {
    let Some(url) = flags.non_empty("backup-to") else {
        return Ok(None);
    };
    let destination = Location::parse(&url).map_err(destination_error)?;
    let keys = Keyring::read(flags.path("backup-key-file")).map_err(destination_error)?;
    let repository = Repository::new(destination.open().map_err(destination_error)?, keys);
    Ok(Some(Settings {
        to: destination,
        repository,
        owner: read_owner(flags)?,
        auto_restore: read_auto_restore(flags),
        interval: flags.duration_above_zero("backup-interval")?,
        keep: flags.positive_duration("backup-keep")?,
        verify_interval: flags.positive_duration("backup-verify-interval")?,
        rate: flags.uint("backup-rate-limit"),
    }))
}

fn read_auto_restore(flags: &FlagReader<'_>) -> AutoRestore {
    if !flags.bool("restore-own-backup") {
        return AutoRestore::Off;
    }
    ["restore-from", "restore-history", "restore-branch", "restore-at"]
        .into_iter()
        .find(|name| flags.non_empty(name).is_some())
        .or((flags.uint("restore-revision") > 0).then_some("restore-revision"))
        .map_or(AutoRestore::On, AutoRestore::OverriddenBy)
}

fn destination_error(error: kvd_backup::Error) -> Error {
    invalid_settings(format!("--backup-to: {error}"))
}

/// Reads `--backup-owner`, which becomes the name of a folder.
fn read_owner(flags: &FlagReader<'_>) -> Result<Option<String>> {
    match flags.non_empty("backup-owner") {
        Some(name)
            if name.len() > 200
                || name.starts_with('.')
                || !name.chars().all(is_allowed_in_name) =>
        {
            Err(invalid_settings(format!(
                "--backup-owner {name:?}: use up to 200 letters, digits, '.', '_' and '-', and no '.' at the start"
            )))
        }
        name => Ok(name),
    }
}

fn is_allowed_in_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || "._-".contains(c)
}

/// Returns the values of `--backup-to` and `--backup-owner` if `--restore-own-backup` is set. Returns `None`
/// if it is not set, or `--restore-from` overrides it.
fn own_backup(flags: &FlagReader<'_>) -> Result<Option<(String, String)>> {
    if !flags.bool("restore-own-backup") || flags.non_empty("restore-from").is_some() {
        return Ok(None);
    }
    let url_and_owner = flags.non_empty("backup-to").zip(read_owner(flags)?);
    if url_and_owner.is_none() || flags.text("initial-cluster-state") != "auto" {
        return Err(invalid_settings("--restore-own-backup needs --backup-to, --backup-owner and --initial-cluster-state=auto".to_owned()));
    }
    Ok(url_and_owner)
}

/// Reads the `--restore-*` flags. Returns `None` if no restore is requested.
///
/// Fails if the URL or the restore point is invalid, or if a member without data has `--restore-*` options
/// but no `--restore-from`.
pub(super) fn recovery(flags: &FlagReader<'_>, member: &Config) -> Result<Option<Recovery>> {
    let revision = Some(flags.uint("restore-revision")).filter(|revision| *revision > 0);
    let restore_point_flags = [
        ("history", flags.non_empty("restore-history")),
        ("branch", flags.non_empty("restore-branch")),
        ("at", flags.non_empty("restore-at")),
        ("revision", revision.map(|revision| revision.to_string())),
    ];
    let has_restore_point = restore_point_flags.iter().any(|(_, value)| value.is_some());
    let (own_backup_url, owner) = match own_backup(flags)? {
        Some((url, owner)) if !has_restore_point => (Some(url), Some(owner)),
        _ => (None, None),
    };
    let Some(url) = flags.non_empty("restore-from").or(own_backup_url) else {
        return match restore_point_flags.iter().find(|(_, value)| value.is_some()) {
            Some((name, _)) if !member.member_dir().join("identity").exists() => {
                Err(invalid_settings(format!(
                    "--restore-{name} needs --restore-from: add it, or remove --restore-{name} to start empty"
                )))
            }
            _ => Ok(None),
        };
    };
    let target = match (flags.non_empty("restore-at"), flags.uint("restore-revision")) {
        (None, 0) => Target::Newest,
        (None, revision) => Target::Revision(i64::try_from(revision).unwrap_or(i64::MAX)),
        (Some(text), 0) => Target::Time(read_time(&text, SystemTime::now()).ok_or_else(|| {
            invalid_settings(format!("--restore-at {text:?} is not a valid time: use {TIME_FORMS}"))
        })?),
        (Some(_), _) => {
            return Err(invalid_settings(
                "give only one of --restore-at and --restore-revision".to_owned(),
            ));
        }
    };
    let chosen_options = restore_point_flags
        .into_iter()
        .filter_map(|(name, value)| Some(format!("{name}={}", value?)));
    Ok(Some(Recovery {
        owner,
        choice: Vec::from_iter(chosen_options).join(" "),
        // An invalid `--backup-to` can be ignored here, because the function `read` reports it.
        backup_to: flags.non_empty("backup-to").and_then(|url| Location::parse(&url).ok()),
        backup_owner: flags.non_empty("backup-owner"),
        all_are_empty: false,
        follows: !value::list(flags.assignments.get("follow")).is_empty(),
        from: Location::parse(&url)
            .map_err(|error| invalid_settings(format!("--restore-from: {error}")))?,
        key_file: flags.path("backup-key-file"),
        allows_unencrypted: flags.bool("restore-allow-unencrypted"),
        history: flags.non_empty("restore-history"),
        branch: flags.non_empty("restore-branch"),
        target,
        bump_revision: flags.uint("restore-bump-revision"),
    }))
}
