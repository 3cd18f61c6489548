//! Reads each global flag from the environment: from `KVCTL_<FLAG>`, or else from `ETCDCTL_<FLAG>`.
//!
//! Differs from etcd: a flag on the command line wins over its variable, where etcdctl refuses both
//! together; a value that cannot be read is an error, where etcdctl continues with the default; and
//! `ETCDCTL_API`, which old scripts set, causes no warning.
//!
//! Source: etcd `pkg/flags/flag.go`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use clap::ArgMatches;
use clap::parser::ValueSource;

use super::matches::{parse_words, pflag_error_message};
use super::tools::DestinationEtcdArgs;
use crate::failure::Failure;

const VARIABLE_PREFIXES: [&str; 2] = ["KVCTL_", "ETCDCTL_"];

/// The environment variables that `kvctl watch` reads, without the `KVCTL_` or `ETCDCTL_` prefix.
const WATCH_KEY_VARIABLE: &str = "WATCH_KEY";
const WATCH_RANGE_END_VARIABLE: &str = "WATCH_RANGE_END";
/// The environment variables with the etcd login for `kvctl mirror`, without the `KVCTL_` prefix. Other
/// commands do not warn about them, because operators often have them set in their shell.
const DEST_USER_VARIABLE: &str = "DEST_USER";
const DEST_PASSWORD_VARIABLE: &str = "DEST_PASSWORD";

/// The environment variables that start with `KVCTL_` or `ETCDCTL_`.
#[derive(Debug, Default)]
pub(crate) struct Environment {
    variables: BTreeMap<String, OsString>,
}

impl Environment {
    pub(crate) fn new(variables: impl IntoIterator<Item = (OsString, OsString)>) -> Self {
        let prefixed = variables.into_iter().filter_map(|(name, value)| {
            let name = name.into_string().ok()?;
            VARIABLE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)).then_some((name, value))
        });
        Environment { variables: prefixed.collect() }
    }

    /// Returns the key that `watch` uses if none is given.
    pub(super) fn watch_key(&self) -> Option<OsString> {
        self.lookup(WATCH_KEY_VARIABLE)
    }

    /// Returns the end of the range that starts at [`Environment::watch_key`].
    pub(super) fn watch_range_end(&self) -> Option<OsString> {
        self.lookup(WATCH_RANGE_END_VARIABLE)
    }

    /// Fills in the login for the destination etcd of `kvctl mirror` from the environment. A user or password
    /// on the command line takes precedence.
    pub(super) fn fill_destination_login(&self, args: &mut DestinationEtcdArgs) {
        let text = |name| self.lookup(name).map(|value| value.to_string_lossy().into_owned());
        args.dest_user = args.dest_user.take().or_else(|| text(DEST_USER_VARIABLE));
        if !args.dest_user.as_ref().is_some_and(|user| user.contains(':')) {
            args.dest_password = text(DEST_PASSWORD_VARIABLE);
        }
    }

    fn lookup(&self, name: &str) -> Option<OsString> {
        VARIABLE_PREFIXES
            .iter()
            .filter_map(|prefix| self.variables.get(&format!("{prefix}{name}")))
            .find(|value| !value.is_empty())
            .cloned()
    }

    /// Returns the name and the value of the variable that sets a global flag.
    pub(super) fn variable_of(&self, flag: &str) -> Option<(&String, &OsString)> {
        VARIABLE_PREFIXES
            .iter()
            .filter_map(|prefix| self.variables.get_key_value(&variable_for_flag(prefix, flag)))
            .find(|(_, value)| !value.is_empty())
    }

    /// Returns the flags that the environment adds to the command line, as `--flag=value`.
    pub(super) fn to_flag_args(
        &self,
        root: &clap::Command,
        matches: &ArgMatches,
        warn: &mut dyn FnMut(String),
    ) -> Result<Vec<OsString>, Failure> {
        let mut recognized = vec!["ETCDCTL_API".to_owned(), "KVCTL_API".to_owned()];
        let command_variables: &[&str] = match matches.subcommand_name() {
            Some("watch") => &[WATCH_KEY_VARIABLE, WATCH_RANGE_END_VARIABLE],
            _ => &[],
        };
        recognized.extend(
            command_variables
                .iter()
                .chain(&[DEST_USER_VARIABLE, DEST_PASSWORD_VARIABLE])
                .flat_map(|name| VARIABLE_PREFIXES.map(|prefix| format!("{prefix}{name}"))),
        );
        let mut flags = Vec::new();
        for arg in root.get_arguments().filter(|arg| arg.is_global_set()) {
            let Some(name) = arg.get_long() else { continue };
            let variables = VARIABLE_PREFIXES.map(|prefix| variable_for_flag(prefix, name));
            recognized.extend(variables);
            if is_on_command_line(matches, arg.get_id().as_str()) {
                continue;
            }
            let Some((variable, value)) = self.variable_of(name) else {
                continue;
            };
            let mut flag = OsString::from(format!("--{name}="));
            flag.push(value);
            if let Err(err) = parse_words(root, std::slice::from_ref(&flag)) {
                let error_text = pflag_error_message(&err).unwrap_or_default();
                let why =
                    error_text.split_once(" flag: ").map_or(error_text.as_str(), |(_, why)| why);
                return Err(Failure::error(format!(
                    "invalid value {:?} for {variable}: {why}",
                    value.to_string_lossy()
                )));
            }
            flags.push(flag);
        }
        for name in self.variables.keys().filter(|name| !recognized.contains(name)) {
            warn(format!("Warning: unrecognized environment variable {name}"));
        }
        Ok(flags)
    }
}

/// Returns true if the program was started through a link or copy named `etcdctl`.
pub(crate) fn is_called_as_etcdctl() -> bool {
    std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with("etcdctl"))
}

/// Returns a flag's environment variable, such as `KVCTL_WRITE_OUT` for `write-out`.
pub(crate) fn variable_for_flag(prefix: &str, flag: &str) -> String {
    format!("{prefix}{}", flag.to_uppercase().replace('-', "_"))
}

/// Reports whether a flag is on the command line, before or after the command's name.
pub(super) fn is_on_command_line(matches: &ArgMatches, id: &str) -> bool {
    let is_set_here = matches.try_contains_id(id).is_ok()
        && matches.value_source(id) == Some(ValueSource::CommandLine);
    is_set_here
        || matches.subcommand().is_some_and(|(_, sub_matches)| is_on_command_line(sub_matches, id))
}
