//! Escapes text that a client chose, before it reaches a terminal, a log or a shell.
//!
//! A terminal obeys control characters, and bidirectional controls reorder what a reader sees. Invisible
//! characters make two names look equal. [`is_special`] defines these characters for all programs.

use std::borrow::Cow;

/// Returns true for control characters, line and paragraph separators, and invisible format characters.
pub fn is_special(character: char) -> bool {
    character.is_control()
        || matches!(
            character,
            '\u{ad}' // soft hyphen
            | '\u{61c}' // Arabic letter mark
            | '\u{180e}' // Mongolian vowel separator
            | '\u{200b}'..='\u{200f}' // zero width, marks of direction
            | '\u{2028}'..='\u{202e}' // separators, embeddings, overrides
            | '\u{2060}'..='\u{206f}' // word joiner, invisible operators, isolates
            | '\u{feff}' // byte order mark
            | '\u{fff9}'..='\u{fffb}' // interlinear annotation
            | '\u{13430}'..='\u{1343f}' // layout of hieroglyphs
            | '\u{1bca0}'..='\u{1bca3}' // layout of shorthand
            | '\u{1d173}'..='\u{1d17a}' // layout of music
            | '\u{e0000}'..='\u{e007f}' // tags
        )
}

/// Escapes special characters for one line of text: `\n`, `\u{202e}`.
pub fn line(text: &str) -> Cow<'_, str> {
    replace(text, is_special, |character, escaped| {
        escaped.extend(character.escape_default());
    })
}

/// Escapes special characters as JSON does, `\u202e`, but keeps newlines and tabs. Finished JSON keeps
/// its meaning.
pub fn json(text: &str) -> Cow<'_, str> {
    let is_replaced = |character| is_special(character) && !matches!(character, '\n' | '\t');
    replace(text, is_replaced, |character, escaped| {
        for unit in character.encode_utf16(&mut [0; 2]) {
            escaped.push_str(&format!("\\u{unit:04x}"));
        }
    })
}

fn replace(
    text: &str,
    is_replaced: fn(char) -> bool,
    write: fn(char, &mut String),
) -> Cow<'_, str> {
    if !text.contains(is_replaced) {
        return Cow::Borrowed(text);
    }
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_replaced(character) {
            write(character, &mut escaped)
        } else {
            escaped.push(character)
        }
    }
    Cow::Owned(escaped)
}

/// Returns true if no shell gives the character a meaning.
pub fn is_literal_in_shells(character: char) -> bool {
    character.is_alphanumeric() || "/_-.:+".contains(character)
}

/// Quotes one word of a command that the user may paste into bash, zsh or fish.
///
/// Special characters and invalid UTF-8 need the form `$'\xff'`, which fish refuses.
pub fn shell_word(word: impl AsRef<[u8]>) -> String {
    let bytes = word.as_ref();
    let text = std::str::from_utf8(bytes).ok();
    let Some(text) = text.filter(|text| !text.contains(is_special)) else {
        let escaped = bytes.iter().map(|byte| match char::from(*byte) {
            plain if plain.is_ascii() && is_literal_in_shells(plain) => plain.to_string(),
            _ => format!("\\x{byte:02x}"),
        });
        return format!("$'{}'", escaped.collect::<String>());
    };
    if !text.is_empty() && text.chars().all(is_literal_in_word) {
        return text.to_owned();
    }
    // A backslash stands outside of the quotes, because fish reads it as an escape inside them.
    let inside = text.chars().map(|character| match character {
        '\'' | '\\' => format!("'\\{character}'"),
        _ => character.to_string(),
    });
    format!("'{}'", inside.collect::<String>())
}

fn is_literal_in_word(character: char) -> bool {
    is_literal_in_shells(character) || character == ','
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_characters_are_escaped_and_languages_stay() {
        let text = "a\n\x7f\u{9b}\u{202e}\u{e0041}";
        assert_eq!(line(text), r"a\n\u{7f}\u{9b}\u{202e}\u{e0041}");
        assert_eq!(json(text), "a\n\\u007f\\u009b\\u202e\\udb40\\udc41");
        let plain = "é 日本 שלום e\u{301} ❤\u{fe0f}";
        assert_eq!((&*line(plain), &*json(plain)), (plain, plain));
    }

    #[test]
    fn words_are_quoted_only_if_a_shell_would_change_them() {
        for (word, quoted) in [
            (&b"http://a:1,http://b:2"[..], "http://a:1,http://b:2"),
            (b"", "''"),
            (b"a b;$(c)", "'a b;$(c)'"),
            (b"a'b\\c", r"'a'\''b'\\'c'"),
            (b"a'\n\xff", r"$'a\x27\x0a\xff'"),
        ] {
            assert_eq!(shell_word(word), quoted);
        }
    }
}
