//! The commands of etcdctl's API 2, for old scripts that set `KVCTL_API=2` or `ETCDCTL_API=2`.
//!
//! `table` lists the commands and flags, `args` reads the words and the environment, `client` sends
//! requests to the endpoints over `exchange`, and `keys`, `watch`, `members` and `health` are the
//! commands. Output, messages and exit codes are those of etcdctl 3.4 with API 2.
//!
//! Source: etcd 3.4 `etcdctl/ctlv2`, `client`.

mod args;
mod client;
mod exchange;
mod failure;
mod health;
mod help;
mod keys;
mod members;
mod print;
mod table;
mod watch;

use std::collections::BTreeMap;
use std::ffi::OsString;

use kvd_api::ETCD_VERSION;

use crate::print::Streams;
use args::{CommandLine, ParseOutcome};
use failure::{Failure, Outcome};

/// Reports whether the environment asks for API 2. `KVCTL_API` wins over `ETCDCTL_API`.
pub(crate) fn is_api_v2_selected() -> bool {
    let api = ["KVCTL_API", "ETCDCTL_API"].into_iter().find_map(std::env::var_os);
    api.is_some_and(|api| api == "2")
}

/// Runs the command that `words` name, and returns the exit code.
pub(crate) fn main(words: &[OsString], to: &mut Streams<'_>) -> u8 {
    let environment: BTreeMap<String, String> = std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let words: Option<Vec<String>> =
        words.iter().map(|word| word.to_str().map(str::to_owned)).collect();
    let outcome = match words {
        Some(words) => run(&words, &environment, to),
        None => Err(Failure::bad_args("the arguments are not UTF-8")),
    };
    let flushed = to.out.flush();
    match outcome {
        Ok(()) => match flushed {
            Ok(()) => failure::EXIT_SUCCESS,
            // The reader closed the pipe.
            Err(error) if error.kind() == std::io::ErrorKind::BrokenPipe => failure::EXIT_SUCCESS,
            Err(_) => failure::EXIT_BAD_ARGS,
        },
        Err(failure) => {
            // A failed write to standard error cannot be reported anywhere.
            let _ = to.err.write_all(failure.text.as_bytes());
            failure.code
        }
    }
}

fn run(words: &[String], environment: &BTreeMap<String, String>, to: &mut Streams<'_>) -> Outcome {
    let command_line = match args::parse(words, environment)? {
        ParseOutcome::Run(command_line) => command_line,
        ParseOutcome::Version => {
            let name = if crate::args::is_called_as_etcdctl() { "etcdctl" } else { "kvctl" };
            write!(to.out, "{name} version: {ETCD_VERSION}\nAPI version: 2\n")?;
            return Ok(());
        }
        ParseOutcome::Help(text) => {
            to.out.write_all(text.as_bytes())?;
            return Ok(());
        }
        ParseOutcome::UsageError { usage, message } => {
            to.out.write_all(usage.as_bytes())?;
            return Err(Failure::new(failure::EXIT_BAD_ARGS, format!("{message}\n")));
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(run_command(&command_line, to))
}

async fn run_command(command_line: &CommandLine, to: &mut Streams<'_>) -> Outcome {
    match command_line.command {
        "cluster-health" => health::cluster_health(command_line, to).await,
        "member list" => members::list(command_line, to).await,
        "member add" => members::add(command_line, to).await,
        "member remove" => members::remove(command_line, to).await,
        "member update" => members::update(command_line, to).await,
        "watch" => watch::watch(command_line, to).await,
        "exec-watch" => watch::exec_watch(command_line, to).await,
        "get" => keys::get(command_line, to).await,
        "ls" => keys::ls(command_line, to).await,
        "set" => keys::set(command_line, to).await,
        "mk" => keys::mk(command_line, to).await,
        "update" => keys::update(command_line, to).await,
        "mkdir" => keys::set_directory(command_line, Some(false), to).await,
        "setdir" => keys::set_directory(command_line, None, to).await,
        "updatedir" => keys::set_directory(command_line, Some(true), to).await,
        "rm" | "rmdir" => keys::rm(command_line, to).await,
        other => Err(Failure::bad_args(format!(
            "'{other}' is not supported with API 2; use API 3 (KVCTL_API=3) for users, roles, auth and \
             snapshots"
        ))),
    }
}
