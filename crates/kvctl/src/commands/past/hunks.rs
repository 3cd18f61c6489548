//! Finds where two values differ. Each difference within a long line is shortened to an excerpt:
//!
//! ```text
//! …"port":5432,"mode":"before"}} -> …"port":5432,"mode":"after"}}
//! ```

use std::ops::Range;
use std::time::{Duration, Instant};

use kvd_base::amounts::size;
use similar::{Algorithm, DiffTag, TextDiff, capture_diff_slices_deadline};

use crate::commands::output::{excerpt, excerpt_with_limit, fits_in_excerpt};

/// Number of equal bytes that are shown before and after a difference.
const HUNK_CONTEXT_BYTES: usize = 24;
/// The maximum number of characters shown of the old or the new text of one difference.
const HUNK_CHARACTERS_MAX: usize = 200;
/// The maximum number of differences shown for one pair of values.
const HUNKS_MAX: usize = 10;
/// After this time, the diff algorithm gives up on a minimal result and returns larger hunks.
const DIFF_TIMEOUT: Duration = Duration::from_millis(200);
/// The same for a diff of lines, whose hunks are printed whole.
const LINE_DIFF_TIMEOUT: Duration = Duration::from_secs(2);
/// The default algorithm gives up after 256 edits, so a moved block could hide an edit among false ones.
const ALGORITHM: Algorithm = Algorithm::RawMyers;

/// Compares two texts line by line.
pub(crate) fn diff_lines<'a>(before: &'a str, after: &'a str) -> TextDiff<'a, 'a, str> {
    TextDiff::configure().algorithm(ALGORITHM).timeout(LINE_DIFF_TIMEOUT).diff_lines(before, after)
}

/// Returns the old and the new text of each difference between two values. Two short values are returned
/// whole.
pub(crate) fn diff_hunks(before: &[u8], after: &[u8]) -> Vec<(String, String)> {
    if before == after || fits_in_excerpt(before) && fits_in_excerpt(after) {
        return vec![(excerpt(before), excerpt(after))];
    }
    let ranges = differing_ranges(before, after);
    let mut hunks: Vec<_> = ranges
        .iter()
        .take(HUNKS_MAX)
        .map(|(old, new)| (excerpt_with_context(before, old), excerpt_with_context(after, new)))
        .collect();
    if let Some(more @ 1..) = ranges.len().checked_sub(HUNKS_MAX) {
        let rest = |value: &[u8]| format!("… ({more} more in {})", size(value.len() as u64));
        hunks.push((rest(before), rest(after)));
    }
    hunks
}

/// Returns the byte ranges that differ. Nearby ranges are merged as long as they fit into one hunk.
fn differing_ranges(before: &[u8], after: &[u8]) -> Vec<(Range<usize>, Range<usize>)> {
    let old = split_into_words(before);
    let new = split_into_words(after);
    let deadline = Some(Instant::now() + DIFF_TIMEOUT);
    let mut ranges = Vec::<(Range<usize>, Range<usize>)>::new();
    let mut old_at = 0;
    let mut new_at = 0;
    for operation in capture_diff_slices_deadline(ALGORITHM, &old, &new, deadline) {
        let (tag, old_words, new_words) = operation.as_tag_tuple();
        let old_range = old_at..old_at + count_bytes(&old[old_words]);
        let new_range = new_at..new_at + count_bytes(&new[new_words]);
        (old_at, new_at) = (old_range.end, new_range.end);
        match ranges.last_mut() {
            _ if tag == DiffTag::Equal => {}
            Some((old, new))
                if old_range.start - old.end <= 2 * HUNK_CONTEXT_BYTES
                    && (old_at - old.start).max(new_at - new.start) + 2 * HUNK_CONTEXT_BYTES
                        <= HUNK_CHARACTERS_MAX =>
            {
                (old.end, new.end) = (old_at, new_at);
            }
            _ => ranges.push((old_range, new_range)),
        }
    }
    ranges
}

fn count_bytes(words: &[&[u8]]) -> usize {
    words.iter().map(|word| word.len()).sum::<usize>()
}

/// Splits a value into tokens: runs of letters and digits, and single other bytes. Long runs are split
/// further.
fn split_into_words(value: &[u8]) -> Vec<&[u8]> {
    value
        .chunk_by(|left, right| is_word_byte(left) && is_word_byte(right))
        .flat_map(|run| run.chunks(HUNK_CONTEXT_BYTES))
        .collect()
}

fn is_word_byte(byte: &u8) -> bool {
    byte.is_ascii_alphanumeric() || !byte.is_ascii()
}

/// Returns the bytes of `value` in `part` as text, with up to [`HUNK_CONTEXT_BYTES`] of context on each side.
fn excerpt_with_context(value: &[u8], part: &Range<usize>) -> String {
    let mut start = part.start.saturating_sub(HUNK_CONTEXT_BYTES);
    let mut end = (part.end + HUNK_CONTEXT_BYTES).min(value.len());
    if let Ok(text) = std::str::from_utf8(value) {
        start = (0..=start).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
        end = (end..value.len()).find(|at| text.is_char_boundary(*at)).unwrap_or(value.len());
    }
    let text = excerpt_with_limit(&value[start..end], HUNK_CHARACTERS_MAX);
    let opening = if start > 0 { "…" } else { "" };
    let closing = if end < value.len() { "…" } else { "" };
    format!("{opening}{text}{closing}")
}

#[cfg(test)]
mod tests {
    use similar::ChangeTag;

    use super::*;

    #[test]
    fn each_difference_of_a_long_line_is_shown() {
        let gap = "ü ".repeat(100);
        let value = |first, second| format!("{gap}a={first},{gap}b={second}");
        let hunks = diff_hunks(value("1", "old").as_bytes(), value("2", "new").as_bytes());
        assert_eq!(hunks.len(), 2, "{hunks:?}");
        assert!(hunks[0].0.contains("ü a=1,ü") && hunks[0].1.contains("ü a=2,ü"), "{hunks:?}");
        assert!(hunks[1].0.ends_with("b=old") && hunks[1].1.ends_with("b=new"), "{hunks:?}");
    }

    #[test]
    fn only_the_lines_of_a_moved_block_differ() {
        let mut lines: Vec<String> = (0..1000).map(|number| format!("line {number}\n")).collect();
        let before = lines.concat();
        lines.rotate_left(300);
        let after = lines.concat();
        let diff = diff_lines(&before, &after);
        let changes = diff.iter_all_changes().filter(|change| change.tag() != ChangeTag::Equal);
        assert_eq!(changes.count(), 600);
    }

    proptest::proptest! {
        #[test]
        fn the_sides_of_a_changed_value_differ(value: Vec<u8>, at: usize, padding in 0..2000usize) {
            let before = [vec![b'x'; padding], value, vec![0]].concat();
            let mut after = before.clone();
            after[at % before.len()] ^= 1;
            let hunks = diff_hunks(&before, &after);
            proptest::prop_assert!(hunks.iter().any(|(old, new)| old != new), "{hunks:?}");
        }
    }
}
