//! Sends whole snapshots in chunks to a member that needs one, and receives them into a file.
//!
//! ```text
//!  header (vote, position, ID) │ chunk │ chunk │ … ✗       the connection breaks
//!  SnapshotOffset(ID) ─► the bytes that have arrived
//!  header (…, offset) │ chunk │ … │ CRC-32C of all chunks
//! ```
//! The application makes the content when it is needed. The sender keeps it, and its last chunks, for
//! [`RESUME_WAIT`] after a break. The receiver keeps its file a little longer. A transfer starts again with a
//! new snapshot if the leader changes, either process restarts, or the checksum is wrong.

mod receive;
mod send;

use std::time::Duration;

use crate::state_machine::SnapshotSource;
use crate::type_config::{CommittedLeaderId, PeerNode};
pub(crate) use receive::{ReceivedFile, Receiver};
pub(crate) use send::send;

/// Time for which the sender tries to reach the receiver after a break.
const RESUME_WAIT: Duration = Duration::from_secs(60);

/// openraft's snapshot with kvd's content.
pub(crate) type Snapshot = openraft::Snapshot<CommittedLeaderId, u64, PeerNode, SnapshotData>;

/// The content of a snapshot, besides its position.
pub(crate) enum SnapshotData {
    /// No content, because openraft only asks for the position. The state is read when a member
    /// needs it.
    PositionOnly,
    /// A view of this member's state, to be sent.
    Source(Box<dyn SnapshotSource>),
    /// A peer's state, to be installed.
    Received(ReceivedFile),
}
