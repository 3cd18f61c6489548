//! Quotes suggestions for bash, which inserts them verbatim.
//!
//! Readline replaces only the end of a word: the part after an open quote, or after a character such as `:`
//! or `=`. With several suggestions it inserts their common prefix.

use kvd_base::escape::is_literal_in_shells;

use crate::words::{QuotingRules, split};

/// The bash completion script. It passes the program the unsplit line up to the cursor, because bash would
/// also split words at `:` and `=`.
pub(crate) const SCRIPT: &str = r#"_clap_complete_PROGRAM() {
    local suggestion
    COMPREPLY=()
    while IFS= read -r suggestion; do
        COMPREPLY+=("$suggestion")
    done < <(VARIABLE=bash VARIABLE_TYPE=$COMP_TYPE PROGRAM -- "${COMP_LINE:0:COMP_POINT}" "$2")
    case ${COMPREPLY-} in
        *[=/:] | *[=/:][\'\"]) ;;
        *) compopt +o nospace 2>/dev/null ;;
    esac
}
complete -o nospace -o bashdefault -o nosort -F _clap_complete_PROGRAM PROGRAM 2>/dev/null ||
    complete -o nospace -o bashdefault -F _clap_complete_PROGRAM PROGRAM
"#;

/// The values of bash's `COMP_TYPE` for which readline inserts the suggestions' common prefix. They are the
/// ASCII codes of Tab, `!` and `@`.
const COMP_TYPES_INSERTING_PREFIX: [&str; 3] = ["9", "33", "64"];

/// Returns the quoted texts that bash may insert in place of `replaced`, the end of the command `line`.
/// `values` are the unquoted suggestions, and `comp_type` is bash's `COMP_TYPE`.
pub(crate) fn quote_suggestions(
    line: &str,
    replaced: &str,
    comp_type: &str,
    values: &[&str],
) -> Vec<String> {
    let unreplaced = split(line.strip_suffix(replaced).unwrap_or(line), QuotingRules::Posix);
    let quote = unreplaced.open_quote;
    // If the user has opened a quote, put that quote character on both sides of the suggestion. Readline lets
    // the leading one replace the quote that the user typed, and adds no closing quote after the trailing
    // one.
    let quote_mark: String = quote.into_iter().collect();
    let quote_suffix = |suffix: &str| match suffix.strip_prefix('~') {
        // The user typed `~/` for the home directory, so leave the tilde unescaped.
        Some(path) if quote.is_none() && replaced.starts_with("~/") => {
            format!("~{}", escape(path, None))
        }
        _ => format!("{quote_mark}{}", escape(suffix, quote)),
    };
    let suffixes = values.iter().filter_map(|value| value.strip_prefix(&unreplaced.last));
    let mut texts: Vec<String> =
        suffixes.clone().map(|suffix| quote_suffix(suffix) + &quote_mark).collect();
    // Readline inserts the suggestions' common prefix. For `a\ b` and `a\;b`, that would be `a\`, which is
    // half an escape. Adding `a` as an extra suggestion shortens the common prefix to `a`.
    let prefix = quote_suffix(common_prefix(suffixes));
    if texts.len() > 1
        && COMP_TYPES_INSERTING_PREFIX.contains(&comp_type)
        && common_prefix(texts.iter().map(String::as_str)) != prefix
    {
        texts.push(prefix);
    }
    texts
}

/// Escapes `text` for use after the open `quote`, or outside quotes if that is `None`.
pub(crate) fn escape(text: &str, quote: Option<char>) -> String {
    text.chars()
        .map(|character| match (quote, character) {
            (Some('\''), '\'') => r"'\''".to_owned(),
            // Close the double quotes around an escaped `!`. Inside them, `\!` would stop history expansion,
            // but bash would keep the backslash.
            (Some('"'), '!') => r#""\!""#.to_owned(),
            (Some('"'), '"' | '\\' | '$' | '`') => format!("\\{character}"),
            (None, _)
                if character.is_ascii() && character != '=' && !is_literal_in_shells(character) =>
            {
                format!("\\{character}")
            }
            _ => character.to_string(),
        })
        .collect()
}

fn common_prefix<'t>(texts: impl Iterator<Item = &'t str>) -> &'t str {
    texts
        .reduce(|prefix, text| {
            let equal = prefix.chars().zip(text.chars()).take_while(|(a, b)| a == b);
            &prefix[..equal.map(|(a, _)| a.len_utf8()).sum()]
        })
        .unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_of_the_word_is_replaced() {
        assert_eq!(quote_suggestions("get a:b", "b", "9", &["a:b c"]), [r"b\ c"]);
        assert_eq!(quote_suggestions("get a'b", "b", "9", &["ab'c"]), [r"'b'\''c'"]);
        assert_eq!(quote_suggestions("get ", "", "9", &["~/a"]), [r"\~/a"]);
        assert_eq!(quote_suggestions("import ~/", "~/", "9", &["~/a b"]), [r"~/a\ b"]);
    }

    #[test]
    fn a_common_prefix_does_not_end_inside_an_escape() {
        let values = ["a b", "a;b"];
        assert_eq!(quote_suggestions("get ", "", "9", &values), [r"a\ b", r"a\;b", "a"]);
        assert_eq!(quote_suggestions("get ", "", "63", &values), [r"a\ b", r"a\;b"]);
    }
}
