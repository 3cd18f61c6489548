//! Turns arguments, environment and config file into settings, or into a request for help or
//! version.

use std::path::Path;

use tracing::warn;

use crate::config_file;
use crate::deferred_log::DeferredLog;
use crate::error::{Error, Result};
use crate::flags::env::{self, Environment};
use crate::flags::parse::{Assignments, Parsed, command_line};
use crate::flags::value;
use crate::settings::{Settings, resolve, root_password, telemetry};

/// The work that the command line asks for.
#[derive(Debug)]
pub enum Command {
    /// `-h`.
    ShortHelp,
    /// `--help`.
    Help,
    /// `--version`.
    Version,
    /// Run a member with these settings, after emitting the deferred log lines.
    Run(Box<Settings>, Vec<DeferredLog>),
    /// `--check-config`: emit the deferred log lines, and [check](crate::check) these settings.
    Check(Box<Settings>, Vec<DeferredLog>),
}

/// A start that failed before logging was set up.
#[derive(Debug)]
pub struct Failure {
    /// The reason, with its exit code.
    pub error: Error,
    /// The log lines to emit before the error.
    pub deferred_logs: Vec<DeferredLog>,
}

/// Reads `arguments` (without the program's name), `environment` and the config file, if any.
///
/// As in etcd, it handles these in order: syntax errors, help, version, the config file or else the
/// environment, and the rules between flags.
pub fn prepare(
    arguments: &[String],
    environment: &Environment,
) -> std::result::Result<Command, Failure> {
    let parsed =
        command_line(arguments).map_err(|error| Failure { error, deferred_logs: Vec::new() })?;
    let mut given = match parsed {
        Parsed::ShortHelp => return Ok(Command::ShortHelp),
        Parsed::Help => return Ok(Command::Help),
        Parsed::Run(given) => given,
    };
    if value::bool(given.get("version")).unwrap_or(false) {
        return Ok(Command::Version);
    }
    let is_check = value::bool(given.get("check-config")).unwrap_or(false);
    let file = match given.get("config-file") {
        "" => env::config_file(environment),
        path => Some(path),
    }
    .map(str::to_owned);
    let from_file = file.is_some();
    let has_config_flag = given.is_on_command_line("config");
    let read: Result<()> = match file {
        Some(path) => config_file::read(Path::new(&path)).map(|mut read| {
            warn_of_ignored_flags(&mut read, &given, environment);
            given = read;
        }),
        None => env::apply(&mut given, environment),
    };
    if has_config_flag {
        given.record_misspelled("--config", "--config-file");
    }
    // ETCD_CONFIG only warns, because scripts around etcd may use it for their own purposes.
    if !from_file && environment.get("KVD_CONFIG").is_some_and(|path| !path.is_empty()) {
        given.record_misspelled("KVD_CONFIG", "KVD_CONFIG_FILE");
    }
    let mut resolved = read.and_then(|()| {
        let mut settings = resolve(&mut given, from_file)?;
        settings.root_password = root_password::read(environment)?;
        Ok(settings)
    });
    if let Ok(settings) = &mut resolved
        && let Some(traces) = &mut settings.monitoring.traces
    {
        telemetry::apply(traces, &mut given, environment);
    }
    let deferred_logs = given.take_deferred_logs();
    match resolved {
        Ok(settings) if is_check => Ok(Command::Check(Box::new(settings), deferred_logs)),
        Ok(settings) => Ok(Command::Run(Box::new(settings), deferred_logs)),
        Err(error) => Err(Failure { error, deferred_logs }),
    }
}

/// Warns about each flag and variable that is set together with a config file. As in etcd, they have no
/// effect.
fn warn_of_ignored_flags(
    file: &mut Assignments,
    command_line: &Assignments,
    environment: &Environment,
) {
    let flags = command_line.command_line_flags().map(|name| (format!("--{name}"), name));
    for (ignored, name) in flags.chain(env::given(environment)) {
        if matches!(name, "restore-from" | "follow" | "backup-key-file")
            && file.get(name).is_empty()
        {
            // Without these, the member would serve an empty store, or write a backup that is not encrypted.
            file.record_misspelled(&ignored, &format!("{name} in the config file"));
        } else if !matches!(name, "config-file" | "config" | "check-config") {
            file.defer_log(move || {
                warn!("{ignored} is ignored because a config file is given: set it in that file");
            });
        }
    }
}
