//! Reads the command line as Go's `flag` package does, and keeps the value of each flag.

use std::collections::{BTreeMap, BTreeSet};

use kvd_base::secret::Secret;
use tracing::warn;

use super::table::{Flag, Kind, Status, debug_assert_is_flag, default_of, find, most_similar};
use super::{secrets, value};
use crate::deferred_log::DeferredLog;
use crate::error::{Error, Result, excerpt, invalid_settings};
use crate::misspelled::Misspelled;

/// The origin of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    /// The command line.
    CommandLine,
    /// An environment variable.
    Environment,
    /// The config file.
    File,
}

/// The flag values that the user has set. Each has been validated against its flag's type.
#[derive(Clone, Debug, Default)]
pub struct Assignments {
    /// Each flag's value, with secrets redacted, and where it came from.
    values: BTreeMap<&'static str, (String, Source)>,
    /// The unredacted values of the flags that may contain secrets.
    secrets: BTreeMap<&'static str, Secret>,
    /// Old boolean flags that are feature gates today, as `Name=value` pairs.
    old_gates: Vec<String>,
    /// The flags on the command line, as the user spelled them, before aliases are resolved.
    command_line_flags: BTreeSet<&'static str>,
    unsupported_flags: Vec<(&'static str, &'static str)>,
    misspelled: Vec<Misspelled>,
    deferred_logs: Vec<DeferredLog>,
}

impl Assignments {
    /// Validates and sets `flag`. The error describes only the value, so the caller adds the flag's name.
    pub fn set(
        &mut self,
        flag: &'static Flag,
        text: &str,
        source: Source,
    ) -> std::result::Result<(), value::ValueError> {
        let text = &*value::without_unit(flag.kind, text);
        secrets::check(flag, text)?;
        value::check(flag, text)?;
        match flag.status {
            Status::Alias(name) => {
                self.warn_of_old_name(flag, name);
                return match find(name) {
                    Some(current_flag) => self.set(current_flag, text, source),
                    None => Err(format!("--{name} does not exist")),
                };
            }
            Status::Gate(gate) => {
                self.warn_of_old_name(flag, "feature-gates");
                let is_enabled = value::bool(text).unwrap_or(false);
                self.old_gates.push(format!("{gate}={is_enabled}"));
                return Ok(());
            }
            Status::Ignored(reason) => {
                self.defer_log(move || {
                    warn!("flag-name" = flag.name, reason, "flag has no effect and is ignored");
                });
            }
            Status::Unsupported(message)
                if !value::are_equivalent(flag.kind, text, flag.default) =>
            {
                self.unsupported_flags.push((flag.name, message));
            }
            Status::Unsupported(_) | Status::Works => {}
        }
        let text = if flag.kind.is_secret() {
            self.secrets.insert(flag.name, Secret::new(text));
            secrets::redact(flag.kind, text)
        } else {
            text.to_owned()
        };
        let previous_value = self.values.insert(flag.name, (text, source));
        if source == Source::CommandLine && previous_value.is_some() {
            self.defer_log(move || {
                warn!(
                    "flag-name" = flag.name,
                    "flag is given more than once; using the last value"
                );
            });
        }
        Ok(())
    }

    /// Reports whether `name` was given.
    pub fn is_set(&self, name: &str) -> bool {
        self.given(name).is_some()
    }

    /// Reports whether the command line has `name`.
    pub fn is_on_command_line(&self, name: &str) -> bool {
        debug_assert_is_flag(name);
        self.values.get(name).is_some_and(|(_, source)| *source == Source::CommandLine)
    }

    /// Returns the flags on the command line, before aliases are resolved.
    pub fn command_line_flags(&self) -> impl Iterator<Item = &'static str> {
        self.command_line_flags.iter().copied()
    }

    /// Returns the value of the flag `name`, or `None` if the user did not set it.
    pub fn given(&self, name: &str) -> Option<&str> {
        debug_assert_is_flag(name);
        self.values.get(name).map(|(text, _)| text.as_str())
    }

    /// Returns the value of the flag `name`, or its default if it is not set.
    pub fn get(&self, name: &str) -> &str {
        match self.values.get(name) {
            Some((text, _)) => text,
            None => default_of(name),
        }
    }

    /// Returns the value of a flag that holds a secret, or `None` if it is empty.
    pub fn secret(&self, name: &str) -> Option<&Secret> {
        debug_assert_is_flag(name);
        let secret = self.secrets.get(name);
        secret.filter(|secret| !secret.expose().is_empty())
    }

    /// Returns the values of deprecated flags that became feature gates, in the syntax of `--feature-gates`.
    pub fn old_gates(&self) -> String {
        self.old_gates.join(",")
    }

    /// Fails if any unsupported flag is set to a non-default value.
    pub fn check_supported(&self) -> Result<()> {
        if self.unsupported_flags.is_empty() {
            return Ok(());
        }
        let messages =
            self.unsupported_flags.iter().map(|(name, message)| format!("--{name}: {message}"));
        Err(invalid_settings(messages.collect::<Vec<_>>().join(" ")))
    }

    /// Queues a log line to be emitted once logging is set up.
    pub fn defer_log(&mut self, log: impl Fn() + Send + Sync + 'static) {
        self.deferred_logs.push(DeferredLog::new(log));
    }

    /// Records that the setting `name` is ignored, and queues a warning that suggests the spelling `correct`.
    pub(crate) fn record_misspelled(&mut self, name: &str, correct: &str) {
        self.record_mistake(Misspelled {
            name: name.to_owned(),
            correct: correct.to_owned(),
            lacks_unit: false,
        });
    }

    pub(crate) fn record_mistake(&mut self, setting: Misspelled) {
        self.misspelled.push(setting.clone());
        self.defer_log(move || warn!("{setting}"));
    }

    pub(crate) fn misspelled(&self) -> &[Misspelled] {
        &self.misspelled
    }

    fn warn_of_old_name(&mut self, flag: &'static Flag, new: &'static str) {
        self.defer_log(move || {
            warn!(
                "flag-name" = flag.name,
                "use-instead" = new,
                "flag has been renamed in etcd; use the new name"
            );
        });
    }

    /// Queues several log lines to be emitted once logging is set up.
    pub(crate) fn add_deferred_logs(&mut self, deferred_logs: Vec<DeferredLog>) {
        self.deferred_logs.extend(deferred_logs);
    }

    /// Removes and returns the queued log lines.
    pub fn take_deferred_logs(&mut self) -> Vec<DeferredLog> {
        std::mem::take(&mut self.deferred_logs)
    }
}

/// The result of parsing a command line.
#[derive(Debug)]
pub enum Parsed {
    /// `-h`.
    ShortHelp,
    /// `--help`.
    Help,
    /// Run with these values.
    Run(Assignments),
}

/// Reads the arguments after the program's name.
///
/// For the errors, see [`Error::exit_code`]; a word that is not a flag is an error too. Source: Go's
/// `flag.FlagSet.parseOne`; etcd's `etcdmain/config.go`.
pub fn command_line(arguments: &[String]) -> Result<Parsed> {
    if let Some(name) =
        arguments.first().filter(|a| ["gateway", "grpc-proxy"].contains(&a.as_str()))
    {
        return Err(invalid_settings(format!(
            "kvd has no {name:?} subcommand: it only runs the server; use kvctl or kvutl"
        )));
    }
    let mut assignments = Assignments::default();
    let mut remaining_arguments = arguments.iter();
    // Remember the previous flag's type. A stray word may be the rest of that flag's value, such as a
    // password with a space, so error messages must redact it like that value.
    let mut previous_flag_kind = Kind::Text;
    while let Some(argument) = remaining_arguments.next() {
        let Some(flag_text) = strip_dashes(argument)? else {
            let positional =
                if argument == "--" { remaining_arguments.next() } else { Some(argument) };
            return match positional.map(|word| secrets::redact(previous_flag_kind, word)) {
                Some(word) if assignments.is_set("config") => Err(invalid_settings(format!(
                    "{word:?} is not a valid flag: write --config-file instead of --config"
                ))),
                Some(word) => Err(invalid_settings(format!("{word:?} is not a valid flag"))),
                None => Ok(Parsed::Run(assignments)),
            };
        };
        let (name, inline_value) = match flag_text.split_once('=') {
            Some((name, text)) => (name, Some(text)),
            None => (flag_text, None),
        };
        let Some(flag) = find(name) else {
            return match name {
                "h" => Ok(Parsed::ShortHelp),
                "help" => Ok(Parsed::Help),
                _ => Err(unknown_flag(name)),
            };
        };
        previous_flag_kind = flag.kind;
        read_flag_value(&mut assignments, flag, inline_value, || {
            remaining_arguments.next().map(String::as_str)
        })?;
    }
    Ok(Parsed::Run(assignments))
}

/// Returns etcd's error for an unknown flag, with a suggestion on a second line.
fn unknown_flag(name: &str) -> Error {
    let suggestions = most_similar(name).join(" or --");
    let hint = (!suggestions.is_empty()).then(|| format!("\nDid you mean --{suggestions}?"));
    Error::Usage(format!("flag provided but not defined: -{name}{}", hint.unwrap_or_default()))
}

/// Returns the argument without its dashes, or `None` if it is `--` or not a flag.
fn strip_dashes(argument: &str) -> Result<Option<&str>> {
    let Some(after_dash) = argument.strip_prefix('-') else {
        return Ok(None);
    };
    if after_dash.is_empty() || after_dash == "-" {
        return Ok(None);
    }
    let flag_text = after_dash.strip_prefix('-').unwrap_or(after_dash);
    if flag_text.is_empty() || flag_text.starts_with(['-', '=']) {
        let argument = if flag_text.starts_with('=') {
            argument.to_owned()
        } else {
            secrets::command_line(&[argument.to_owned()]).concat()
        };
        return Err(Error::Usage(format!("bad flag syntax: {argument}")));
    }
    Ok(Some(flag_text))
}

fn read_flag_value<'a>(
    assignments: &mut Assignments,
    flag: &'static Flag,
    inline_value: Option<&'a str>,
    next: impl FnOnce() -> Option<&'a str>,
) -> Result<()> {
    let name = flag.name;
    assignments.command_line_flags.insert(name);
    let is_boolean = matches!(flag.kind, Kind::Bool | Kind::Bare);
    let value = match inline_value {
        Some(text) => text,
        None if is_boolean => "true",
        None => next().ok_or_else(|| Error::Usage(format!("flag needs an argument: -{name}")))?,
    };
    assignments.set(flag, value, Source::CommandLine).map_err(|value_error| {
        let value = secrets::redact(flag.kind, value);
        let value = excerpt(&value);
        let value_error = excerpt(&value_error);
        Error::Usage(if is_boolean {
            format!("invalid boolean value {value:?} for -{name}: {value_error}")
        } else {
            format!("invalid value {value:?} for flag -{name}: {value_error}")
        })
    })
}
