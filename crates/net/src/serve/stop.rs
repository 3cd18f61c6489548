//! The signals that close a connection, gracefully or at once.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

/// Number of steps in a gradual drain. It is prime, so that a regular pattern of short and long-lived
/// connections fills all groups.
const DRAIN_GROUPS: u32 = 101;

/// The signals that end a connection.
#[derive(Clone, Debug, Default)]
pub(super) struct ShutdownSignals {
    /// When cancelled, the connection finishes its requests in flight and accepts no new ones.
    pub(super) drain: CancellationToken,
    /// When cancelled, the connection closes at once.
    pub(super) cut: CancellationToken,
}

impl ShutdownSignals {
    /// Returns child signals for one connection. Polling a token takes its lock, so connections that shared a
    /// token would contend for it.
    pub(super) fn child(&self) -> ShutdownSignals {
        ShutdownSignals { drain: self.drain.child_token(), cut: self.cut.child_token() }
    }
}

/// Assigns a port's connections to groups in turn, so that they can be drained a few at a time.
pub(super) struct DrainGroups {
    groups: Vec<ShutdownSignals>,
    next: AtomicUsize,
}

impl DrainGroups {
    pub(super) fn new(port: &ShutdownSignals) -> DrainGroups {
        let groups = (0..DRAIN_GROUPS).map(|_| port.child()).collect();
        DrainGroups { groups, next: AtomicUsize::new(0) }
    }

    /// Returns the signals for a new connection.
    pub(super) fn join(&self) -> ShutdownSignals {
        self.groups[self.next.fetch_add(1, Ordering::Relaxed) % self.groups.len()].child()
    }

    pub(super) async fn drain_over(&self, period: Duration) {
        let start = Instant::now();
        for (step, group) in (0..).zip(&self.groups) {
            sleep_until(start + period * step / DRAIN_GROUPS).await;
            group.drain.cancel();
        }
    }
}
