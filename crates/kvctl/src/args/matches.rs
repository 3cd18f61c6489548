//! Runs clap, and rephrases its errors to match those of pflag, etcdctl's flag parser.

use std::error::Error as _;
use std::ffi::{OsStr, OsString};

use clap::ArgMatches;
use clap::error::{ContextKind, ContextValue, ErrorKind};

pub(super) fn parse_words(
    root: &clap::Command,
    words: &[OsString],
) -> Result<ArgMatches, clap::Error> {
    let program = OsStr::new("kvctl").to_owned();
    root.clone().try_get_matches_from(std::iter::once(program).chain(words.iter().cloned()))
}

/// Returns pflag's message for a command line that clap refused, or `None` if it asks for help.
pub(super) fn pflag_error_message(err: &clap::Error) -> Option<String> {
    let flag = error_context(err, ContextKind::InvalidArg);
    // clap includes the value's type in a flag's name: `--limit <int>`, `-w, --write-out <string>`.
    let option = flag
        .as_deref()
        .unwrap_or_default()
        .split(' ')
        .find(|word| word.starts_with("--"))
        .unwrap_or(flag.as_deref().unwrap_or_default());
    let name = option.split(['=', '[']).next().unwrap_or(option);
    let value = error_context(err, ContextKind::InvalidValue).unwrap_or_default();
    Some(match err.kind() {
        ErrorKind::DisplayHelp => return None,
        ErrorKind::UnknownArgument => match flag.as_deref() {
            Some(word) if word.starts_with("--") => format!("unknown flag: {name}"),
            Some(word) if word.starts_with('-') => {
                let letter = word.chars().nth(1).unwrap_or('-');
                format!("unknown shorthand flag: '{letter}' in {word}")
            }
            word => format!("unexpected argument {:?}", word.unwrap_or_default()),
        },
        ErrorKind::InvalidValue if value.is_empty() => format!("flag needs an argument: {name}"),
        ErrorKind::ValueValidation => {
            let why = err.source().map(ToString::to_string).unwrap_or_default();
            let value = kvd_base::go::quote::quote(value.as_bytes());
            format!("invalid argument {value} for \"{name}\" flag: {why}")
        }
        ErrorKind::InvalidSubcommand => {
            let word = error_context(err, ContextKind::InvalidSubcommand).unwrap_or_default();
            format!("unknown command {}", kvd_base::go::quote::quote(word.as_bytes()))
        }
        _ => {
            let error_text = err.to_string();
            let text = error_text.strip_prefix("error: ").unwrap_or(&error_text);
            text.lines().next().unwrap_or_default().to_owned()
        }
    })
}

pub(super) fn error_context(err: &clap::Error, kind: ContextKind) -> Option<String> {
    match err.get(kind)? {
        ContextValue::String(text) => Some(text.clone()),
        _ => None,
    }
}
