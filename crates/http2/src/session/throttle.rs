//! Slows a client down, and limits the time that its connection takes.
//!
//! A stream may send 1 MiB at once, so a long message needs no extra round trip. When much of that waits for
//! its readers, or memory is short, the server shrinks the window of all streams to that of a short call. A
//! stream gets the rest back when its reader asks for more. Short calls and open streams go on as before.
//!
//! The server enforces only the wide window, because the client learns of the narrow one late. A client that
//! ignores it may [lose streams](super::shedding).

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Session;
use crate::frame::kind;
use crate::handler::Handler;
use crate::settings::{self, FIRST_WINDOW, STREAM_WINDOW};
use crate::stream::{Request, Stream};

/// Shortest time for which windows stay narrow.
const NARROW_MIN: Duration = Duration::from_secs(1);
/// Time after which the connection yields to the thread's other tasks.
const SLICE: Duration = Duration::from_millis(1);
/// Number of stream polls between two reads of the clock.
const POLLS_PER_CLOCK_CHECK: u32 = 4;

/// The time for which a connection has had its thread.
#[derive(Default)]
pub(crate) struct TimeSlice {
    polls: u32,
    /// `None` at first, so that a single call needs no clock.
    end: Option<Instant>,
    pub(crate) is_over: bool,
}

impl TimeSlice {
    /// Counts one poll of a stream. Returns true if the time is over.
    pub(super) fn ends_after_poll(&mut self) -> bool {
        self.polls = self.polls.wrapping_add(1);
        if self.polls % POLLS_PER_CLOCK_CHECK != 2 {
            return false;
        }
        let now = Instant::now();
        self.is_over = now >= *self.end.get_or_insert_with(|| now + SLICE);
        self.is_over
    }
}

impl<H: Handler> Session<H> {
    /// Shrinks the windows of streams if much waits for its readers, and widens them when nothing does.
    pub(super) fn throttle(&mut self) {
        let Some(unread_max) = self.options.throttle else {
            return;
        };
        let lacks_memory = self.handler.lacks_memory();
        match self.throttled_at {
            None if lacks_memory || self.unread() > unread_max => {
                // With one byte more than is collected, a long message reaches its reader.
                let narrow = u32::try_from(self.options.quick_bytes_max + 1);
                self.set_windows(narrow.unwrap_or(u32::MAX).min(STREAM_WINDOW));
                let places: Vec<u32> = self.streams.all().map(|(place, _)| place).collect();
                places.into_iter().for_each(|it| self.streams.queue(it));
            }
            Some(at) if !lacks_memory && at.elapsed() >= NARROW_MIN => {
                if self.unread() > 0
                    || self.streams.all().any(|(_, stream)| Self::waits_for_window(stream))
                {
                    self.throttled_at = Some(Instant::now());
                } else {
                    self.set_windows(STREAM_WINDOW)
                }
            }
            _ => {}
        }
    }

    fn waits_for_window(stream: &Stream<H>) -> bool {
        matches!(stream.request, Request::Arriving(_)) && !stream.is_widened
    }

    fn set_windows(&mut self, window: u32) {
        self.wire.withheld = STREAM_WINDOW - window;
        self.throttled_at = (window < STREAM_WINDOW).then(Instant::now);
        let payload = settings::stream_window(window);
        self.wire.frame(kind::SETTINGS, 0, 0, &payload);
    }

    /// Returns the bytes of all streams that wait for their readers.
    pub(super) fn unread(&self) -> usize {
        let window = i64::from(self.options.unread_max.max(FIRST_WINDOW));
        let used = usize::try_from(window - self.room).unwrap_or(0);
        used.saturating_sub(self.taken.load(Ordering::Relaxed))
    }
}
