//! Turns arguments, environment and config file into settings, or into a request for help or
//! version.

use std::path::Path;

use tracing::warn;

use crate::config_file;
use crate::error::{Error, Result};
use crate::flags::env::{self, Environment};
use crate::flags::parse::{Assignments, Parsed, command_line};
use crate::flags::value;
use crate::notes::Note;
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
    /// Run a member with these settings. The notes are logged first.
    Run(Box<Settings>, Vec<Note>),
    /// `--check-config`: log the notes, and [check](crate::check) these settings.
    Check(Box<Settings>, Vec<Note>),
}

/// A start that failed before logging was set up.
#[derive(Debug)]
pub struct Failure {
    /// The reason, with its exit code.
    pub error: Error,
    /// Notes to log before the error.
    pub notes: Vec<Note>,
}

/// Reads `arguments` (without the program's name), `environment` and the config file, if any.
///
/// The order is etcd's: the form of the command line; help; version; the config file, or else the
/// environment; the rules between flags.
pub fn prepare(
    arguments: &[String],
    environment: &Environment,
) -> std::result::Result<Command, Failure> {
    let parsed = command_line(arguments).map_err(|error| Failure { error, notes: Vec::new() })?;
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
            note_ignored(&mut read, &given, environment);
            given = read;
        }),
        None => env::apply(&mut given, environment),
    };
    if has_config_flag {
        given.note_misspelled("--config", "--config-file");
    }
    // ETCD_CONFIG only warns, because scripts around etcd may use it for their own purposes.
    if !from_file && environment.get("KVD_CONFIG").is_some_and(|path| !path.is_empty()) {
        given.note_misspelled("KVD_CONFIG", "KVD_CONFIG_FILE");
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
    let notes = given.take_notes();
    match resolved {
        Ok(settings) if is_check => Ok(Command::Check(Box::new(settings), notes)),
        Ok(settings) => Ok(Command::Run(Box::new(settings), notes)),
        Err(error) => Err(Failure { error, notes }),
    }
}

/// Warns of each flag and variable beside a config file. As in etcd, they have no effect.
fn note_ignored(file: &mut Assignments, command_line: &Assignments, environment: &Environment) {
    let flags = command_line.written().map(|name| (format!("--{name}"), name));
    for (ignored, name) in flags.chain(env::given(environment)) {
        if matches!(name, "restore-from" | "follow" | "backup-key-file")
            && file.get(name).is_empty()
        {
            // Without these, the member would serve an empty store, or write a backup that is not encrypted.
            file.note_misspelled(&ignored, &format!("{name} in the config file"));
        } else if !matches!(name, "config-file" | "config" | "check-config") {
            file.note(move || {
                warn!("{ignored} is ignored because a config file is given: set it in that file");
            });
        }
    }
}
