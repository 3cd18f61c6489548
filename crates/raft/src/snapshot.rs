//! Sends whole snapshots in chunks to a member that needs one, which writes them straight into a new state.
//!
//! ```text
//!  header (vote, position, ID) │ chunk │ chunk │ … ✗       the connection breaks
//!  SnapshotOffset(ID) ─► the bytes that have arrived
//!  header (…, offset) │ chunk │ … │ CRC-32C of all chunks
//! ```
//! The application makes the content when it is needed. The sender keeps it, and its last chunks, for
//! [`RESUME_WAIT`] after a break. The receiver keeps its part a little longer. A transfer starts again with a
//! new snapshot if the leader changes, either process restarts, or the application finds a wrong byte.

pub(crate) mod feed;
pub(crate) mod intake;
pub(crate) mod pace;
mod receive;
mod send;

use std::time::Duration;

use crate::adapter::type_config::{CommittedLeaderId, Membership};
use crate::state_machine::{Loaded, SnapshotSource};
pub(crate) use receive::Receiver;
pub(crate) use send::send;

/// Time for which the sender tries to reach the receiver after a break.
pub const RESUME_WAIT: Duration = Duration::from_secs(60);

/// Returns the number that all streams of a new transfer share.
pub fn new_transfer_id() -> u64 {
    rand::random_range(1..=u64::MAX)
}

/// openraft's snapshot with kvd's content.
pub(crate) type Snapshot = openraft::Snapshot<CommittedLeaderId, Membership, SnapshotData>;

/// The content of a snapshot, besides its position.
pub(crate) enum SnapshotData {
    /// No content, because openraft only asks for the position. The state is read when a member
    /// needs it.
    PositionOnly,
    /// A view of this member's state, to be sent.
    Source(Box<dyn SnapshotSource>),
    /// A peer's state, to be installed.
    Received(Loaded),
}
