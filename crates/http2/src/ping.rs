//! Pings a client that is silent, to find out if it is still there.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

/// The state of the pings of a connection.
pub(crate) struct Pinger {
    interval: Duration,
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    last_frame: Instant,
    /// True if a ping is to be answered.
    is_waiting: bool,
}

/// The next action.
pub(crate) enum Due {
    /// Send a ping.
    Ping,
    /// Give the client up.
    End,
}

impl Pinger {
    pub(crate) fn new(interval: Duration, timeout: Duration) -> Pinger {
        Pinger {
            interval,
            timeout,
            timer: Box::pin(sleep(interval)),
            last_frame: Instant::now(),
            is_waiting: false,
        }
    }

    /// Notes that the client has sent something. Its response to the ping may be far behind.
    pub(crate) fn heard(&mut self) {
        self.last_frame = Instant::now();
        self.is_waiting = false;
    }

    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<Due> {
        while self.timer.as_mut().poll(context).is_ready() {
            if self.is_waiting {
                return Poll::Ready(Due::End);
            }
            let next = self.last_frame + self.interval;
            if next <= Instant::now() {
                self.is_waiting = true;
                self.timer.as_mut().reset(Instant::now() + self.timeout);
                return Poll::Ready(Due::Ping);
            }
            self.timer.as_mut().reset(next);
        }
        Poll::Pending
    }
}
