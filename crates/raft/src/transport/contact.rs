//! The time of the leader's last message.
//!
//! openraft follows a leader until it votes for another one. With pre-vote, a member that is cut
//! off never does. This time shows clients that there is no leader.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

pub(crate) struct Contact {
    start: Instant,
    /// Milliseconds since `start`, or 0 if no leader has sent anything.
    last: AtomicU64,
    /// True if a stream of the leader has ended after its last message.
    is_closed: AtomicBool,
}

impl Contact {
    pub(crate) fn new() -> Contact {
        Contact {
            start: Instant::now(),
            last: AtomicU64::new(0),
            is_closed: AtomicBool::new(false),
        }
    }

    /// Notes a message from the leader. Returns true for the first one.
    pub(crate) fn note(&self) -> bool {
        let now = self.start.elapsed().as_millis() as u64;
        self.is_closed.store(false, Ordering::Relaxed);
        self.last.swap(now.max(1), Ordering::Relaxed) == 0
    }

    /// Notes that a stream of the leader has ended.
    pub(crate) fn note_close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Returns true if a stream of the leader has ended, and no message has come since.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Returns the time since the last message, or since the start if there was none.
    pub(crate) fn silence(&self) -> Duration {
        self.age().unwrap_or_else(|| self.start.elapsed())
    }

    /// Returns the time since the last message, or `None` if there was none. After a restart
    /// openraft remembers the leader that this member followed, which may be gone.
    pub(crate) fn age(&self) -> Option<Duration> {
        let milliseconds = Some(self.last.load(Ordering::Relaxed)).filter(|last| *last > 0)?;
        let last = Duration::from_millis(milliseconds);
        Some(self.start.elapsed().saturating_sub(last))
    }
}
