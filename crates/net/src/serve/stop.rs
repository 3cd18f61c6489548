//! The signals that close a connection, gracefully or at once.

use tokio_util::sync::CancellationToken;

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
