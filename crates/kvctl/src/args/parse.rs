//! Parses the command line into a command, and reports errors with cobra's messages.

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};
use clap::{ArgMatches, FromArgMatches};

use super::environment::{Environment, is_on_command_line};
use super::kv::{TxnLine, TxnLineOp, WatchLine};
use super::matches::{error_context, parse_words, pflag_error_message};
use super::profile::{
    cluster_variable, compare_clusters, connection_flags, profile_flags, profile_from_flags,
};
use super::tree::{CommandLine, command, txn_line_command, watch_line_command};
use super::{Command, Globals, GoBackArgs, MirrorCommand, ProfileCommand, WatchArgs};
use super::{equivalents, help, limits, single_dash, surplus};
use crate::failure::Failure;

/// A successfully parsed command line.
#[derive(Debug)]
pub(crate) enum ParsedCommandLine {
    Run(Box<Globals>, Box<Command>),
    /// Print this text to standard output.
    Help(String),
}

/// Parses the arguments after the program's name. Commands that contact a server also read the environment.
/// Warnings about either go to `warn`.
pub(crate) fn parse(
    words: &[OsString],
    environment: &Environment,
    warn: &mut dyn FnMut(String),
) -> Result<ParsedCommandLine, Failure> {
    let root = command();
    let version = [OsString::from("version")];
    let words = if words == ["--version"] { &version } else { words };
    let words = &limits::rename_user_flag(words, help::move_commands_first(&root, words).1)[..];
    refuse_misread_flag(&root, words)?;
    let matches = match parse_words(&root, words) {
        Ok(matches) => matches,
        Err(err) if err.kind() == ErrorKind::DisplayHelp || lacks_subcommand(&err) => {
            return Ok(ParsedCommandLine::Help(help::help_text(&help::command_path(&root, words))));
        }
        Err(err) => return Err(usage_failure(&err, &root, words)),
    };
    let line = from_matches(&matches)?;
    let Some(command) = line.command else {
        return Ok(ParsedCommandLine::Help(help::help_text(&[&root])));
    };
    surplus::refuse_extra_args(&command)?;
    if let Command::Revert(revert) = &command {
        surplus::check_revert_args(revert, words)?;
    }
    surplus::flags::find_warnings(&root, words, &command).into_iter().for_each(&mut *warn);
    match command {
        Command::Help(topic) => {
            Ok(ParsedCommandLine::Help(help::help_text(&help::command_path(&root, &topic.words))))
        }
        Command::Endpoint(ref endpoint) if endpoint.command.is_none() => {
            Ok(ParsedCommandLine::Help(help::help_text(&help::command_path(&root, words))))
        }
        Command::Version(_) | Command::Completion(_) | Command::Options(_) | Command::Certs(_) => {
            Ok(ParsedCommandLine::Run(Box::new(line.globals), Box::new(command)))
        }
        Command::Profile(mut profile) => {
            if let ProfileCommand::Add(add) = &mut profile {
                add.flags = profile_from_flags(&root, &matches);
            }
            if matches!(profile, ProfileCommand::Add(_) | ProfileCommand::Use(_))
                && let Some(variable) = cluster_variable(environment)
            {
                warn(format!(
                    "Warning: {variable} conflicts with profiles until you run `unset {variable}`."
                ));
            }
            let command = Command::Profile(profile);
            Ok(ParsedCommandLine::Run(Box::new(line.globals), Box::new(command)))
        }
        _ => {
            let mut line = add_variables_and_profile(&root, words, &matches, environment, warn)?;
            line.globals.connection_flags =
                connection_flags(profile_from_flags(&root, &matches), environment, &line.globals);
            let mut command = line.command.unwrap_or(command);
            if let Command::Watch(watch) = &mut command {
                watch.is_separated = words.iter().any(|word| word == "--");
                watch.env_key = environment.watch_key();
                watch.env_range_end = environment.watch_range_end();
            }
            if let Command::Mirror(
                MirrorCommand::Run(etcd) | MirrorCommand::GoBack(GoBackArgs { etcd, .. }),
            ) = &mut command
            {
                environment.fill_destination_login(etcd);
            }
            Ok(ParsedCommandLine::Run(Box::new(line.globals), Box::new(command)))
        }
    }
}

/// Parses `words` again, with the flags that the environment and the profile add to `typed_matches`.
fn add_variables_and_profile(
    root: &clap::Command,
    words: &[OsString],
    typed_matches: &ArgMatches,
    environment: &Environment,
    warn: &mut dyn FnMut(String),
) -> Result<CommandLine, Failure> {
    let mut all = environment.to_flag_args(root, typed_matches, warn)?;
    // A domain takes precedence over endpoints, so a variable or a profile could redirect a printed undo.
    // Those of `apply` and the web UI have one of these flags.
    let revert = typed_matches.subcommand_matches("revert");
    if revert.is_some_and(|it| it.get_flag("strict") || is_on_command_line(it, "show_values"))
        && is_on_command_line(typed_matches, "endpoints")
        && !is_on_command_line(typed_matches, "discovery_srv")
    {
        all.push("--discovery-srv=".into());
    }
    all.extend(words.to_vec());
    let matches = parse_words(root, &all).map_err(|err| usage_failure(&err, root, words))?;
    let line = from_matches(&matches)?;
    let (Some(name), mut with_profile) = profile_flags(root, &line.globals, &matches)? else {
        return Ok(line);
    };
    with_profile.extend(all);
    let matches =
        parse_words(root, &with_profile).map_err(|err| usage_failure(&err, root, words))?;
    let mut line = from_matches(&matches)?;
    if !matches!(line.command, Some(Command::Playground(_))) {
        let typed_flags = profile_from_flags(root, typed_matches);
        compare_clusters(root, name, &typed_flags, environment, &mut line.globals, warn)?;
    }
    Ok(line)
}

/// Parses one `put`, `get` or `del` line of the input of `kvctl txn`.
pub(crate) fn parse_txn_line(args: Vec<Vec<u8>>) -> Result<TxnLineOp, String> {
    use std::os::unix::ffi::OsStringExt as _;
    let words: Vec<OsString> = args.into_iter().map(OsString::from_vec).collect();
    let matches = txn_line_command().try_get_matches_from(words).map_err(|err| {
        pflag_error_message(&err).unwrap_or_else(|| {
            "help is not available for requests that are \
            read from standard input"
                .to_owned()
        })
    })?;
    let line = TxnLine::from_arg_matches(&matches).map_err(|err| err.to_string())?;
    surplus::check_txn_line_args(&line.op).map_err(|failure| failure.message)?;
    Ok(line.op)
}

/// Reads one line of an interactive watch, which begins with the word `watch`.
pub(crate) fn parse_watch_line(args: Vec<Vec<u8>>) -> Result<WatchArgs, String> {
    use std::os::unix::ffi::OsStringExt as _;
    let words: Vec<OsString> = args.into_iter().skip(1).map(OsString::from_vec).collect();
    let is_separated = words.iter().any(|word| word == "--");
    let matches = watch_line_command().try_get_matches_from(words).map_err(|err| {
        pflag_error_message(&err).unwrap_or_else(|| "pflag: help requested".to_owned())
    })?;
    let line = WatchLine::from_arg_matches(&matches).map_err(|err| err.to_string())?;
    surplus::check_watch_args(&line.watch).map_err(|failure| failure.message)?;
    Ok(WatchArgs { is_separated, ..line.watch })
}

fn from_matches(matches: &ArgMatches) -> Result<CommandLine, Failure> {
    let mut line =
        CommandLine::from_arg_matches(matches).map_err(|err| Failure::error(err.to_string()))?;
    line.globals.is_command_timeout_given = is_on_command_line(matches, "command_timeout");
    line.globals.is_dial_timeout_given = is_on_command_line(matches, "dial_timeout");
    Ok(line)
}

fn refuse_misread_flag(root: &clap::Command, words: &[OsString]) -> Result<(), Failure> {
    let path = help::command_path(root, words);
    let Some(word) = single_dash::find_misread_flag(&path, words) else {
        return Ok(());
    };
    let name = word.split('=').next().unwrap_or(word);
    Err(Failure::error(format!("unknown flag: {name}")).with_details(format!(
        "{}{}\n",
        hint_for_unknown_flag(&path, word).unwrap_or_default(),
        help::usage(&path)
    )))
}

fn hint_for_unknown_flag(path: &[&clap::Command], word: &str) -> Option<String> {
    equivalents::hint_for_foreign_flag(word)
        .or_else(|| help::suggest_similar_flag(path, word))
        .or_else(|| single_dash::hint_for_missing_dash(path, word))
        .or_else(|| help::hint_for_dash_value(path, word))
}

/// Converts a clap error to a failure in etcdctl's format: the message, followed by the command's usage.
fn usage_failure(err: &clap::Error, root: &clap::Command, words: &[OsString]) -> Failure {
    let path = help::command_path(root, words);
    let Some(mut text) = pflag_error_message(err) else {
        return Failure::error(err.to_string());
    };
    // clap reports a flag's long form, but pflag reports the form that the user typed.
    let last = words.last().and_then(|word| word.to_str()).unwrap_or_default();
    if let (true, Some(letter)) = (text.starts_with("flag needs"), short_flag_letter(last)) {
        text = format!("flag needs an argument: '{letter}' in {last}");
    }
    if err.kind() == ErrorKind::InvalidSubcommand {
        let parents = help::full_command_name(&path);
        let word = error_context(err, ContextKind::InvalidSubcommand).unwrap_or_default();
        let similar = help::suggest_similar_commands(path[path.len() - 1], &word);
        let equivalent =
            if path.len() == 1 { equivalents::hint_for_foreign_command(&word) } else { None };
        let similar =
            equivalents::hint_for_snapshot_restore(words).or(equivalent).unwrap_or(similar);
        let details = format!("{similar}Run '{parents} --help' for usage.\n");
        return Failure::error(format!("{text} for \"{parents}\"")).with_details(details);
    }
    let hint = match error_context(err, ContextKind::InvalidArg) {
        Some(flag) if err.kind() == ErrorKind::UnknownArgument => {
            let word = single_dash::typed_word(&path, &flag, words);
            text = text.replace(&format!(" in {flag}"), &format!(" in {word}"));
            equivalents::hint_for_snapshot_restore(words)
                .or_else(|| hint_for_unknown_flag(&path, word))
        }
        _ => None,
    };
    let usage = help::usage(&path);
    Failure::error(text).with_details(format!("{}{usage}\n", hint.unwrap_or_default()))
}

/// Returns the letter of a word such as `-w`.
fn short_flag_letter(word: &str) -> Option<char> {
    let mut letters = word.strip_prefix('-')?.chars();
    let letter = letters.next().filter(|letter| *letter != '-')?;
    letters.next().is_none().then_some(letter)
}

/// Returns true if a command group, such as `member`, was given without a subcommand.
fn lacks_subcommand(err: &clap::Error) -> bool {
    matches!(
        err.kind(),
        ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand | ErrorKind::MissingSubcommand
    )
}
