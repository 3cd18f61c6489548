//! Runs a command, and turns its outcome into an exit code.

use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{CommandFactory, Parser};
use kvd_state::datadir::snapshot;
use rustix::io::Errno;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

use crate::args::{Cli, Command, DumpCommand, SnapshotCommand};
use crate::commands::next_steps::NextSteps;
use crate::failure::{self, Failure, Outcome};
use crate::progress::{self, Above};
use crate::{commands, print};

/// Runs the command that the arguments of this process name. Returns its exit code.
pub fn run() -> ExitCode {
    // Every file that a command writes, temporary ones too, has keys, values or hashes of passwords.
    rustix::process::umask(rustix::fs::Mode::RWXG | rustix::fs::Mode::RWXO);
    // A store keeps all its segments open.
    let open_files_limit = kvd_os::raise_open_files_limit();
    if let Some(code) = kvd_completion::complete_if_requested("kvutl", |_| Cli::command()) {
        return code;
    }
    let mut words = Vec::from_iter(std::env::args_os());
    if let [_, only] = &mut words[..]
        && only == "--version"
    {
        *only = "version".into();
    }
    let mut cli = match Cli::try_parse_from(move_commands_first(words)) {
        Ok(cli) => cli,
        Err(error) => return refused(&error),
    };
    let bar = progress::of(&cli.command);
    let above = bar.clone();
    let filter = std::env::var("KVUTL_LOG")
        .ok()
        .and_then(|levels| levels.parse().ok())
        .unwrap_or_else(|| Targets::new().with_default(LevelFilter::INFO));
    let lines = tracing_subscriber::fmt::layer()
        .with_writer(move || Above(above.clone()))
        .with_target(false)
        .with_ansi(false);
    tracing_subscriber::registry().with(lines).with(filter).init();
    // Not locked, because sled prints from other threads when it meets a truncated file.
    let mut out = BufWriter::new(io::stdout());
    let mut advice = Vec::new();
    let done = prepare_and_execute(&mut cli, &mut out, &mut advice);
    bar.finish_and_clear();
    let outcome = done.and(out.flush().map_err(Failure::from));
    // Scripts parse standard output. If standard error is gone, there is nobody left to advise.
    let _ = io::stderr().write_all(&advice);
    match outcome {
        Ok(()) => ExitCode::from(failure::SUCCESS),
        // The reader closed the pipe early, which is no error.
        Err(failure) if failure.is_broken_pipe() => ExitCode::from(failure::SUCCESS),
        Err(failure) => {
            let _ = writeln!(io::stderr(), "Error: {failure}");
            // Some errors keep only the text of the system's error.
            let cause = kvd_base::os_error::from_text(&failure.to_string());
            if cause.as_ref().and_then(Errno::from_io_error) == Some(Errno::MFILE) {
                let _ = writeln!(
                    io::stderr(),
                    "The file descriptor limit of {open_files_limit} is too low: raise it with `ulimit -n`."
                );
            }
            ExitCode::from(failure.code)
        }
    }
}

/// Moves the names of the command in front of all flags, because etcdutl accepts its flags anywhere and clap
/// does not. `words` begins with the program's name.
fn move_commands_first(mut words: Vec<OsString>) -> Vec<OsString> {
    let root = Cli::command();
    let mut command = &root;
    let mut names_end = 1;
    let mut at = 1;
    while let Some(word) = words.get(at).and_then(|word| word.to_str()) {
        if word.starts_with('-') && word != "--" {
            at += if takes_value(&root, word) { 2 } else { 1 };
            continue;
        }
        let mut subcommands = command.get_subcommands();
        let exact = command.find_subcommand(word);
        let Some(subcommand) =
            exact.or_else(|| subcommands.find(|it| it.get_name().starts_with(word)))
        else {
            break;
        };
        command = subcommand;
        words[names_end..=at].rotate_right(1);
        names_end += 1;
        at += 1;
    }
    words
}

/// Returns true if `word` is a flag of any command, and the next word is its value.
fn takes_value(command: &clap::Command, word: &str) -> bool {
    let mut flags = command.get_arguments().filter(|arg| {
        arg.get_long().is_some_and(|long| word == format!("--{long}"))
            || arg.get_short().is_some_and(|short| word == format!("-{short}"))
    });
    flags.any(|arg| arg.get_action().takes_values() && !arg.is_require_equals_set())
        || command.get_subcommands().any(|it| takes_value(it, word))
}

/// Prints clap's error, or the help if that was asked for.
fn refused(error: &clap::Error) -> ExitCode {
    // If stderr is gone, there is nothing left to report to.
    if names_no_format(error) {
        let _ = writeln!(io::stderr(), "Error: unsupported output format");
        return ExitCode::from(failure::BAD_FEATURE);
    }
    let _ = error.print();
    if matches!(error.kind(), ErrorKind::MissingRequiredArgument | ErrorKind::ArgumentConflict)
        && std::env::args_os().any(|word| word.as_encoded_bytes().starts_with(b"--config-file"))
    {
        let _ = writeln!(io::stderr(), "{}", commands::config_file::FLAGS_ADVICE);
    }
    ExitCode::from(if error.use_stderr() { failure::ERROR } else { failure::SUCCESS })
}

/// Reports whether `--write-out` names an unknown format, which has an exit code of its own.
fn names_no_format(error: &clap::Error) -> bool {
    error.kind() == ErrorKind::InvalidValue
        && read_context(error, ContextKind::InvalidArg).starts_with("--write-out")
        && !read_context(error, ContextKind::InvalidValue).is_empty()
}

fn read_context(error: &clap::Error, kind: ContextKind) -> &str {
    match error.get(kind) {
        Some(ContextValue::String(text)) => &text[..],
        _ => "",
    }
}

/// Returns the one file that a command of `snapshot` takes.
fn only<'a>(files: &'a [PathBuf], command: &str) -> Outcome<&'a Path> {
    match files {
        [file] => Ok(file),
        _ => Err(Failure::with_code(
            failure::BAD_ARGS,
            format!("snapshot {command} requires exactly one argument"),
        )),
    }
}

/// Executes the command. If it creates a data directory, writes the operator's next steps to `advice`.
fn prepare_and_execute(cli: &mut Cli, out: &mut dyn Write, advice: &mut dyn Write) -> Outcome {
    let Some(member) = cli.command.new_member() else {
        return execute(cli, out);
    };
    commands::config_file::fill_in(member)?;
    let member = member.clone();
    let next_steps = NextSteps::prepare(&member)?;
    let mut dirs = commands::restore::directories(&member);
    // A restore refuses any other directory, whose files must keep their owners.
    dirs.retain(|dir| snapshot::is_empty(dir));
    commands::owner::keep(&dirs, || execute(cli, out))?;
    if matches!(cli.command, Command::Snapshot(SnapshotCommand::Restore(_))) {
        writeln!(
            advice,
            "Note: users, passwords, roles and whether authentication is on are as they were in the \
             snapshot, so repeat any later changes to them."
        )?;
    }
    next_steps.print(advice)
}

fn execute(cli: &Cli, out: &mut dyn Write) -> Outcome {
    let format = cli.write_out;
    match &cli.command {
        Command::Snapshot(SnapshotCommand::Status { filename }) => {
            let file = only(filename, "status")?;
            print::status(&commands::status::status(file)?, format, out)
        }
        Command::Snapshot(SnapshotCommand::Restore(restore)) => {
            commands::restore::run(only(&restore.filename, "restore")?, restore)
        }
        Command::Snapshot(SnapshotCommand::Save(save)) => {
            commands::save::run(save, cli.timeout, out)
        }
        Command::Restore(restore) => commands::from_backup::run(restore, out),
        Command::Backup(command) => commands::histories::run(command, out),
        Command::Migrate(migrate) => commands::migrate::run(migrate, cli.timeout, out),
        Command::Hashkv { filename, rev } => {
            let hash = commands::hashkv::hash(filename, *rev, cli.timeout)?;
            print::hashkv(&hash, format, out)
        }
        Command::Defrag { data_dir } => {
            let dirs = [commands::store::store_dir(data_dir)];
            commands::owner::keep(&dirs, || commands::defrag::run(data_dir, cli.timeout))
        }
        Command::Check(dirs) => commands::check::run(&dirs.data_dir, dirs.wal_dir.as_ref(), out),
        Command::Dump(DumpCommand::Wal(dirs)) => {
            commands::dump::wal(&dirs.data_dir, dirs.wal_dir.as_ref(), out)
        }
        Command::Dump(DumpCommand::Store { data_dir }) => commands::dump::store(data_dir, out),
        Command::Completion { shell } => commands::completion(*shell, out),
        Command::Version => print_version(out),
    }
}

fn print_version(out: &mut dyn Write) -> Outcome {
    let own_line = concat!("kvutl version: ", env!("CARGO_PKG_VERSION"));
    let etcd_lines = format!("etcdutl version: {}\nAPI version: 3.7", kvd_api::ETCD_VERSION);
    if std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with("etcdutl")) {
        // Scripts compare the first line with etcd's versions.
        writeln!(out, "{etcd_lines}\n{own_line}")?;
    } else {
        writeln!(out, "{own_line}\n{etcd_lines}")?;
    }
    Ok(())
}
