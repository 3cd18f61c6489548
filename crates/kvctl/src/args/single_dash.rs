//! Finds long flags that were typed with one dash, such as `-prefix`.
//!
//! clap reads such a word as a series of short flags. It reports only the first unknown letter, and may even
//! accept the word: `-hex` would print the help, and `-debug` would mean `-d ebug`.

use std::ffi::OsString;

use clap::Command;

use super::{equivalents, help};

/// Returns the words that are flags with one dash and more than one character. Flag values and the words
/// after `--` are skipped.
fn single_dash_words<'w>(path: &[&Command], words: &'w [OsString]) -> Vec<&'w str> {
    let mut flags = Vec::new();
    let mut words = words.iter().map(|word| word.to_str().unwrap_or_default());
    while let Some(word) = words.next().filter(|word| *word != "--") {
        if word.starts_with('-') && help::flag_takes_value(path, word) {
            words.next();
        } else if word.starts_with('-') && !word.starts_with("--") && word.len() > 2 {
            flags.push(word);
        }
    }
    flags
}

/// Returns the first word that clap would mistake for a short flag of the commands in `path`.
pub(super) fn find_misread_flag<'w>(path: &[&Command], words: &'w [OsString]) -> Option<&'w str> {
    let arguments = || path.iter().flat_map(|command| command.get_arguments());
    single_dash_words(path, words).into_iter().find(|word| {
        let name = word[1..].split('=').next().unwrap_or_default();
        let is_long_flag = arguments().any(|arg| arg.get_long() == Some(name));
        let begins_with_short_flag =
            arguments().filter_map(clap::Arg::get_short).any(|letter| name.starts_with(letter));
        let begins_with_help = name.starts_with('h') && name != "help";
        begins_with_help || (is_long_flag && begins_with_short_flag)
    })
}

/// Returns the word as the user typed it, of which clap has reported only the start, `flag`.
pub(super) fn typed_word<'w>(path: &[&Command], flag: &'w str, words: &'w [OsString]) -> &'w str {
    single_dash_words(path, words).into_iter().find(|word| word.starts_with(flag)).unwrap_or(flag)
}

/// Suggests the flag that `word` resembles once it has a second dash.
pub(super) fn hint_for_missing_dash(path: &[&Command], word: &str) -> Option<String> {
    let flag = format!("-{word}");
    equivalents::hint_for_foreign_flag(&flag).or_else(|| help::suggest_similar_flag(path, &flag))
}
