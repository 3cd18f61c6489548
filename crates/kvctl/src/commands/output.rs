//! Output and prompts that are shared by the commands which etcdctl does not have.
//!
//! Data goes to standard output, as text or with `--write-out=json` as one JSON object per line. Questions
//! and summaries go to standard error.

use std::io::IsTerminal as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kvd_base::amounts::{counted, size};
use kvd_base::escape::is_special;
use kvd_base::go::quote::quote;
use kvd_client::{Client, GetOptions};
use serde_json::{Value, json};

use crate::args::Globals;
use crate::failure::{Failure, Outcome};
use crate::print::Streams;

/// Values are truncated to this many characters in a line of text.
const VALUE_CHARACTERS_MAX: usize = 60;
/// Keys are truncated to this many characters. This is more than for values, because keys often differ only
/// at the end.
const KEY_CHARACTERS_MAX: usize = 256;

/// Returns true for `--write-out=json`, and false for `simple`.
pub(crate) fn wants_json(globals: &Globals) -> Result<bool, Failure> {
    match &globals.write_out[..] {
        "simple" => Ok(false),
        "json" => Ok(true),
        other => Err(Failure::bad_feature(format!(
            "this command supports only --write-out=simple or json, not {other}"
        ))),
    }
}

/// Returns a hint to add a trailing slash if there are keys under `key/`, or else an empty string.
pub(crate) async fn trailing_slash_hint(client: &Client, key: &[u8]) -> String {
    let folder = [key, b"/"].concat();
    let options = GetOptions::new().prefix().count_only();
    match client.get(&folder, options).await {
        Ok(response) if response.count > 0 => {
            format!("To select the folder, end its name with a slash: {}\n", excerpt(&folder))
        }
        // Ignore a failed lookup, because the caller already has an error to report.
        _ => String::new(),
    }
}

/// Returns a warning if the key or prefix of a permission or quota contains `*`, which is not a wildcard.
pub(crate) fn wildcard_warning(key: &[u8]) -> Option<String> {
    let before_star = &key[..key.iter().position(|byte| *byte == b'*')?];
    let remedy = match before_star {
        // If `*` is in the middle, as in `/a/*/b`, do not suggest the prefix `/a/` instead: it would match
        // more keys than the user intends.
        _ if key[before_star.len()..].iter().any(|byte| *byte != b'*') => {
            "there are no wildcards".to_owned()
        }
        [] => "a prefix needs no wildcard".to_owned(),
        prefix => format!("the prefix {} covers all keys that begin with it", quote(prefix)),
    };
    Some(format!("the * in {} matches only a literal star; {remedy}", quote(key)))
}

/// Returns bytes as a JSON string, or as `{"base64": …}` if they are not UTF-8.
pub(crate) fn bytes_to_json(bytes: &[u8]) -> Value {
    match std::str::from_utf8(bytes) {
        Ok(text) => json!(text),
        Err(_) => json!({ "base64": STANDARD.encode(bytes) }),
    }
}

/// Formats a key or value for one line of text. Control characters are escaped, and long input is truncated.
pub(crate) fn excerpt(bytes: &[u8]) -> String {
    excerpt_with_limit(bytes, VALUE_CHARACTERS_MAX)
}

/// Like [`excerpt`], but with a higher limit, so that similar keys remain distinguishable.
pub(crate) fn key_excerpt(key: &[u8]) -> String {
    excerpt_with_limit(key, KEY_CHARACTERS_MAX)
}

/// Returns true if [`excerpt`] shows all of a value.
pub(crate) fn fits_in_excerpt(bytes: &[u8]) -> bool {
    byte_len_of_chars(bytes, VALUE_CHARACTERS_MAX) == bytes.len()
}

/// Returns the byte length of the first `characters` characters. An invalid UTF-8 byte counts as one
/// character.
fn byte_len_of_chars(bytes: &[u8], characters: usize) -> usize {
    bytes
        .utf8_chunks()
        .flat_map(|chunk| {
            chunk.valid().chars().map(char::len_utf8).chain(chunk.invalid().iter().map(|_| 1))
        })
        .take(characters)
        .sum()
}

pub(crate) fn excerpt_with_limit(bytes: &[u8], characters: usize) -> String {
    let cut = &bytes[..byte_len_of_chars(bytes, characters)];
    let mut line = match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(is_special) => text[..cut.len()].to_owned(),
        _ => quote(cut),
    };
    if cut.len() < bytes.len() {
        line.push_str(&format!("… ({})", size(bytes.len() as u64)));
    }
    line
}

/// If `keys` is not empty, reports on standard error what happened to them, and lists the first few.
pub(crate) fn print_key_summary(
    to: &mut Streams<'_>,
    keys: &[impl AsRef<[u8]>],
    action: &str,
) -> Outcome {
    if keys.is_empty() {
        return Ok(());
    }
    notify(to, &summarize_keys(keys, action))
}

/// Returns a summary such as `5 keys deleted: a, b, c, …`, where `action` is `deleted`.
pub(crate) fn summarize_keys(keys: &[impl AsRef<[u8]>], action: &str) -> String {
    const LISTED_KEYS_MAX: usize = 3;
    let names: Vec<String> =
        keys.iter().take(LISTED_KEYS_MAX).map(|key| key_excerpt(key.as_ref())).collect();
    let more = if keys.len() > LISTED_KEYS_MAX { ", …" } else { "" };
    let count = counted(keys.len() as u64, "key");
    format!("{count} {action}: {}{more}", names.join(", "))
}

/// Writes a line to standard error, after all data that was written before.
pub(crate) fn notify(to: &mut Streams<'_>, line: &str) -> Outcome {
    to.out.flush()?;
    writeln!(to.err, "{line}")?;
    Ok(())
}

/// Asks for confirmation on the terminal. Returns false if there is no terminal.
pub(crate) fn confirm(question: &str, to: &mut Streams<'_>) -> Result<bool, Failure> {
    if !std::io::stdin().is_terminal() {
        return Ok(false);
    }
    write!(to.err, "{question} [y/N] ")?;
    to.err.flush()?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_short_and_safe() {
        assert_eq!(excerpt(b"plain"), "plain");
        assert_eq!(excerpt(b"\x1b[31mred"), "\"\\x1b[31mred\"");
        let long = excerpt(&[b'a'; 3000]);
        assert_eq!(long, format!("{}… (2.9 KiB)", "a".repeat(VALUE_CHARACTERS_MAX)));
        assert_eq!((size(1023), size(1 << 20)), ("1023 B".into(), "1.0 MiB".into()));
        assert_eq!(bytes_to_json(&[0xff]), json!({ "base64": "/w==" }));
    }
}
