//! The commands, with one module per family. Each validates its arguments, sends its request and prints the
//! response.

use std::ffi::OsString;
use std::io::Write;
use std::pin::Pin;

use kvd_api::ETCD_VERSION;
use tokio::runtime::Runtime;

use crate::args::{
    AlarmCommand, AutopilotCommand, CheckCommand, Command, Globals, help, is_called_as_etcdctl,
};
use crate::failure::{Failure, Outcome};
use crate::print::{EscapingWriter, Streams, VerdictWriter};

mod auth;
mod certs;
mod check;
mod child;
mod cluster;
mod completion;
mod datascale;
mod diagnosis;
pub(crate) mod discovery;
mod doctor;
mod etcd_mirror;
mod keys;
mod limits;
mod outage;
mod output;
mod past;
mod playground;
mod profile;
mod progress;
pub(crate) mod prompt;
mod session;
mod snapshot;
mod top;
mod transfer;

use cluster::{alarm, autopilot, backup, endpoint, maintenance, member, migration, upgrade};
pub(crate) use completion::run_completion_if_requested;
pub(crate) use keys::lock::watchdog::run_watchdog_if_requested;
use keys::{copy, edit, elect, find, kv, lease, lock, mirror, tree, txn, watch};
use limits::{limit, quota};
use session::Session;
use transfer::{apply, export, import};

/// Runs a command. After some failures, such as a timeout, queries the cluster for the cause and adds it to
/// the error.
pub(crate) fn run(globals: &Globals, command: &Command, to: &mut Streams<'_>) -> Outcome {
    if !command.allows_mixed_clusters() {
        build_runtime(1)?.block_on(diagnosis::check_single_cluster(globals))?;
    }
    let out: &mut dyn Write =
        if has_verdict(command) { &mut VerdictWriter(to.out) } else { to.out };
    let to = &mut Streams { out, err: to.err };
    // `diff` and `history` print ANSI colour codes, which `EscapingWriter` would escape. They bypass it, and
    // escape control characters in keys and values themselves.
    let has_colours =
        matches!(command, Command::Diff(_) | Command::History(_)) && globals.write_out != "json";
    let outcome = if command.is_kvctl_only() && !has_colours {
        let out = &mut EscapingWriter(to.out);
        let err = &mut EscapingWriter(to.err);
        dispatch(globals, command, &mut Streams { out, err })
    } else {
        dispatch(globals, command, to)
    };
    match outcome {
        Err(mut failure) => {
            failure.is_write |= command.is_single_write();
            if matches!(command, Command::Get(_) | Command::Diff(_) | Command::Revert(_)) {
                failure = past::from_backup::with_backup_hint(failure);
            }
            let why = match failure.diagnosis {
                Some(diagnosis) => build_runtime(1)?
                    .block_on(diagnosis::explain_failure(globals, command, diagnosis)),
                None => String::new(),
            };
            Err(failure.with_explanation(&why))
        }
        done => done,
    }
}

/// Returns true if the exit code says what the command has found, so that a closed pipe must not make it 0.
fn has_verdict(command: &Command) -> bool {
    match command {
        Command::Apply(args) => args.dry_run,
        Command::Backup(_)
        | Command::Check(_)
        | Command::Diff(_)
        | Command::Doctor(_)
        | Command::Endpoint(_)
        | Command::Follow(_) => true,
        _ => false,
    }
}

fn dispatch(globals: &Globals, command: &Command, to: &mut Streams<'_>) -> Outcome {
    let threads = match command {
        Command::Check(_) | Command::Top(_) => 2,
        _ => 1,
    };
    let outcome: Pin<Box<dyn Future<Output = Outcome> + '_>> = match command {
        Command::Get(args) => Box::pin(kv::get(globals, args, to)),
        Command::Put(args) => Box::pin(kv::put(globals, args, to)),
        Command::Del(args) => Box::pin(kv::del(globals, args, to)),
        Command::Compaction(args) => Box::pin(kv::compaction(globals, args, to)),
        Command::Txn(args) => Box::pin(txn::txn(globals, args, to)),
        Command::Member(command) => Box::pin(member::run(globals, command, to)),
        Command::Endpoint(args) => Box::pin(endpoint::run(globals, args, to)),
        Command::Alarm(AlarmCommand::List(words)) => {
            Box::pin(alarm::list(globals, &words.words, to))
        }
        Command::Alarm(AlarmCommand::Disarm(words)) => {
            Box::pin(alarm::disarm(globals, &words.words, to))
        }
        Command::Check(CheckCommand::Perf(args)) => Box::pin(check::perf(globals, args, to)),
        Command::Check(CheckCommand::Datascale(args)) => {
            Box::pin(datascale::run(globals, args, to))
        }
        Command::Version(_) => return print_version(to),
        Command::Completion(words) => return completion::completion(&words.words, to),
        Command::Options(_) | Command::Help(_) => {
            to.out.write_all(help::global_options_help().as_bytes())?;
            return Ok(());
        }
        Command::Defrag(args) => Box::pin(maintenance::defrag(globals, args, to)),
        Command::MoveLeader(words) => Box::pin(maintenance::move_leader(globals, &words.words, to)),
        Command::Downgrade(command) => Box::pin(maintenance::downgrade(globals, command, to)),
        Command::Watch(args) => Box::pin(watch::run(globals, args, to)),
        Command::Lease(command) => Box::pin(lease::run(globals, command, to)),
        Command::Snapshot(command) => Box::pin(snapshot::run(globals, command, to)),
        Command::MakeMirror(args) => Box::pin(mirror::run(globals, args, to)),
        Command::Lock(args) => Box::pin(lock::run(globals, args, to)),
        Command::Elect(args) => Box::pin(elect::run(globals, args, to)),
        Command::Auth(command) => Box::pin(auth::auth(globals, command, to)),
        Command::Autopilot(AutopilotCommand::Status(_)) => Box::pin(autopilot::status(globals, to)),
        Command::Backup(command) => Box::pin(backup::backup(globals, command, to)),
        Command::Follow(command) => Box::pin(migration::run(globals, command, to)),
        Command::Mirror(command) => Box::pin(etcd_mirror::run(globals, command, to)),
        Command::Upgrade(command) => Box::pin(upgrade::upgrade(globals, command, to)),
        Command::Quota(command) => Box::pin(quota::quota(globals, command, to)),
        Command::Limit(command) => Box::pin(limit::limit(globals, command, to)),
        Command::History(args) => Box::pin(past::history::history(globals, args, to)),
        Command::Diff(args) => Box::pin(past::changes::diff(globals, args, to)),
        Command::Revert(args) => Box::pin(past::revert::revert(globals, args, to)),
        Command::Tree(args) => Box::pin(tree::tree(globals, args, to)),
        Command::Edit(args) => Box::pin(edit::edit(globals, args, to)),
        Command::Find(args) => Box::pin(find::find(globals, args, to)),
        Command::Cp(args) => Box::pin(copy::copy(globals, args, false, to)),
        Command::Mv(args) => Box::pin(copy::copy(globals, args, true, to)),
        Command::Apply(args) => Box::pin(apply::apply(globals, args, to)),
        Command::Export(args) => Box::pin(export::export(globals, args, to)),
        Command::Import(args) => Box::pin(import::import(globals, args, to)),
        Command::Doctor(args) => Box::pin(doctor::doctor(globals, args, to)),
        Command::Top(args) => Box::pin(top::top(globals, args, to)),
        Command::Playground(args) => Box::pin(playground::playground(args, to)),
        Command::Profile(command) => return profile::profile(command, to),
        Command::Certs(command) => return certs::run(command, to),
        Command::User(command) => Box::pin(auth::user(globals, command, to)),
        Command::Role(command) => Box::pin(auth::role(globals, command, to)),
    };
    build_runtime(threads)?.block_on(outcome)
}

fn print_version(to: &mut Streams<'_>) -> Outcome {
    let (api_version, _) = ETCD_VERSION.rsplit_once('.').unwrap_or((ETCD_VERSION, ""));
    let own_line = concat!("kvctl version: ", env!("CARGO_PKG_VERSION"));
    if is_called_as_etcdctl() {
        // Scripts compare the first line with etcd's versions.
        writeln!(
            to.out,
            "etcdctl version: {ETCD_VERSION}\nAPI version: {api_version}\n{own_line}"
        )?;
    } else {
        writeln!(to.out, "{own_line}\nAPI version: {api_version}")?;
    }
    Ok(())
}

fn build_runtime(threads: usize) -> Result<Runtime, Failure> {
    let mut builder = match threads {
        1 => tokio::runtime::Builder::new_current_thread(),
        _ => tokio::runtime::Builder::new_multi_thread(),
    };
    builder
        .enable_all()
        .build()
        .map_err(|err| Failure::error(format!("cannot start the async runtime: {err}")))
}

/// Parses `--consistency`. Returns true for `s` (serializable), and false for `l` (linearizable).
fn is_serializable(consistency: &str) -> Result<bool, Failure> {
    match consistency {
        "l" => Ok(false),
        "s" => Ok(true),
        other => {
            let quoted = kvd_base::go::quote::quote(other.as_bytes());
            Err(Failure::bad_feature(format!("unknown consistency flag {quoted}")))
        }
    }
}

/// Returns the raw bytes of a command-line argument, which need not be valid UTF-8.
fn bytes(word: &OsString) -> Vec<u8> {
    use std::os::unix::ffi::OsStrExt as _;
    word.as_bytes().to_vec()
}

/// Returns the optional prefix argument. It defaults to the empty prefix, which matches all keys.
fn parse_prefix_argument(words: &[OsString]) -> Result<Vec<u8>, Failure> {
    match words {
        [] => Ok(Vec::new()),
        [prefix] => Ok(bytes(prefix)),
        _ => Err(Failure::bad_args("only one prefix can be given")),
    }
}
