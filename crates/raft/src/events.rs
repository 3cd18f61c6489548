//! Hooks for metrics: events of consensus and the transport.

use std::time::Duration;

use kvd_api::refusal::PeerRefusal;
use kvd_base::ids::MemberId;

/// Receives events. Every method does nothing by default. Implementations must be quick, because
/// they run on the threads that write the log and talk to peers.
pub trait Events: kvd_wal::Events {
    /// A message left for a peer.
    fn peer_sent(&self, _to: MemberId, _bytes: u64) {}
    /// A message came from a peer.
    fn peer_received(&self, _from: MemberId, _bytes: u64) {}
    /// A peer answered an append or a heartbeat.
    fn peer_round_trip(&self, _to: MemberId, _took: Duration) {}
    /// A peer could not be reached, or a message to it failed.
    fn peer_failed(&self, _to: MemberId) {}
    /// A probe of a peer has ended. `refusal` is set if the peer has refused this member.
    fn peer_probed(&self, _to: MemberId, _refusal: Option<PeerRefusal>) {}
    /// A peer became reachable.
    fn peer_connected(&self, _to: MemberId) {}
    /// A peer became unreachable.
    fn peer_disconnected(&self, _to: MemberId) {}
    /// A peer was removed from the cluster.
    fn peer_gone(&self, _to: MemberId) {}
    /// This member begins to send a snapshot to a peer.
    fn snapshot_sending(&self, _to: MemberId) {}
    /// The snapshot was sent, or the transfer failed.
    fn snapshot_sent(&self, _to: MemberId, _took: Duration, _ok: bool) {}
    /// Progress of a snapshot that is being sent: the bytes so far, and about how many there are in
    /// all.
    fn snapshot_sent_bytes(&self, _to: MemberId, _bytes: u64, _of_about: u64) {}
    /// Progress of a snapshot that is being received: the bytes so far, and about how many there
    /// are in all.
    fn snapshot_received_bytes(&self, _from: MemberId, _bytes: u64, _of_about: u64) {}
    /// This member begins to receive a snapshot from a peer.
    fn snapshot_receiving(&self, _from: MemberId) {}
    /// The snapshot was received, or the transfer failed.
    fn snapshot_received(&self, _from: MemberId, _took: Duration, _ok: bool) {}
    /// The installation of a received snapshot begins, or has ended.
    fn snapshot_installing(&self, _begins: bool) {}
    /// The leader that this member knows has changed. `None`: there is no leader.
    fn leader_changed(&self, _leader: Option<MemberId>) {}
    /// Proposals failed: they were not appended, or this member could not learn their outcome.
    fn proposals_failed(&self, _count: u64) {}
}

/// Ignores every event.
#[derive(Debug, Clone, Copy, Default)]
pub struct NoEvents;

impl kvd_wal::Events for NoEvents {}
impl Events for NoEvents {}
