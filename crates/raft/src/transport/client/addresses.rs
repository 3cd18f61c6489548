//! Learns where an unreachable peer may be, from its own calls and from the members that reach it. The
//! addresses become [hints](crate::transport::hints).

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use super::{Peer, Peers};

impl Peers {
    /// Returns the verified address of each connected peer, for the reply to a probe from `caller`. A
    /// loopback address would lead a caller on another host to itself, so only a local caller gets it.
    pub(crate) fn verified_addresses(&self, caller: Option<SocketAddr>) -> HashMap<u64, String> {
        let is_local = caller.is_some_and(|caller| caller.ip().to_canonical().is_loopback());
        let by_id = self.by_id.lock();
        by_id
            .values()
            .filter(|peer| peer.is_connected())
            .filter_map(|peer| Some((peer.id.0, peer.addresses.lock().verified_ip()?)))
            .filter(|(_, ip)| is_local || !ip.is_loopback())
            .map(|(id, ip)| (id, ip.to_string()))
            .collect()
    }

    /// Gives `peer`, if it is unreachable, the addresses that the other members listed for it in their last
    /// replies to a probe. A reply still counts after its sender has stopped, which is when it matters most.
    pub(crate) fn collect_reported_addresses(&self, peer: &Peer) {
        let mut reported = Vec::new();
        if !peer.is_connected() {
            reported.extend(self.by_id.lock().values().filter_map(|other| other.address_of(peer)));
        }
        peer.addresses.lock().reported = reported;
    }
}

impl Peer {
    /// Remembers the source address of a call from this peer, as one more address to dial. Ignored while the
    /// peer is reachable, because a caller at another address could then only be a second copy of that
    /// member.
    pub(crate) fn note_caller(&self, address: SocketAddr) {
        if !self.is_connected() {
            self.addresses.lock().caller = Some(address.ip().to_canonical());
        }
    }

    /// Returns the address that this peer last reported for `other`, or `None` if it reported no valid one.
    fn address_of(&self, other: &Peer) -> Option<IpAddr> {
        self.report.lock().as_ref()?.peer_addresses.get(&other.id.0)?.parse().ok()
    }
}
