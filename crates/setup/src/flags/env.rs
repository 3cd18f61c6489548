//! Reads flags from environment variables. `KVD_DATA_DIR`, for example, overrides `ETCD_DATA_DIR`.

use std::collections::BTreeMap;

use tracing::{info, warn};

use super::parse::{Assignments, Source};
use super::secrets;
use super::table::{self, Flag, Group, Kind};
use crate::error::{Error, Result, excerpt, invalid_settings};
use crate::misspelled;
use crate::settings::{image, root_password};

/// The variable prefixes, in increasing order of precedence.
const PREFIXES: [&str; 2] = ["ETCD", "KVD"];

/// Variables that are commonly set by builds and container images. They cause no warning.
const SILENTLY_IGNORED: [&str; 3] = ["ETCD_UNSUPPORTED_ARCH", "KVD_GIT_SHA", image::VARIABLE];

/// The variables by name. The map is sorted, so that they are logged in a stable order.
pub type Environment = BTreeMap<String, String>;

/// Returns the config file path from the environment, if it is set there.
pub fn config_file(environment: &Environment) -> Option<&str> {
    let path = PREFIXES
        .iter()
        .rev()
        .find_map(|prefix| environment.get(&format!("{prefix}_CONFIG_FILE")))
        .map(String::as_str);
    path.filter(|path| !path.is_empty())
}

/// Returns `(variable name, flag name)` for each non-empty variable that corresponds to a flag.
pub fn given(environment: &Environment) -> impl Iterator<Item = (String, &'static str)> {
    let flag_variables =
        table::all().flat_map(|flag| PREFIXES.map(|prefix| (flag.variable(prefix), flag.name)));
    flag_variables
        .filter(|(variable, _)| environment.get(variable).is_some_and(|value| !value.is_empty()))
}

/// Sets flags from the environment.
///
/// An empty value counts as not set. A flag that is also on the command line is an error. Source:
/// etcd `pkg/flags/flag.go`, `SetFlagsFromEnv`.
pub fn apply(assignments: &mut Assignments, environment: &Environment) -> Result<()> {
    let mut recognized_variables = root_password::VARIABLES.map(str::to_owned).to_vec();
    for prefix in PREFIXES {
        for flag in table::all() {
            let variable = flag.variable(prefix);
            let Some(value) = environment.get(&variable) else {
                continue;
            };
            let current_name = match flag.status {
                table::Status::Alias(name) => name,
                _ => flag.name,
            };
            if assignments.is_on_command_line(current_name) {
                return Err(Error::Shadowed { variable });
            }
            recognized_variables.push(variable.clone());
            if value.is_empty() {
                continue;
            }
            if matches!(flag.name, "version" | "check-config") {
                assignments.defer_log(move || {
                    warn!(key = variable, "cannot set special environment variable");
                });
                continue;
            }
            set(assignments, flag, variable, value)?;
        }
    }
    for (variable, value) in environment {
        let has_known_prefix = PREFIXES
            .iter()
            .any(|prefix| variable.strip_prefix(prefix).is_some_and(|rest| rest.starts_with('_')));
        if has_known_prefix
            && !recognized_variables.contains(variable)
            && !SILENTLY_IGNORED.contains(&variable.as_str())
        {
            if let Some(intended_name) = correct_spelling(variable, assignments, environment)
                && !value.is_empty()
            {
                assignments.record_misspelled(variable, &intended_name);
            }
            let variable = variable.clone();
            assignments.defer_log(move || {
                warn!("environment-variable" = variable, "unrecognized environment variable");
            });
        }
    }
    Ok(())
}

/// Returns the variable that an unknown one was probably meant to be, unless that setting is also given
/// correctly.
///
/// Scripts and images around etcd define their own `ETCD_` variables, such as `ETCD_CONF_FILE` and
/// `ETCD_NAMES`. With that prefix, a variable is treated as misspelled only if it is within one typo of a
/// multi-word flag name.
fn correct_spelling(
    variable: &str,
    assignments: &Assignments,
    environment: &Environment,
) -> Option<String> {
    let (prefix, unprefixed_name) = variable.split_once('_')?;
    let is_etcd_prefix = prefix == "ETCD";
    let names = table::all()
        .map(|flag| flag.name)
        .chain(["root-password", "root-password-file"])
        .filter(|name| !is_etcd_prefix || name.contains('-'));
    let name = misspelled::nearest(unprefixed_name, names, if is_etcd_prefix { 1 } else { 2 })?;
    let is_unset = match table::find(name) {
        Some(flag) => flag.has_effect() && !assignments.is_set(name),
        None => !root_password::VARIABLES.iter().any(|it| environment.contains_key(*it)),
    };
    is_unset.then(|| format!("{prefix}_{}", name.to_uppercase().replace('-', "_")))
}

/// Sets `flag` to the `text` of a variable.
///
/// etcd 3.7 ignores the variables of flags that it has removed, whatever their values. To accept the same
/// environments, kvd allows `yes` and `no` in such a variable, and only warns if its value is invalid.
fn set(
    assignments: &mut Assignments,
    flag: &'static Flag,
    variable: String,
    text: &str,
) -> Result<()> {
    let is_removed_from_etcd = flag.group == Group::Legacy || flag.name == "enable-v2";
    let text = match kvd_config::yes_or_no(text) {
        Some(on) if is_removed_from_etcd && flag.kind == Kind::Bool => {
            if on {
                "true"
            } else {
                "false"
            }
        }
        _ => text,
    };
    let redacted_value = secrets::redact(flag.kind, text);
    let Err(value_error) = assignments.set(flag, text, Source::Environment) else {
        assignments.defer_log(move || {
            info!(
                "variable-name" = variable,
                "variable-value" = redacted_value,
                "recognized and used environment variable"
            );
        });
        return Ok(());
    };
    let redacted_value = excerpt(&redacted_value);
    let value_error = excerpt(&value_error);
    let reason = format!("invalid value {redacted_value:?} for {variable}: {value_error}");
    if !is_removed_from_etcd {
        return Err(invalid_settings(reason));
    }
    assignments.defer_log(move || warn!(reason, "the environment variable is ignored"));
    Ok(())
}
