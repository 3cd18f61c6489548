//! Reads the command line of API 2.
//!
//! Flags may stand anywhere before `--`, with one dash or two, as `--flag value` or `--flag=value`.
//! Differs from etcdctl: global flags may also follow the command.

use std::collections::BTreeMap;
use std::io::Read;
use std::time::Duration;

use kvd_base::go::parse_bool;

use super::failure::{EXIT_UNKNOWN_COMMAND, Failure, Outcome};
use super::help;
use super::table::{
    COMMANDS, Command, Flag, FlagKind, GLOBAL_FLAGS, MEMBER_COMMANDS, UNSUPPORTED_COMMANDS,
};
use crate::go_text::duration;

/// The result of parsing a command line.
#[derive(Debug)]
pub(super) enum ParseOutcome {
    Run(CommandLine),
    Version,
    Help(String),
    /// A flag is invalid. `usage` goes to stdout, and `message` to stderr.
    UsageError {
        usage: String,
        message: String,
    },
}

#[derive(Debug, Default)]
pub(super) struct CommandLine {
    pub(super) command: &'static str,
    pub(super) args: Vec<String>,
    /// The number of arguments before `--`, if there was one.
    pub(super) dashes_at: Option<usize>,
    flags: BTreeMap<&'static str, String>,
}

/// Parses the command line. Global flags that it lacks are read from `environment`.
///
/// Fails if the command is unknown.
pub(super) fn parse(
    words: &[String],
    environment: &BTreeMap<String, String>,
) -> Outcome<ParseOutcome> {
    let mut parser = ArgsParser::default();
    let mut rest = words.iter();
    let mut only_args = false;
    while let Some(word) = rest.next() {
        let is_flag = !only_args && word.len() > 1 && word.starts_with('-');
        if !is_flag {
            if parser.try_take_command(word)? {
                continue;
            }
            parser.command_line.args.push(word.clone());
        } else if word == "--" {
            only_args = true;
            parser.command_line.dashes_at = Some(parser.command_line.args.len());
        } else if let Err(parsed) = parser.parse_flag(word, &mut rest) {
            return Ok(parsed);
        }
    }
    let ArgsParser { mut command_line, command, in_member, .. } = parser;
    let Some(command) = command else {
        return Ok(ParseOutcome::Help(if in_member {
            help::member_help()
        } else {
            help::root_help()
        }));
    };
    command_line.command = command.name;
    for flag in GLOBAL_FLAGS {
        if command_line.flags.contains_key(flag.name) {
            continue;
        }
        let name = flag.name.to_uppercase().replace('-', "_");
        let variables = [format!("KVCTL_{name}"), format!("ETCDCTL_{name}")];
        let value = variables.iter().find_map(|variable| environment.get(variable));
        if let Some(value) = value.filter(|value| !value.is_empty()) {
            if let Err(why) = check_flag_value(flag, value) {
                let variable = variables
                    .iter()
                    .find(|name| environment.contains_key(*name))
                    .map_or("", String::as_str);
                return Err(Failure::bad_args(format!(
                    "invalid value {value:?} for {variable}: {why}"
                )));
            }
            command_line.flags.insert(flag.name, value.clone());
        }
    }
    Ok(ParseOutcome::Run(command_line))
}

#[derive(Default)]
struct ArgsParser {
    command_line: CommandLine,
    command: Option<&'static Command>,
    in_member: bool,
    wants_help: bool,
}

impl ArgsParser {
    /// Consumes the word and returns true if it is a command name. Returns false if it is an argument.
    fn try_take_command(&mut self, word: &str) -> Outcome<bool> {
        if self.command.is_some() {
            return Ok(false);
        }
        if self.in_member {
            let full = format!("member {word}");
            self.command = MEMBER_COMMANDS.iter().find(|command| command.name == full);
        } else if matches!(word, "help" | "h") && !self.wants_help {
            self.wants_help = true;
            return Ok(true);
        } else if word == "member" {
            self.in_member = true;
            return Ok(true);
        } else {
            self.command = COMMANDS.iter().find(|command| command.name == word);
        }
        match self.command {
            Some(command) if self.wants_help => Err(Failure {
                code: super::failure::EXIT_SUCCESS,
                text: help::command_help(command),
            }),
            Some(_) => Ok(true),
            None if UNSUPPORTED_COMMANDS.contains(&word) => Err(Failure::bad_args(format!(
                "'{word}' is not supported with API 2; use API 3 (KVCTL_API=3)"
            ))),
            None => {
                Err(Failure::new(EXIT_UNKNOWN_COMMAND, format!("No help topic for '{word}'\n")))
            }
        }
    }

    fn parse_flag<'w>(
        &mut self,
        word: &str,
        rest: &mut impl Iterator<Item = &'w String>,
    ) -> Result<(), ParseOutcome> {
        let named = word.strip_prefix("--").or_else(|| word.strip_prefix('-')).unwrap_or_default();
        let (name, value) = match named.split_once('=') {
            Some((name, value)) => (name, Some(value.to_owned())),
            None => (named, None),
        };
        match name {
            "help" | "h" => return Err(ParseOutcome::Help(self.help_text())),
            "version" | "v" if self.command.is_none() => return Err(ParseOutcome::Version),
            _ => {}
        }
        let mut flags =
            self.command.map_or(&[][..], |command| command.flags).iter().chain(GLOBAL_FLAGS);
        let Some(flag) = flags.find(|flag| flag.name == name || flag.short == name) else {
            return Err(self.usage_error(format!("flag provided but not defined: -{name}")));
        };
        let value = match (value, flag.kind) {
            (Some(value), _) => value,
            (None, FlagKind::Bool) => "true".to_owned(),
            (None, _) => match rest.next() {
                Some(value) => value.clone(),
                None => return Err(self.usage_error(format!("flag needs an argument: -{name}"))),
            },
        };
        if let Err(why) = check_flag_value(flag, &value) {
            let message = match flag.kind {
                FlagKind::Bool => format!("invalid boolean value {value:?} for -{name}: {why}"),
                _ => format!("invalid value {value:?} for flag -{name}: {why}"),
            };
            return Err(self.usage_error(message));
        }
        self.command_line.flags.insert(flag.name, value);
        Ok(())
    }

    fn help_text(&self) -> String {
        match self.command {
            Some(command) => help::command_help(command),
            None if self.in_member => help::member_help(),
            None => help::root_help(),
        }
    }

    fn usage_error(&self, message: String) -> ParseOutcome {
        let usage = format!("Incorrect Usage: {message}\n\n{}", self.help_text());
        ParseOutcome::UsageError { usage, message }
    }
}

/// Checks that `value` has the flag's type. The caller appends the error text to an `invalid value` message.
fn check_flag_value(flag: &Flag, value: &str) -> Result<(), String> {
    let is_good = match flag.kind {
        FlagKind::Bool => parse_bool(value.as_bytes()).is_some(),
        FlagKind::Int => value.parse::<i64>().is_ok(),
        FlagKind::Text => true,
        FlagKind::Duration => duration::parse(value).is_ok(),
    };
    if is_good { Ok(()) } else { Err("parse error".to_owned()) }
}

impl CommandLine {
    /// Returns true if the boolean `flag` was given and is true.
    pub(super) fn is_set(&self, flag: &str) -> bool {
        self.flags.get(flag).and_then(|value| parse_bool(value.as_bytes())).unwrap_or(false)
    }

    /// Returns a flag's value, or an empty string if it is not given.
    pub(super) fn flag_text(&self, flag: &str) -> &str {
        self.flags.get(flag).map_or("", String::as_str)
    }

    /// Returns a flag's value as a number, or 0 if it is not given.
    pub(super) fn flag_number(&self, flag: &str) -> i64 {
        self.flag_text(flag).parse().unwrap_or(0)
    }

    /// Returns a flag's value as a duration, or `default` if it is not given. Returns `None` for 0, which
    /// means no limit.
    pub(super) fn timeout_flag(&self, flag: &str, default: Duration) -> Option<Duration> {
        let duration = self.flags.get(flag).and_then(|value| duration::parse(value).ok());
        Some(duration.unwrap_or(default)).filter(|duration| !duration.is_zero())
    }

    pub(super) fn output_format(&self) -> &str {
        match self.flag_text("output") {
            "" => "simple",
            output => output,
        }
    }

    /// Returns the first argument.
    ///
    /// Fails if there is none.
    pub(super) fn key_arg(&self) -> Outcome<&str> {
        self.args.first().map(String::as_str).ok_or_else(|| Failure::bad_args("key required"))
    }

    /// Returns the second argument, or else the text of standard input.
    ///
    /// Fails if both are missing, or there is a third argument, which etcdctl ignores.
    pub(super) fn value_arg_or_stdin(&self) -> Outcome<String> {
        if let Some(word) = self.args.get(2) {
            let message = format!("unexpected argument {word:?}: quote a value with spaces");
            return Err(Failure::bad_args(message));
        }
        if let Some(value) = self.args.get(1) {
            return Ok(value.clone());
        }
        let mut value = String::new();
        let read = std::io::stdin().lock().read_to_string(&mut value);
        match read {
            Ok(1..) => Ok(value),
            Ok(0) | Err(_) => Err(Failure::bad_args("value required")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> CommandLine {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        match parse(&words, &BTreeMap::new()).unwrap() {
            ParseOutcome::Run(command_line) => command_line,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn flags_stand_anywhere_before_the_dashes() {
        let command_line = parsed("-o json set k v --ttl 5 --endpoints=a,b");
        assert_eq!((command_line.command, command_line.output_format()), ("set", "json"));
        assert_eq!(
            (command_line.flag_number("ttl"), command_line.flag_text("endpoints")),
            (5, "a,b")
        );
        assert_eq!(command_line.args, ["k", "v"]);
        let command_line = parsed("exec-watch -r k -- sh -c env");
        assert!(command_line.is_set("recursive"));
        assert_eq!(
            (command_line.dashes_at, &command_line.args[1..]),
            (Some(1), &["sh", "-c", "env"].map(String::from)[..])
        );
        let command_line = parsed("set -- k -v");
        assert_eq!(command_line.args, ["k", "-v"]);
        assert_eq!(parsed("member list").command, "member list");
    }

    #[test]
    fn the_environment_stands_in_for_global_flags() {
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let environment = BTreeMap::from([
            pair("ETCDCTL_ENDPOINTS", "e"),
            pair("KVCTL_ENDPOINTS", "k"),
            pair("ETCDCTL_TIMEOUT", "7s"),
        ]);
        let words = ["ls".to_owned()];
        let Ok(ParseOutcome::Run(command_line)) = parse(&words, &environment) else {
            panic!("it is a command");
        };
        assert_eq!(command_line.flag_text("endpoints"), "k");
        let timeout = command_line.timeout_flag("timeout", Duration::from_secs(2));
        assert_eq!(timeout, Some(Duration::from_secs(7)));
    }
}
