//! Defines what shell completion suggests: commands, flags and their values, files, and the server's keys,
//! members, leases, users and roles.
//!
//! The scripts of `kvctl completion` call kvctl with `KVCTL_COMPLETE` in the environment.

use std::ffi::{OsStr, OsString};

use clap::{Arg, Command, FromArgMatches as _, ValueHint};
use clap_complete::engine::{ArgValueCandidates, ArgValueCompleter, CompletionCandidate};

use super::environment::Environment;
use super::matches::parse_words;
use super::profile::profile_flags;
use super::{Globals, command};

/// Asks the server for the names that start with a prefix. Returns each with a description.
pub(crate) type CompletionLookup = fn(&Globals, &str) -> Vec<(String, String)>;

/// The lookup function for each kind of name that the server knows.
#[derive(Clone, Copy)]
pub(crate) struct CompletionLookups {
    pub(crate) keys: CompletionLookup,
    pub(crate) members: CompletionLookup,
    pub(crate) leases: CompletionLookup,
    pub(crate) users: CompletionLookup,
    pub(crate) roles: CompletionLookup,
}

/// The suggested values of flags, by clap's argument ID.
const FLAG_VALUE_SUGGESTIONS: [(&str, &[&str]); 10] = [
    ("write_out", &["simple", "table", "json", "fields", "protobuf"]),
    ("consistency", &["l", "s"]),
    ("order", &["ASCEND", "DESCEND"]),
    ("sort_by", &["KEY", "VERSION", "CREATE", "MODIFY", "VALUE"]),
    ("by", &["name", "keys", "size"]),
    ("encoding", &["text", "base64"]),
    ("load", &["s", "m", "l", "xl"]),
    ("endpoints", &["127.0.0.1:2379"]),
    ("command_timeout", &["5s", "30s", "1m"]),
    ("dial_timeout", &["2s", "10s"]),
];
const FILE_FLAGS: [&str; 6] = ["cert", "key", "cacert", "dest_cert", "dest_key", "dest_cacert"];
/// The kind of argument that each command takes, by the command's full name.
const ARGUMENT_KIND_BY_COMMAND: [(&str, ArgumentKind); 34] = [
    ("get", ArgumentKind::Key),
    ("put", ArgumentKind::Key),
    ("del", ArgumentKind::Key),
    ("watch", ArgumentKind::Key),
    ("member remove", ArgumentKind::Member),
    ("member replace", ArgumentKind::Member),
    ("member promote", ArgumentKind::Member),
    ("member update", ArgumentKind::Member),
    ("move-leader", ArgumentKind::Member),
    ("lease revoke", ArgumentKind::Lease),
    ("lease timetolive", ArgumentKind::Lease),
    ("lease keep-alive", ArgumentKind::Lease),
    ("snapshot save", ArgumentKind::File),
    ("completion", ArgumentKind::Shell),
    ("lock", ArgumentKind::Key),
    ("elect", ArgumentKind::Key),
    ("snapshot status", ArgumentKind::File),
    ("user get", ArgumentKind::User),
    ("user delete", ArgumentKind::User),
    ("user passwd", ArgumentKind::User),
    ("role get", ArgumentKind::Role),
    ("role delete", ArgumentKind::Role),
    ("history", ArgumentKind::Key),
    ("edit", ArgumentKind::Key),
    ("diff", ArgumentKind::Key),
    ("find", ArgumentKind::Key),
    ("cp", ArgumentKind::Key),
    ("mv", ArgumentKind::Key),
    ("revert", ArgumentKind::Key),
    ("tree", ArgumentKind::Key),
    ("export", ArgumentKind::Key),
    ("auth apply", ArgumentKind::File),
    ("apply", ArgumentKind::File),
    ("import", ArgumentKind::File),
];

#[derive(Clone, Copy)]
enum ArgumentKind {
    Key,
    Member,
    Lease,
    User,
    Role,
    File,
    Shell,
    Nothing,
}

/// Returns the clap definition with completers attached. `typed_words` contains the words up to the cursor.
pub(crate) fn command_with_completers(
    lookups: CompletionLookups,
    typed_words: &[OsString],
) -> Command {
    add_completers(command(), "", lookups, typed_words)
}

fn add_completers(
    command: Command,
    full_name: &str,
    lookups: CompletionLookups,
    typed_words: &[OsString],
) -> Command {
    let kind = ARGUMENT_KIND_BY_COMMAND
        .iter()
        .find(|(name, _)| *name == full_name)
        .map_or(ArgumentKind::Nothing, |(_, kind)| *kind);
    command
        .mut_args(|arg| {
            if arg.is_positional() {
                complete_argument(arg, kind, lookups, typed_words)
            } else {
                complete_flag(arg)
            }
        })
        .mut_subcommands(|subcommand| {
            let name = format!("{full_name} {}", subcommand.get_name());
            add_completers(subcommand, name.trim_start(), lookups, typed_words)
        })
}

fn complete_flag(arg: Arg) -> Arg {
    let id = arg.get_id().as_str().to_owned();
    if FILE_FLAGS.contains(&&id[..]) {
        return arg.value_hint(ValueHint::FilePath);
    }
    match FLAG_VALUE_SUGGESTIONS.iter().find(|(name, _)| *name == id) {
        Some((_, values)) => arg.add(fixed_value_completer(values)),
        None => arg,
    }
}

fn complete_argument(
    arg: Arg,
    kind: ArgumentKind,
    lookups: CompletionLookups,
    typed_words: &[OsString],
) -> Arg {
    let arg = arg.hide(false);
    match kind {
        ArgumentKind::Key => arg.add(server_completer(lookups.keys, typed_words.to_vec())),
        ArgumentKind::Member => arg.add(server_completer(lookups.members, typed_words.to_vec())),
        ArgumentKind::Lease => arg.add(server_completer(lookups.leases, typed_words.to_vec())),
        ArgumentKind::User => arg.add(server_completer(lookups.users, typed_words.to_vec())),
        ArgumentKind::Role => arg.add(server_completer(lookups.roles, typed_words.to_vec())),
        ArgumentKind::File => arg.value_hint(ValueHint::AnyPath),
        ArgumentKind::Shell => {
            arg.add(fixed_value_completer(&["bash", "zsh", "fish", "powershell"]))
        }
        ArgumentKind::Nothing => arg,
    }
}

fn fixed_value_completer(values: &'static [&'static str]) -> ArgValueCandidates {
    ArgValueCandidates::new(|| values.iter().map(CompletionCandidate::new).collect())
}

fn server_completer(lookup: CompletionLookup, typed_words: Vec<OsString>) -> ArgValueCompleter {
    ArgValueCompleter::new(move |current: &OsStr| {
        let (Some(prefix), Some(globals)) =
            (current.to_str(), parse_unfinished_globals(&typed_words))
        else {
            return Vec::new();
        };
        lookup(&globals, prefix)
            .into_iter()
            .map(|(name, help)| {
                let help = Some(help).filter(|help| !help.is_empty());
                CompletionCandidate::new(name).help(help.map(Into::into))
            })
            .collect()
    })
}

/// Returns the global flags of the unfinished command line, the environment and the profile.
fn parse_unfinished_globals(words: &[OsString]) -> Option<Globals> {
    let root = command().ignore_errors(true);
    let line = parse_words(&root, words).ok()?;
    let environment = Environment::new(std::env::vars_os());
    let mut all = environment.to_flag_args(&root, &line, &mut |_| {}).ok()?;
    all.extend_from_slice(words);
    let matches = parse_words(&root, &all).ok()?;
    let globals = Globals::from_arg_matches(&matches).ok()?;
    let (_, mut with_profile) = profile_flags(&root, &globals, &matches).ok()?;
    with_profile.extend(all);
    Globals::from_arg_matches(&parse_words(&root, &with_profile).ok()?).ok()
}
