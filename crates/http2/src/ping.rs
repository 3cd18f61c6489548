//! Keepalive: pings an idle client to detect a dead connection.

use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

/// Decides when to ping the client and when to give up on it.
pub(crate) struct Pinger {
    interval: Duration,
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    last_activity: Instant,
    is_ping_outstanding: bool,
}

/// The action that is due when the keepalive timer fires.
pub(crate) enum KeepaliveAction {
    /// Send a ping.
    Ping,
    /// Close the connection, because the ping has timed out.
    Close,
}

impl Pinger {
    pub(crate) fn new(interval: Duration, timeout: Duration) -> Pinger {
        Pinger {
            interval,
            timeout,
            timer: Box::pin(sleep(interval)),
            last_activity: Instant::now(),
            is_ping_outstanding: false,
        }
    }

    /// Records that bytes have arrived. Any bytes count as proof of life, because the ping's acknowledgement
    /// may be queued behind a large upload.
    pub(crate) fn record_activity(&mut self) {
        self.last_activity = Instant::now();
        self.is_ping_outstanding = false;
    }

    pub(crate) fn poll(&mut self, context: &mut Context<'_>) -> Poll<KeepaliveAction> {
        while self.timer.as_mut().poll(context).is_ready() {
            if self.is_ping_outstanding {
                return Poll::Ready(KeepaliveAction::Close);
            }
            let next_ping_at = self.last_activity + self.interval;
            if next_ping_at <= Instant::now() {
                self.is_ping_outstanding = true;
                self.timer.as_mut().reset(Instant::now() + self.timeout);
                return Poll::Ready(KeepaliveAction::Ping);
            }
            self.timer.as_mut().reset(next_ping_at);
        }
        Poll::Pending
    }
}
