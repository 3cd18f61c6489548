//! The member's clock in the commands that it proposes, so that the store knows the times of revisions.

use std::sync::atomic::{AtomicI64, Ordering};

/// Tells the time with the first write of each second. A put needs six bytes for it in the log.
#[derive(Debug, Default)]
pub(super) struct Clock {
    /// The second in which the time was told last.
    second: AtomicI64,
    /// The store's revision at the first command of that second.
    revision: AtomicI64,
}

impl Clock {
    /// Returns `now` for a command, or 0 if an earlier command carried this second. The store notes only the
    /// time of a command that writes, so all commands carry it until `revision` has grown.
    #[inline]
    pub(super) fn stamp(&self, now: i64, revision: i64) -> i64 {
        if self.second.swap(now, Ordering::Relaxed) != now {
            self.revision.store(revision, Ordering::Relaxed);
        }
        if self.revision.load(Ordering::Relaxed) == revision { now } else { 0 }
    }
}

#[cfg(test)]
mod tests {
    use super::Clock;

    #[test]
    fn a_second_is_told_until_a_command_has_written() {
        let clock = Clock::default();
        let commands = [(100, 5), (100, 5), (100, 6), (101, 6), (101, 7)];
        let stamps = commands.map(|(now, revision)| clock.stamp(now, revision));
        assert_eq!(stamps, [100, 100, 0, 101, 0]);
    }
}
