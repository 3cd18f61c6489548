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
use crate::settings::{Settings, image, resolve, root_password, telemetry};

/// The action that the command line requests.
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

/// A startup error that occurred before logging was set up.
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
    let parsed_arguments =
        command_line(arguments).map_err(|error| Failure { error, deferred_logs: Vec::new() })?;
    let mut assignments = match parsed_arguments {
        Parsed::ShortHelp => return Ok(Command::ShortHelp),
        Parsed::Help => return Ok(Command::Help),
        Parsed::Run(assignments) => assignments,
    };
    if value::bool(assignments.get("version")).unwrap_or(false) {
        return Ok(Command::Version);
    }
    let is_check = value::bool(assignments.get("check-config")).unwrap_or(false);
    let config_path = match assignments.get("config-file") {
        "" => env::config_file(environment),
        path => Some(path),
    }
    .map(str::to_owned);
    let from_file = config_path.is_some();
    let has_config_flag = assignments.is_on_command_line("config");
    let read_result: Result<()> = match config_path {
        Some(path) => config_file::read(Path::new(&path)).map(|mut file_values| {
            warn_of_ignored_flags(&mut file_values, &assignments, environment);
            assignments = file_values;
        }),
        None => env::apply(&mut assignments, environment),
    };
    if has_config_flag {
        assignments.record_misspelled("--config", "--config-file");
    }
    // Treat `KVD_CONFIG` as a misspelling, but not `ETCD_CONFIG`, which scripts around etcd may use for their
    // own purposes.
    if !from_file && environment.get("KVD_CONFIG").is_some_and(|path| !path.is_empty()) {
        assignments.record_misspelled("KVD_CONFIG", "KVD_CONFIG_FILE");
    }
    let mut settings_result = read_result.and_then(|()| {
        let mut settings = resolve(&mut assignments, from_file)?;
        settings.root_password = root_password::read(environment)?;
        settings.is_in_image = environment.get(image::VARIABLE).is_some_and(|value| value == "1");
        Ok(settings)
    });
    if let Ok(settings) = &mut settings_result
        && let Some(traces) = &mut settings.monitoring.traces
    {
        telemetry::apply(traces, &mut assignments, environment);
    }
    let deferred_logs = assignments.take_deferred_logs();
    match settings_result {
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
            // Ignoring one of these flags would make the member serve an empty store or write an unencrypted
            // backup. Record it as a mistake, which prevents a new cluster from starting.
            file.record_misspelled(&ignored, &format!("{name} in the config file"));
        } else if !matches!(name, "config-file" | "config" | "check-config") {
            file.defer_log(move || {
                warn!("{ignored} is ignored because a config file is given: set it in that file");
            });
        }
    }
}
