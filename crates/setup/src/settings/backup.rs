//! The flags of the continuous backup.

use std::time::SystemTime;

use kvd_archiver::{Recovery, Settings};
use kvd_backup::{Keyring, Location, Repository, TIME_FORMS, Target, read_time};
use kvd_server::Config;

use super::reader::Reader;
use crate::error::{Error, Result, unusable};
use crate::flags::value;

/// Reads the flags. Returns `None` without `--backup-to`.
///
/// Fails if the URL, the key or a time cannot be used.
pub(super) fn read(read: &Reader<'_>) -> Result<Option<Settings>> {
    let Some(url) = read.non_empty("backup-to") else {
        return Ok(None);
    };
    let to = Location::parse(&url).map_err(refuse_destination)?;
    let keys = Keyring::read(read.path("backup-key-file")).map_err(refuse_destination)?;
    let repository = Repository::new(to.open().map_err(refuse_destination)?, keys);
    Ok(Some(Settings {
        to,
        repository,
        owner: owner(read)?,
        interval: read.duration_above_zero("backup-interval")?,
        keep: read.positive_duration("backup-keep")?,
        verify_interval: read.positive_duration("backup-verify-interval")?,
        rate: read.uint("backup-rate-limit"),
    }))
}

fn refuse_destination(error: kvd_backup::Error) -> Error {
    unusable(format!("--backup-to: {error}"))
}

/// Reads `--backup-owner`, which becomes the name of a folder.
fn owner(read: &Reader<'_>) -> Result<Option<String>> {
    match read.non_empty("backup-owner") {
        Some(name)
            if name.len() > 200
                || name.starts_with('.')
                || !name.chars().all(is_allowed_in_name) =>
        {
            Err(unusable(format!(
                "--backup-owner {name:?}: use up to 200 letters, digits, '.', '_' and '-', and no '.' at the start"
            )))
        }
        name => Ok(name),
    }
}

fn is_allowed_in_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || "._-".contains(c)
}

/// Returns the destination and the owner of `--restore-own-backup`, or `None` if it does not act.
fn own_backup(read: &Reader<'_>) -> Result<Option<(String, String)>> {
    if !read.bool("restore-own-backup") || read.non_empty("restore-from").is_some() {
        return Ok(None);
    }
    let own = read.non_empty("backup-to").zip(owner(read)?);
    if own.is_none() || read.text("initial-cluster-state") != "auto" {
        return Err(unusable("--restore-own-backup needs --backup-to, --backup-owner and --initial-cluster-state=auto".to_owned()));
    }
    Ok(own)
}

/// Reads the flags of a restore at the first start. Returns `None` if they ask for none.
///
/// Fails if the URL or the point cannot be used, or a member without data has a choice and no URL.
pub(super) fn recovery(read: &Reader<'_>, member: &Config) -> Result<Option<Recovery>> {
    let revision = Some(read.uint("restore-revision")).filter(|revision| *revision > 0);
    let choices = [
        ("history", read.non_empty("restore-history")),
        ("branch", read.non_empty("restore-branch")),
        ("at", read.non_empty("restore-at")),
        ("revision", revision.map(|revision| revision.to_string())),
    ];
    let has_choice = choices.iter().any(|(_, value)| value.is_some());
    let (own_url, owner) = match own_backup(read)? {
        Some((url, owner)) if !has_choice => (Some(url), Some(owner)),
        _ => (None, None),
    };
    let Some(url) = read.non_empty("restore-from").or(own_url) else {
        return match choices.iter().find(|(_, value)| value.is_some()) {
            Some((name, _)) if !member.member_dir().join("identity").exists() => {
                Err(unusable(format!(
                    "--restore-{name} needs --restore-from: add it, or remove --restore-{name} to start empty"
                )))
            }
            _ => Ok(None),
        };
    };
    let target = match (read.non_empty("restore-at"), read.uint("restore-revision")) {
        (None, 0) => Target::Newest,
        (None, revision) => Target::Revision(i64::try_from(revision).unwrap_or(i64::MAX)),
        (Some(text), 0) => Target::Time(read_time(&text, SystemTime::now()).ok_or_else(|| {
            unusable(format!("--restore-at {text:?} is not a valid time: use {TIME_FORMS}"))
        })?),
        (Some(_), _) => {
            return Err(unusable(
                "give only one of --restore-at and --restore-revision".to_owned(),
            ));
        }
    };
    let given = choices.into_iter().filter_map(|(name, value)| Some(format!("{name}={}", value?)));
    Ok(Some(Recovery {
        owner,
        choice: Vec::from_iter(given).join(" "),
        // `read` above reports a wrong URL.
        backup_to: read.non_empty("backup-to").and_then(|url| Location::parse(&url).ok()),
        all_are_empty: false,
        follows: !value::list(read.given.get("follow")).is_empty(),
        from: Location::parse(&url)
            .map_err(|error| unusable(format!("--restore-from: {error}")))?,
        key_file: read.path("backup-key-file"),
        allows_unencrypted: read.bool("restore-allow-unencrypted"),
        history: read.non_empty("restore-history"),
        branch: read.non_empty("restore-branch"),
        target,
        bump_revision: read.uint("restore-bump-revision"),
    }))
}
