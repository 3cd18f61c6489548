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

/// Batches the lease renewals that the leader must send to a quorum.
pub(crate) struct LeaseLink {
    /// Runs the requests to peers, which continue after their caller has stopped waiting.
    runtime: Handle,
    waiting: Mutex<PendingRenewals>,
}

/// Renewals that wait to be recorded by a quorum. They are sent in one request per peer.
#[derive(Default)]
pub(crate) struct PendingRenewals {
    /// The highest term in which any of these renewals was made.
    pub(crate) term: Term,
    pub(crate) ids: Vec<i64>,
    /// Each caller is told whether a quorum has recorded the renewals.
    pub(crate) callers: Vec<oneshot::Sender<bool>>,
    /// True while a task is sending batches, so that no second task is started.
    pub(crate) is_running: bool,
}

impl LeaseLink {
    /// Must be called on the runtime that is to run the requests to peers.
    pub(crate) fn new() -> LeaseLink {
        LeaseLink { runtime: Handle::current(), waiting: Mutex::default() }
    }

    pub(crate) fn runtime(&self) -> &Handle {
        &self.runtime
    }

    pub(crate) fn waiting(&self) -> MutexGuard<'_, PendingRenewals> {
        self.waiting.lock()
    }
}
