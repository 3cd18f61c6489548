//! The end of a connection.

use tokio_util::sync::CancellationToken;

/// The signals that end a connection.
#[derive(Clone, Debug, Default)]
pub(super) struct Stop {
    /// Requests in flight are finished, and no others are taken.
    pub(super) drain: CancellationToken,
    /// The connection ends at once.
    pub(super) cut: CancellationToken,
}

impl Stop {
    /// Returns the signals for one connection. Each poll of a connection locks its signals, so
    /// connections do not share them.
    pub(super) fn child(&self) -> Stop {
        Stop { drain: self.drain.child_token(), cut: self.cut.child_token() }
    }
}
