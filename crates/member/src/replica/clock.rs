//! Timestamps the commands that this member proposes, so that the store can map revisions to times.

use std::sync::atomic::{AtomicI64, Ordering};

/// Decides which proposals carry a timestamp, from which the store learns when each revision was written.
/// Only the first write of each second needs one, which saves six bytes of Raft log on the others.
#[derive(Debug, Default)]
pub(super) struct Clock {
    /// The Unix time, in seconds, of the most recent command.
    second: AtomicI64,
    /// The store's revision when the first command of `second` was proposed.
    revision: AtomicI64,
}

impl Clock {
    /// Returns the timestamp to put in a command: `now`, or 0 if an earlier command has already given the
    /// store a timestamp for this second. That is assumed once the store's `revision` has advanced during the
    /// second.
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
