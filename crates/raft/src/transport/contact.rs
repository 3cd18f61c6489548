//! Tracks when the leader's last message arrived.
//!
//! openraft follows a leader until it votes for another one, and with pre-vote a partitioned member never
//! does. This timestamp lets such a member tell its clients that it has no leader.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

pub(crate) struct Contact {
    start: Instant,
    /// When the leader's last message arrived, in milliseconds since `start`, or 0 if none has.
    last: AtomicU64,
    /// True if a stream from the leader has closed since its last message.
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

    /// Records a message from the leader. Returns true if it is the first since startup.
    pub(crate) fn note(&self) -> bool {
        let now = self.start.elapsed().as_millis() as u64;
        self.is_closed.store(false, Ordering::Relaxed);
        self.last.swap(now.max(1), Ordering::Relaxed) == 0
    }

    pub(crate) fn note_close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Returns true if a stream from the leader has closed, and no message has arrived since.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Returns the time since the leader's last message, or since startup if there was none.
    pub(crate) fn silence(&self) -> Duration {
        self.age().unwrap_or_else(|| self.start.elapsed())
    }

    /// Returns the time since the leader's last message, or `None` if none has arrived since startup. In that
    /// case openraft may still report the leader from before the restart, which may be gone.
    pub(crate) fn age(&self) -> Option<Duration> {
        let milliseconds = Some(self.last.load(Ordering::Relaxed)).filter(|last| *last > 0)?;
        let last = Duration::from_millis(milliseconds);
        Some(self.start.elapsed().saturating_sub(last))
    }
}
