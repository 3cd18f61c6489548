//! Generates each shell's completion script, and answers the script's requests in that shell's format.

use std::env;
use std::ffi::OsString;
use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::Command;
use clap_complete::engine::{self, CompletionCandidate};
use clap_complete::env::Shells;
use kvd_base::escape::{self, is_literal_in_shells, is_special};

use crate::words::{QuotingRules, split, unquote};
use crate::{bash, zsh};

/// Returns the environment variable that requests suggestions from `program`, such as `KVCTL_COMPLETE`.
fn completion_env_var(program: &str) -> String {
    format!("{}_COMPLETE", program.to_uppercase())
}

/// Returns the script that makes `shell` ask `program` for suggestions, or `None` for an unknown shell.
pub fn script(shell: &str, program: &str) -> Option<Vec<u8>> {
    let variable = completion_env_var(program);
    let custom_script = match shell {
        "bash" => Some(bash::SCRIPT),
        "zsh" => Some(zsh::SCRIPT),
        _ => None,
    };
    if let Some(script) = custom_script {
        let script = script.replace("PROGRAM", program);
        return Some(script.replace("VARIABLE", &variable).into_bytes());
    }
    let mut script = Vec::new();
    Shells::builtins()
        .completer(shell)?
        .write_registration(&variable, program, program, program, &mut script)
        .expect("writing to memory cannot fail");
    Some(script)
}

/// If a completion script started this process, prints the suggestions and returns the exit code. Otherwise
/// returns `None`.
///
/// `command` receives the unquoted words up to the cursor, without the program's name.
pub fn complete_if_requested(
    program: &str,
    command: impl FnOnce(&[OsString]) -> Command,
) -> Option<ExitCode> {
    let variable = completion_env_var(program);
    let shell = env::var(&variable).ok().filter(|shell| !matches!(&shell[..], "" | "0"))?;
    let arguments = env::args_os().skip_while(|word| word != "--").skip(1);
    let arguments: Vec<String> =
        arguments.map(|word| word.to_string_lossy().into_owned()).collect();
    let response = match (&arguments[..], env::var(format!("{variable}_TYPE"))) {
        ([], _) => script(&shell, program),
        ([line, replaced], Ok(comp_type)) => {
            let mut words = split(line, QuotingRules::Posix);
            words.finished.push(words.last);
            let suggestions = suggest(words.finished, command);
            let values: Vec<&str> =
                suggestions.iter().map(|suggestion| &suggestion.value[..]).collect();
            let texts = bash::quote_suggestions(line, replaced, &comp_type, &values);
            Some(texts.into_iter().flat_map(|text| (text + "\n").into_bytes()).collect())
        }
        _ => {
            let words = words_up_to_cursor(&shell, arguments);
            // fish inserts a suggestion's leading `~` unquoted, and would then expand it to a home directory.
            let expands_tilde = shell == "fish" && words.last().is_some_and(String::is_empty);
            let mut suggestions = suggest(words, command);
            suggestions.retain(|suggestion| !(expands_tilde && suggestion.value.starts_with('~')));
            // fish inserts the suggestion `%self` unquoted, and would then expand it to fish's process ID.
            suggestions.retain(|suggestion| !(shell == "fish" && suggestion.value == "%self"));
            let lines: Vec<String> = suggestions
                .iter()
                .filter_map(|suggestion| suggestion.format_for_shell(&shell))
                .collect();
            let separator = env::var("_CLAP_IFS").unwrap_or_else(|_| "\n".to_owned());
            Some(lines.join(&separator).into_bytes())
        }
    };
    let mut out = io::stdout();
    // Print no error message, because it would garble the user's command line.
    match response.map(|response| out.write_all(&response).and_then(|()| out.flush())) {
        Some(Ok(())) => Some(ExitCode::SUCCESS),
        _ => Some(ExitCode::FAILURE),
    }
}

/// Returns the unquoted words up to the cursor, from the arguments that `clap_complete`'s scripts pass.
fn words_up_to_cursor(shell: &str, mut words: Vec<String>) -> Vec<String> {
    let index = env::var("_CLAP_COMPLETE_INDEX").ok();
    if let Some(index) = index.and_then(|index| index.parse::<usize>().ok()) {
        words.resize(index.min(words.len()) + 1, String::new());
    }
    let (first_quoted, syntax) = match shell {
        "bash" | "zsh" => (0, QuotingRules::Posix),
        "fish" => (words.len() - 1, QuotingRules::Fish),
        _ => return words,
    };
    for word in &mut words[first_quoted..] {
        *word = unquote(word, syntax);
    }
    words
}

/// A possible completion of the word at the cursor.
struct Suggestion {
    value: String,
    /// A description in one line. It may be empty.
    help: String,
}

/// Returns the suggestions for the last of `words`.
fn suggest(words: Vec<String>, command: impl FnOnce(&[OsString]) -> Command) -> Vec<Suggestion> {
    let words: Vec<OsString> = words.into_iter().map(OsString::from).collect();
    let mut command = command(&words[1..]);
    let index = words.len() - 1;
    let directory = env::current_dir().ok();
    // `clap_complete` returns an error if it has no suggestion, so treat an error as an empty list.
    let candidates = engine::complete(&mut command, words, index, directory.as_deref());
    candidates.iter().flatten().filter_map(Suggestion::new).collect()
}

impl Suggestion {
    /// Returns `None` for a value that is not UTF-8 or contains a special character.
    fn new(candidate: &CompletionCandidate) -> Option<Suggestion> {
        let value = candidate.get_value().to_str()?;
        let help = candidate.get_help().map(ToString::to_string).unwrap_or_default();
        (!value.contains(is_special)).then(|| Suggestion {
            value: value.to_owned(),
            help: escape::line(help.lines().next().unwrap_or_default()).into_owned(),
        })
    }

    /// Formats this suggestion as one output line for `shell`'s completion script. Returns `None` if that
    /// shell cannot insert the value safely.
    fn format_for_shell(&self, shell: &str) -> Option<String> {
        let Suggestion { value, help } = self;
        match shell {
            // The current bash script uses `bash::quote_suggestions` instead. This arm serves scripts that
            // users saved from an earlier release.
            "bash" => Some(bash::escape(value, None)),
            "zsh" => {
                let value = value.replace('\\', r"\\").replace(':', r"\:");
                Some(append_help(&value, ':', &help.replace('\\', r"\\")))
            }
            "fish" => Some(append_help(value, '\t', help)),
            "elvish" => Some(value.clone()),
            _ => (value.chars().all(is_literal_in_shells)).then(|| append_help(value, '\t', help)),
        }
    }
}

fn append_help(value: &str, separator: char, help: &str) -> String {
    match help {
        "" => value.to_owned(),
        _ => format!("{value}{separator}{help}"),
    }
}
