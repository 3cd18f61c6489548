//! Clients of the other members' `Lessor` service, and renewals that wait for a quorum.

use kvd_api::pb::kvdpeerpb::lessor_client::LessorClient;
use kvd_base::ids::{MemberId, Term};
use kvd_raft::Node;
use kvd_raft::PeerHandle;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::oneshot;

use crate::limits;

/// A client of another member's `Lessor` service.
pub(crate) type Client = LessorClient<PeerHandle>;

/// Returns a client of the member `id`, or `None` if it is not in the cluster.
pub(crate) fn client(node: &Node, id: MemberId) -> Option<Client> {
    let client = LessorClient::new(node.peer(id)?);
    Some(client.max_decoding_message_size(limits::LEASE_REPLY_BYTES_MAX))
}

/// The part of a member's context that requests about leases need.
pub(crate) struct LeaseLink {
    /// Runs questions that go on after their caller has stopped waiting.
    runtime: Handle,
    waiting: Mutex<PendingRenewals>,
}

/// Renewals that wait until a quorum has noted them. One question serves all of them.
#[derive(Default)]
pub(crate) struct PendingRenewals {
    /// The latest term of these renewals.
    pub(crate) term: Term,
    pub(crate) ids: Vec<i64>,
    pub(crate) callers: Vec<oneshot::Sender<Noted>>,
    /// Set while a task asks.
    pub(crate) is_running: bool,
}

/// The answer of a quorum that was asked to note renewals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Noted {
    /// A quorum has noted them.
    Yes,
    /// A later leader has asked, or too few members answer.
    No,
    /// Too many members run a version that notes nothing.
    Unsupported,
}

impl LeaseLink {
    /// Makes a link whose questions run on the current runtime.
    pub(crate) fn new() -> LeaseLink {
        LeaseLink { runtime: Handle::current(), waiting: Mutex::default() }
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    /// Locks the renewals that wait.
    pub(crate) fn waiting(&self) -> MutexGuard<'_, PendingRenewals> {
        self.waiting.lock()
    }
}
