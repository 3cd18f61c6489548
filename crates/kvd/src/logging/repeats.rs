//! Limits warnings that repeat, because clients can cause them as often as they like.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Most lines with the same message in a second.
const LINES_MAX: u32 = 10;
const SECOND: Duration = Duration::from_secs(1);
/// Most messages that are counted. A message may hold a number, so there is no end to them.
const MESSAGES_MAX: usize = 1_024;

/// Counts the lines of each message.
#[derive(Default)]
pub(super) struct Repeats {
    windows: HashMap<String, RepeatCount>,
}

struct RepeatCount {
    began: Instant,
    lines: u32,
    left_out: u64,
}

impl Repeats {
    /// Counts a line. Returns the number of lines with this message that were left out before it, or `None`
    /// if it must be left out.
    pub(super) fn admit(&mut self, message: &str, now: Instant) -> Option<u64> {
        if self.windows.len() >= MESSAGES_MAX {
            self.windows.clear();
        }
        let window = self
            .windows
            .entry(message.to_owned())
            .or_insert(RepeatCount {
                began: now,
                lines: 0,
                left_out: 0,
            });
        if now.saturating_duration_since(window.began) >= SECOND {
            (window.began, window.lines) = (now, 0);
        }
        if window.lines == LINES_MAX {
            window.left_out += 1;
            return None;
        }
        window.lines += 1;
        Some(std::mem::take(&mut window.left_out))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_that_repeats_is_counted_and_hides_no_other() {
        let mut repeats = Repeats::default();
        let now = Instant::now();
        let admitted = (0..25).filter_map(|_| repeats.admit("often", now));
        assert_eq!(admitted.count(), 10);
        assert_eq!(repeats.admit("rare", now), Some(0));
        assert_eq!(repeats.admit("often", now + SECOND), Some(15));
    }
}
