//! Finds the local IP address that other hosts are most likely able to reach.

use std::net::{IpAddr, UdpSocket};

/// Returns the source address of the default route, or `None` if there is no route. Prefers IPv4.
///
/// Connecting a UDP socket sends nothing; the kernel only chooses a route. The target is in the
/// range that is reserved for documentation. Source: etcd `pkg/netutil`, `GetDefaultHost`, which
/// reads the routing table.
pub(super) fn default_host() -> Option<IpAddr> {
    source_address_for("0.0.0.0", "192.0.2.1").or_else(|| source_address_for("::", "2001:db8::1"))
}

fn source_address_for(wildcard: &str, target: &str) -> Option<IpAddr> {
    let socket = UdpSocket::bind((wildcard, 0)).ok()?;
    socket.connect((target, 9)).ok()?;
    let address = socket.local_addr().ok()?.ip();
    let is_link_local = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    (!address.is_unspecified() && !address.is_loopback() && !is_link_local).then_some(address)
}
