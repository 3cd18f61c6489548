//! Splits an unfinished command line into words and removes their quotes. It performs no expansion.

/// The words of a line, and the quote that is open at its end.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Words {
    /// The words before the last one.
    pub(crate) finished: Vec<String>,
    /// The unfinished word at the cursor. Empty if the line ends with an unquoted space.
    pub(crate) last: String,
    pub(crate) open_quote: Option<char>,
}

/// A shell's quoting rules. They differ only in the meaning of a backslash inside single quotes.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum QuotingRules {
    /// bash and zsh: inside single quotes, a backslash is an ordinary character.
    Posix,
    /// fish: inside single quotes, a backslash escapes a single quote or another backslash.
    Fish,
}

pub(crate) fn split(line: &str, rules: QuotingRules) -> Words {
    let mut words = Words::default();
    let mut is_in_word = false;
    let mut characters = line.chars().peekable();
    while let Some(character) = characters.next() {
        match (words.open_quote, character) {
            (None, ' ' | '\t' | '\n') => {
                if std::mem::take(&mut is_in_word) {
                    words.finished.push(std::mem::take(&mut words.last));
                }
                continue;
            }
            (None, '\'' | '"') => words.open_quote = Some(character),
            (None, '\\') => match characters.next() {
                Some('\n') => continue,
                escaped => words.last.extend(escaped),
            },
            (Some(quote), _) if character == quote => words.open_quote = None,
            (Some(quote), '\\') => {
                let escapable = match (quote, rules) {
                    ('"', _) => "\"\\$`",
                    (_, QuotingRules::Fish) => "'\\",
                    (_, QuotingRules::Posix) => "",
                };
                let escaped = characters.next_if(|next| escapable.contains(*next));
                words.last.push(escaped.unwrap_or('\\'));
            }
            _ => words.last.push(character),
        }
        is_in_word = true;
    }
    words
}

/// Removes the quotes from one word.
pub(crate) fn unquote(word: &str, rules: QuotingRules) -> String {
    let mut words = split(word, rules);
    words.finished.push(words.last);
    words.finished.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_are_removed_and_the_open_one_is_reported() {
        let words = split(r#"get  '' a\ b"\$\c" 'd\'e'f g"#, QuotingRules::Posix);
        assert_eq!(words.finished, ["get", "", r"a b$\c"]);
        assert_eq!((&*words.last, words.open_quote), (r"d\ef g", Some('\'')));
        assert_eq!(split("get ", QuotingRules::Posix).last, "");
        assert_eq!(unquote(r"'d\'e", QuotingRules::Fish), "d'e");
    }
}
