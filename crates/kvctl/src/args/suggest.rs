//! Suggestions for shells: commands, flags, files, the values of flags, and keys, members, leases,
//! users and roles that the server names.
//!
//! The scripts of `kvctl completion` call kvctl with `KVCTL_COMPLETE` in the environment.

use std::ffi::{OsStr, OsString};

use clap::{Arg, Command, FromArgMatches as _, ValueHint};
use clap_complete::engine::{ArgValueCandidates, ArgValueCompleter, CompletionCandidate};

use super::environment::Environment;
use super::matches::read;
use super::parse::profile_flags;
use super::{Globals, command};

/// The names of the server's things that begin with a text.
pub(crate) type Source = fn(&Globals, &str) -> Vec<(String, String)>;

/// The source of names on the server.
#[derive(Clone, Copy)]
pub(crate) struct Sources {
    pub(crate) keys: Source,
    pub(crate) members: Source,
    pub(crate) leases: Source,
    pub(crate) users: Source,
    pub(crate) roles: Source,
}

/// The arguments whose values are few, by their IDs.
const VALUES: [(&str, &[&str]); 10] = [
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
const FILES: [&str; 6] = ["cert", "key", "cacert", "dest_cert", "dest_key", "dest_cacert"];
/// The kind of argument that each command takes, by the command's full name.
const WORDS: [(&str, Word); 33] = [
    ("get", Word::Key),
    ("put", Word::Key),
    ("del", Word::Key),
    ("watch", Word::Key),
    ("member remove", Word::Member),
    ("member replace", Word::Member),
    ("member promote", Word::Member),
    ("member update", Word::Member),
    ("move-leader", Word::Member),
    ("lease revoke", Word::Lease),
    ("lease timetolive", Word::Lease),
    ("lease keep-alive", Word::Lease),
    ("snapshot save", Word::File),
    ("completion", Word::Shell),
    ("lock", Word::Key),
    ("elect", Word::Key),
    ("snapshot status", Word::File),
    ("user get", Word::User),
    ("user delete", Word::User),
    ("user passwd", Word::User),
    ("role get", Word::Role),
    ("role delete", Word::Role),
    ("history", Word::Key),
    ("edit", Word::Key),
    ("diff", Word::Key),
    ("find", Word::Key),
    ("cp", Word::Key),
    ("mv", Word::Key),
    ("revert", Word::Key),
    ("tree", Word::Key),
    ("export", Word::Key),
    ("auth apply", Word::File),
    ("import", Word::File),
];

#[derive(Clone, Copy)]
enum Word {
    Key,
    Member,
    Lease,
    User,
    Role,
    File,
    Shell,
    Nothing,
}

/// Returns the command line with suggestions for all values. `typed` has the words up to the cursor.
pub(crate) fn suggesting(sources: Sources, typed: &[OsString]) -> Command {
    with_words(command(), "", sources, typed)
}

fn with_words(command: Command, full_name: &str, sources: Sources, typed: &[OsString]) -> Command {
    let word =
        WORDS.iter().find(|(name, _)| *name == full_name).map_or(Word::Nothing, |(_, word)| *word);
    command
        .mut_args(|arg| {
            if arg.is_positional() { of_word(arg, word, sources, typed) } else { of_flag(arg) }
        })
        .mut_subcommands(|below| {
            let name = format!("{full_name} {}", below.get_name());
            with_words(below, name.trim_start(), sources, typed)
        })
}

fn of_flag(arg: Arg) -> Arg {
    let id = arg.get_id().as_str().to_owned();
    if FILES.contains(&&id[..]) {
        return arg.value_hint(ValueHint::FilePath);
    }
    match VALUES.iter().find(|(name, _)| *name == id) {
        Some((_, values)) => arg.add(few(values)),
        None => arg,
    }
}

fn of_word(arg: Arg, word: Word, sources: Sources, typed: &[OsString]) -> Arg {
    let arg = arg.hide(false);
    match word {
        Word::Key => arg.add(asking(sources.keys, typed.to_vec())),
        Word::Member => arg.add(asking(sources.members, typed.to_vec())),
        Word::Lease => arg.add(asking(sources.leases, typed.to_vec())),
        Word::User => arg.add(asking(sources.users, typed.to_vec())),
        Word::Role => arg.add(asking(sources.roles, typed.to_vec())),
        Word::File => arg.value_hint(ValueHint::AnyPath),
        Word::Shell => arg.add(few(&["bash", "zsh", "fish", "powershell"])),
        Word::Nothing => arg,
    }
}

fn few(values: &'static [&'static str]) -> ArgValueCandidates {
    ArgValueCandidates::new(|| values.iter().map(CompletionCandidate::new).collect())
}

fn asking(source: Source, typed: Vec<OsString>) -> ArgValueCompleter {
    ArgValueCompleter::new(move |current: &OsStr| {
        let (Some(begun), Some(globals)) = (current.to_str(), globals(&typed)) else {
            return Vec::new();
        };
        source(&globals, begun)
            .into_iter()
            .map(|(name, help)| {
                let help = Some(help).filter(|help| !help.is_empty());
                CompletionCandidate::new(name).help(help.map(Into::into))
            })
            .collect()
    })
}

/// Returns the global flags of the unfinished command line, the environment and the profile.
fn globals(words: &[OsString]) -> Option<Globals> {
    let root = command().ignore_errors(true);
    let line = read(&root, words).ok()?;
    let environment = Environment::new(std::env::vars_os());
    let mut all = environment.flags(&root, &line, &mut |_| {}).ok()?;
    all.extend_from_slice(words);
    let matches = read(&root, &all).ok()?;
    let globals = Globals::from_arg_matches(&matches).ok()?;
    let (_, mut with_profile) = profile_flags(&root, &globals, &matches).ok()?;
    with_profile.extend(all);
    Globals::from_arg_matches(&read(&root, &with_profile).ok()?).ok()
}
