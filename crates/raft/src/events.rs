//! Hooks through which consensus and the transport report events for metrics.

use std::time::Duration;

use kvd_api::refusal::PeerRefusal;
use kvd_base::ids::MemberId;

/// Receives events. Every method does nothing by default. Implementations must be quick, because
/// they run on the threads that write the log and talk to peers.
pub trait Events: kvd_wal::Events {
    /// An append request or heartbeat was sent to a peer.
    fn peer_sent(&self, _to: MemberId, _bytes: u64) {}
    /// An append request or heartbeat arrived from a peer.
    fn peer_received(&self, _from: MemberId, _bytes: u64) {}
    /// A peer responded to a probe.
    fn peer_round_trip(&self, _to: MemberId, _took: Duration) {}
    /// A peer responded to a probe, and neither process lagged enough to explain the round trip.
    fn link_measured(&self, _to: MemberId, _took: Duration) {}
    /// A peer responds again after a silence during which both processes kept running.
    fn contact_regained(&self, _to: MemberId) {}
    /// This member did not run for so long that its peers may have given up on it.
    fn paused(&self, _length: Duration) {}
    /// A peer could not be reached, or a message to it failed.
    fn peer_failed(&self, _to: MemberId) {}
    /// A probe of a peer has finished. `refusal` is set if the peer refused this member.
    fn peer_probed(&self, _to: MemberId, _refusal: Option<PeerRefusal>) {}
    fn peer_connected(&self, _to: MemberId) {}
    fn peer_disconnected(&self, _to: MemberId) {}
    /// A peer was removed from the cluster.
    fn peer_gone(&self, _to: MemberId) {}
    /// This member begins to send a snapshot to a peer.
    fn snapshot_sending(&self, _to: MemberId) {}
    /// The snapshot was sent, or the transfer failed.
    fn snapshot_sent(&self, _to: MemberId, _took: Duration, _ok: bool) {}
    /// Progress of an outgoing snapshot: the bytes sent so far, and the estimated total.
    fn snapshot_sent_bytes(&self, _to: MemberId, _bytes: u64, _of_about: u64) {}
    /// Progress of an incoming snapshot: the bytes received so far, and the estimated total.
    fn snapshot_received_bytes(&self, _from: MemberId, _bytes: u64, _of_about: u64) {}
    /// This member begins to receive a snapshot from a peer.
    fn snapshot_receiving(&self, _from: MemberId) {}
    /// The snapshot was received, or the transfer failed.
    fn snapshot_received(&self, _from: MemberId, _took: Duration, _ok: bool) {}
    /// Called with `true` before a received snapshot is installed, and with `false` afterwards.
    fn snapshot_installing(&self, _begins: bool) {}
    /// This member's view of the leader has changed. `None` means that there is no leader.
    fn leader_changed(&self, _leader: Option<MemberId>) {}
    /// Proposals failed: they were not appended, or this member could not learn their outcome.
    fn proposals_failed(&self, _count: u64) {}
}

#[derive(Debug, Clone, Copy, Default)]
pub struct NoEvents;

impl kvd_wal::Events for NoEvents {}
impl Events for NoEvents {}
