//! Streams snapshots in chunks to a member that needs one, which writes them directly into a new state.
//!
//! ```text
//!  header (vote, position, ID) │ chunk │ chunk │ … ✗       the connection breaks
//!  SnapshotOffset(ID) ─► the bytes that have arrived
//!  header (…, offset) │ chunk │ … │ CRC-32C of all chunks
//! ```
//! The application generates the content on demand. After a connection breaks, the sender keeps the source
//! and its most recent chunks for [`RESUME_WAIT`], and the receiver keeps its partial state for longer. A
//! transfer restarts with a new snapshot if the leader changes, either process restarts, or the application
//! detects corruption.

pub(crate) mod feed;
pub(crate) mod intake;
pub(crate) mod progress;
mod receive;
mod send;

use std::time::Duration;

use crate::adapter::type_config::{CommittedLeaderId, Membership};
use crate::state_machine::{Loaded, SnapshotSource};
pub(crate) use receive::Receiver;
pub(crate) use send::send;

/// How long the sender waits for an interrupted snapshot transfer to resume.
pub const RESUME_WAIT: Duration = Duration::from_secs(60);

/// Returns a random non-zero ID for a snapshot transfer. After a broken connection, the ID identifies the
/// transfer to resume.
pub fn new_transfer_id() -> u64 {
    rand::random_range(1..=u64::MAX)
}

/// openraft's snapshot type, which pairs a log position with [`SnapshotData`].
pub(crate) type Snapshot = openraft::Snapshot<CommittedLeaderId, Membership, SnapshotData>;

/// The state machine data in a snapshot, as opposed to its metadata (the last log ID and the membership).
pub(crate) enum SnapshotData {
    /// No data, because openraft needs only the snapshot's last log ID and membership. The state is read only
    /// when a peer needs it.
    PositionOnly,
    /// A view of this member's state, to be sent.
    Source(Box<dyn SnapshotSource>),
    /// A peer's state, to be installed.
    Received(Loaded),
}
