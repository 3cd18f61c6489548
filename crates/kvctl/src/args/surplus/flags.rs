//! Warns of flags that have no effect in the commands that etcdctl lacks.
//!
//! These flags are not refused, because scripts may pass them. Only the command line is checked: variables
//! and profiles apply to all commands alike.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _};
use std::path::Path;

use clap::{Arg, ArgAction, ArgMatches};
use kvd_base::go::quote::quote;

use crate::args::environment::is_on_command_line;
use crate::args::matches::parse_words;
use crate::args::{
    CertsCommand, Command, FollowCommand, LimitCommand, MemberCommand, ProfileCommand,
    QuotaCommand, help,
};

/// Besides the global flags, these may contain a password, so their values are not printed.
const SECRET_FLAGS: [&str; 2] = ["dest-user", "from-backup"];

/// Returns a warning for each flag in `words` that `command` ignores, or of which it ignores a value.
pub(crate) fn find_warnings(
    root: &clap::Command,
    words: &[OsString],
    command: &Command,
) -> Vec<String> {
    if !command.is_kvctl_only() && !matches!(command, Command::Member(MemberCommand::Replace(_))) {
        return Vec::new();
    }
    // The same words have already been parsed, so this does not fail.
    let Ok(all_values) = parse_words(&keep_repeated_values(root.clone()), words) else {
        return Vec::new();
    };
    let mut matches = &all_values;
    while let Some((_, inner)) = matches.subcommand() {
        matches = inner;
    }
    let path = help::command_path(root, words);
    let flags = path.iter().flat_map(|command| command.get_arguments());
    Vec::from_iter(flags.filter_map(|flag| {
        let name = flag.get_long()?;
        if !is_on_command_line(matches, flag.get_id().as_str()) {
            return None;
        }
        match explain_no_effect(command, flag) {
            Some(reason) => Some(format!("Warning: --{name} has no effect {reason}.")),
            None => warn_of_repetition(flag, matches),
        }
    }))
}

fn keep_repeated_values(command: clap::Command) -> clap::Command {
    let keep = |arg: Arg| match arg.get_action() {
        ArgAction::Set => arg.action(ArgAction::Append),
        _ => arg,
    };
    command.mut_args(keep).mut_subcommands(keep_repeated_values)
}

fn warn_of_repetition(flag: &Arg, matches: &ArgMatches) -> Option<String> {
    let name = flag.get_long().filter(|_| matches!(flag.get_action(), ArgAction::Set))?;
    let mut values = matches.get_raw(flag.get_id().as_str())?;
    let last = values.next_back()?;
    let dropped =
        Vec::from_iter(values.filter(|it| *it != last).map(|it| quote(it.as_encoded_bytes())));
    if dropped.is_empty() {
        return None;
    }
    let mut warning = format!("Warning: --{name} is repeated, and only its last value is used.");
    if !flag.is_global_set() && !SECRET_FLAGS.contains(&name) {
        warning += &format!(" Ignored: {}.", dropped.join(", "));
    }
    if name == "undo" {
        warning += " To undo several revisions, separate them with commas.";
    }
    Some(warning)
}

/// Returns the end of the sentence "--flag has no effect", or `None` if the flag may have one.
fn explain_no_effect(command: &Command, flag: &Arg) -> Option<&'static str> {
    let has_directory = |words: &[OsString]| words.iter().any(|word| Path::new(word).is_dir());
    Some(match (command, flag.get_long()?) {
        (Command::Profile(ProfileCommand::Add(_)), name) if name != "profile" => return None,
        (Command::Profile(_) | Command::Certs(_), _) if flag.is_global_set() => "on this command",
        (_, "hex")
        | (
            Command::Revert(_)
            | Command::Cp(_)
            | Command::Mv(_)
            | Command::Import(_)
            | Command::Edit(_)
            | Command::Mirror(_)
            | Command::Quota(QuotaCommand::Delete(_))
            | Command::Limit(LimitCommand::Delete(_))
            | Command::Member(MemberCommand::Replace(_))
            | Command::Follow(
                FollowCommand::TakeOver(_) | FollowCommand::GiveBack(_) | FollowCommand::Finish(_),
            ),
            "write-out",
        ) => "on this command",
        (Command::Revert(args), "show-secrets" | "schema") if !args.show_values => {
            "with --show-values=false"
        }
        (Command::History(args), "diff") if args.deleted => "with --deleted",
        (Command::Import(args), "encoding") if has_directory(&args.words) => "on a directory",
        (Command::Apply(args), "encoding") if has_directory(&args.words) => "on a directory",
        // On a terminal, it hides the values.
        (Command::Apply(args), "yes") if args.dry_run && !io::stderr().is_terminal() => {
            "with --dry-run"
        }
        (Command::Doctor(args), "yes") if !args.fix => "without --fix",
        (Command::Follow(FollowCommand::TakeOver(args)), "quiet-for")
            if args.force || args.old_cluster_lost =>
        {
            "with --force or --old-cluster-lost"
        }
        (Command::Certs(CertsCommand::Renew(args)), "days") if args.words == ["ca"] => "on the CA",
        _ => return None,
    })
}
