//! Decides what happens to a key that kvd does not know. etcd ignores all of them.
//!
//! | Key | Result |
//! |---|---|
//! | A key in a TLS map that the other keys make redundant | A warning |
//! | Any other key in a TLS map | An error |
//! | A key that resembles a setting of security or of the data's location | An error |
//! | A near miss of another setting | [Misspelled](crate::misspelled) |
//! | A setting of another etcd version, and all others | A warning |
//!
//! An empty or false value is never an error.

use serde_yaml_ng::Value;
use strsim::levenshtein;
use tracing::warn;

use super::{Entry, TLS_SECTIONS, is_file_key, to_flag_text, transport_flag};
use crate::error::{Error, Result, invalid_settings};
use crate::flags::parse::Assignments;
use crate::flags::table::{self, Flag, Group, find, strip_separators};
use crate::flags::value;
use crate::misspelled::nearest;

/// The valid keys in the client and peer TLS sections.
const TLS_KEYS: [&str; 11] = [
    "cert-file",
    "key-file",
    "client-cert-file",
    "client-key-file",
    "trusted-ca-file",
    "client-cert-auth",
    "auto-tls",
    "allowed-cn",
    "allowed-hostname",
    "skip-client-san-verification",
    "crl-file",
];
/// The maximum number of typos with which a long key is recognised as a misspelling.
const EDITS_MAX: usize = 2;

/// Logs that the key is ignored. `assignments` must contain all known keys of the file.
///
/// Fails if ignoring the key could leave the member less secure than intended, or move its data.
pub(super) fn ignore(assignments: &mut Assignments, entry: &Entry<'_>) -> Result<()> {
    let key = entry.key.clone();
    let is_known_flag = find(&entry.flag).is_some();
    if !is_known_flag {
        if has_value(entry.value) {
            check_safe_to_ignore(assignments, entry)?;
        }
        if let Some(intended_key) = correct_spelling(&key) {
            assignments.record_misspelled(&key, &intended_key);
        } else if key == "ca-file" && has_value(entry.value) && accepts_any_client(assignments) {
            assignments.record_misspelled(&key, "client-transport-security.trusted-ca-file");
        }
    }
    let intended_key = key
        .rsplit_once('.')
        .filter(|(section, _)| TLS_SECTIONS.contains(section))
        .and_then(|(_, leaf_key)| tls_key_for(leaf_key));
    assignments.defer_log(move || {
        warn!(key, "use-instead" = intended_key, "ignoring an unknown key in the config file");
    });
    Ok(())
}

/// Returns true if the client port has a server certificate, but no CA for verifying client certificates.
fn accepts_any_client(assignments: &Assignments) -> bool {
    !assignments.get("cert-file").is_empty() && assignments.get("trusted-ca-file").is_empty()
}

fn has_value(value: &Value) -> bool {
    let is_empty = value.as_str() == Some("") || value.as_sequence().is_some_and(Vec::is_empty);
    !value.is_null() && kvd_config::parse_bool(value) != Some(false) && !is_empty
}

/// If the unknown `key` looks like a misspelling of a valid key, returns the valid key.
fn correct_spelling(key: &str) -> Option<String> {
    let (path, leaf_key) = key.split_at(key.rfind('.').map_or(0, |dot| dot + 1));
    // Most valid keys are a flag's name without `prefix`. `other_keys` lists the exceptions.
    let (prefix, other_keys): (&str, &[&str]) = match path.split('.').next()? {
        // By convention, keys such as `.name` and `x-name` only define YAML anchors, so they are not typos.
        "" if !path.is_empty() || key.starts_with("x-") => return None,
        "" => ("", &["socket-options", "discovery-config"]),
        "socket-options" => ("socket-", &[]),
        "discovery-config" => ("discovery-", &["username", "insecure-skip-verify"]),
        _ => return None,
    };
    let names = table::all().filter_map(|flag| flag.name.strip_prefix(prefix));
    let name = nearest(leaf_key, names.chain(other_keys.iter().copied()), EDITS_MAX)?;
    let has_effect =
        find(&format!("{prefix}{name}")).is_none_or(|flag| is_file_key(flag) && flag.has_effect());
    // `peer-ca-file` was a real flag until etcd 3.3, so it is not a typo.
    (has_effect && key != "peer-ca-file").then(|| format!("{path}{name}"))
}

fn check_safe_to_ignore(assignments: &Assignments, entry: &Entry<'_>) -> Result<()> {
    let (section, leaf_key) = match entry.key.rsplit_once('.') {
        Some(parts) => parts,
        None if entry.key == "peer-ca-file" => return check_peer_ca_file(assignments, entry),
        None => ("", entry.key.as_str()),
    };
    if TLS_SECTIONS.contains(&section) {
        return check_tls_key(assignments, section.starts_with("peer"), leaf_key, entry);
    }
    let mut sensitive_names = table::all()
        .filter(|flag| matches!(flag.group, Group::Security | Group::Auth))
        .map(|flag| flag.name)
        .chain(["data-dir", "wal-dir"])
        .chain(TLS_SECTIONS);
    match sensitive_names.find(|name| resembles(leaf_key, name)) {
        None => Ok(()),
        Some(name) if section.is_empty() => {
            Err(unknown_key_error(entry, &format!("did you mean {name}?")))
        }
        Some(name) => {
            Err(unknown_key_error(entry, &format!("{name} does not belong in {section}")))
        }
    }
}

/// Returns true if `key` looks like a misspelling of `name`. This allows fewer typos than [`nearest`],
/// because a match stops the member from starting, even with a file that an earlier release accepted.
fn resembles(key: &str, name: &str) -> bool {
    let name = strip_separators(name);
    levenshtein(&name, &strip_separators(key)) <= (name.len() / 5).min(EDITS_MAX)
}

fn check_peer_ca_file(assignments: &Assignments, entry: &Entry<'_>) -> Result<()> {
    if assignments.get("peer-trusted-ca-file").is_empty() {
        return Err(unknown_key_error(
            entry,
            "set trusted-ca-file in peer-transport-security instead",
        ));
    }
    Ok(())
}

fn check_tls_key(
    assignments: &Assignments,
    is_peer: bool,
    leaf_key: &str,
    entry: &Entry<'_>,
) -> Result<()> {
    let hint = if let Some(intended_key) = tls_key_for(leaf_key) {
        if is_redundant(assignments, is_peer, intended_key, entry) {
            return Ok(());
        }
        if intended_key == leaf_key {
            // The key is spelled correctly but was not recognised, so it must have been written at the top
            // level as `section.key`.
            "write it inside the map, as a nested key instead of a dotted name".to_owned()
        } else if intended_key == "client-cert-auth" {
            "did you mean client-cert-auth? It also requires cert-file and trusted-ca-file"
                .to_owned()
        } else {
            format!("did you mean {intended_key}?")
        }
    } else if let Some(flag) = find(leaf_key) {
        if !concerns_security(flag) || is_in_effect(assignments, flag, entry) {
            return Ok(());
        }
        "move it out of the map, to the top level of the file".to_owned()
    } else if let Some(intended_key) =
        nearest(leaf_key.trim_start_matches("peer-"), TLS_KEYS.into_iter(), EDITS_MAX)
    {
        format!("did you mean {intended_key}?")
    } else if leaf_key.starts_with("insecure-") {
        return Ok(());
    } else {
        format!("remove it, or use one of {}", TLS_KEYS.join(", "))
    };
    Err(unknown_key_error(entry, &hint))
}

/// Maps a current or obsolete flag name to its key in a TLS section. For example, `peer-cert-file` maps to
/// `cert-file`.
fn tls_key_for(name: &str) -> Option<&'static str> {
    let name = match name.strip_prefix("peer-").unwrap_or(name) {
        "ca-file" => "trusted-ca-file",
        "cert-allowed-cn" | "client-cert-allowed-cn" => "allowed-cn",
        "cert-allowed-hostname" | "client-cert-allowed-hostname" => "allowed-hostname",
        name => name,
    };
    TLS_KEYS.into_iter().find(|key| *key == name)
}

/// Returns true if ignoring the unknown key `entry`, which was meant to be `intended_key`, makes the port no
/// less secure.
fn is_redundant(
    assignments: &Assignments,
    is_peer: bool,
    intended_key: &str,
    entry: &Entry<'_>,
) -> bool {
    let flag_for = |key| transport_flag(is_peer, key);
    let has_file = |key| !assignments.get(&flag_for(key)).is_empty();
    let is_covered_by_other_keys = match intended_key {
        "cert-file" | "key-file" | "trusted-ca-file" | "client-cert-file" | "client-key-file" => {
            has_file(intended_key)
        }
        // As in etcd, a trusted CA makes client certificates mandatory.
        "client-cert-auth" => has_file("trusted-ca-file") && has_file("cert-file"),
        "auto-tls" => has_file("cert-file"),
        "skip-client-san-verification" => true,
        _ => false,
    };
    is_covered_by_other_keys
        || find(&flag_for(intended_key)).is_some_and(|flag| is_in_effect(assignments, flag, entry))
}

/// Returns true if `flag` already has the value of `entry`.
fn is_in_effect(assignments: &Assignments, flag: &Flag, entry: &Entry<'_>) -> bool {
    matches!(
        to_flag_text(&entry.key, flag, entry.value),
        Ok(Some(text)) if value::are_equivalent(flag.kind, &text, assignments.get(flag.name))
    )
}

/// Returns true if ignoring this setting could make the member less secure, or change where its data is
/// stored.
fn concerns_security(flag: &Flag) -> bool {
    let is_tuning = matches!(
        flag.group,
        Group::Logging | Group::Tracing | Group::Features | Group::Monitoring | Group::Unsafe
    );
    flag.has_effect() && !is_tuning
}

fn unknown_key_error(entry: &Entry<'_>, hint: &str) -> Error {
    invalid_settings(format!(
        "config file: unknown key {}, which may affect security or the data location, so the member \
         refuses to start: {hint}",
        entry.key
    ))
}
