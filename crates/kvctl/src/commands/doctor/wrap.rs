//! Wraps doctor's text at word boundaries, to the width of the terminal.
//!
//! Output to a pipe or file stays unwrapped, so that scripts can search it. A command in backticks is
//! never split, because the operator copies it: if it is too long, it overflows its line.

use std::os::fd::AsFd;

use ratatui::text::Span;

/// Returns the number of columns, or `None` if `stream` is not a terminal or reports no size.
pub(super) fn terminal_width(stream: impl AsFd) -> Option<usize> {
    let columns = rustix::termios::tcgetwinsize(stream).ok()?.ws_col;
    (columns > 0).then_some(usize::from(columns))
}

/// Breaks one line of text into lines of at most `width` columns, and begins each added line with `indent`.
pub(super) fn wrap(text: &str, indent: &str, width: Option<usize>) -> String {
    let Some(width) = width else { return text.to_owned() };
    let mut in_command = false;
    let words = text.split_inclusive(|character| {
        in_command ^= character == '`';
        character == ' ' && !in_command
    });
    let mut lines = Vec::new();
    let mut line = String::new();
    for word in words {
        let columns = Span::raw(&line).width() + Span::raw(word.trim_end()).width();
        if columns > width && !line.trim().is_empty() {
            lines.push(line.trim_end().to_owned());
            indent.clone_into(&mut line);
        }
        line.push_str(word);
    }
    lines.push(line);
    lines.join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_break_between_words_and_are_indented() {
        assert_eq!(wrap("  free some disk space", "  ", Some(11)), "  free some\n  disk\n  space");
        assert_eq!(wrap("m0  bad    quota", "  ", Some(16)), "m0  bad    quota");
    }

    #[test]
    fn commands_and_long_words_stay_whole() {
        assert_eq!(
            wrap("Run `kvctl member remove 1f`, or see docs/runbooks.md#quorum", "", Some(12)),
            "Run\n`kvctl member remove 1f`,\nor see\ndocs/runbooks.md#quorum"
        );
        assert_eq!(wrap("  `kvctl follow status`", "  ", Some(12)), "  `kvctl follow status`");
    }

    #[test]
    fn output_to_a_file_is_not_wrapped() {
        let text = "word ".repeat(100);
        assert_eq!(wrap(&text, "", terminal_width(tempfile::tempfile().unwrap())), text);
    }
}
