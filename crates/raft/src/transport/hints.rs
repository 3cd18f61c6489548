//! Remembers the addresses of a peer, because DNS keeps returning a pod's old address for a while.
//!
//! A connection to a host name tries these in order:
//!
//! 1. the *verified* address, at which the peer last accepted a probe;
//! 2. the addresses that the name resolves to;
//! 3. the addresses that other members have verified, and list in their replies to probes. Two restarted pods
//!    find each other this way, although DNS tells each the other's old address;
//! 4. the address from which the peer called, which may be a proxy's.
//!
//! The last two are kept only while the peer is unreachable. Only the control connection tries them, because
//! its probes show whether the right member is there. TLS always checks the name in the URL.
//!
//! Another process may have taken over any of these addresses. So the control connection tries those last
//! that accepted a connection but no probe, and takes them in turn. URLs with an IP address get no hints.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;

/// Maximum number of addresses that are remembered as [suspects](Hints::suspects).
const SUSPECTS_MAX: usize = 32;

/// The network addresses at which one peer was last seen. All connections to that peer share them.
#[derive(Debug, Default)]
pub(crate) struct PeerAddresses {
    /// The `host:port` from the peer's URL, and the address at which the peer last accepted a probe.
    verified: Option<(String, SocketAddr)>,
    /// The `host:port` and IP address of each connection for heartbeats and probes since the last successful
    /// probe, the latest one last.
    unverified: Vec<(String, SocketAddr)>,
    /// The addresses at which other members reach the peer.
    pub(super) reported: Vec<IpAddr>,
    pub(super) caller: Option<IpAddr>,
}

impl PeerAddresses {
    pub(super) fn verified_ip(&self) -> Option<IpAddr> {
        Some(self.verified.as_ref()?.1.ip())
    }

    /// After a successful probe, remembers the address of the connection that carried it as the peer's
    /// verified address. Returns that address if it differs from the previous one, which means that the peer
    /// has moved.
    pub(super) fn mark_verified(&mut self) -> Option<SocketAddr> {
        self.reported.clear();
        self.caller = None;
        let (name, address) = std::mem::take(&mut self.unverified).pop()?;
        let (_, before) = self.verified.replace((name, address))?;
        (address != before).then_some(address)
    }
}

/// Remembered addresses that a channel dials in addition to the results of DNS. The default value has none.
#[derive(Clone, Debug, Default)]
pub struct Hints {
    peer: Arc<Mutex<PeerAddresses>>,
    is_for_probes: bool,
    connected: Arc<Mutex<Option<SocketAddr>>>,
}

impl Hints {
    pub(super) fn new(peer: &Arc<Mutex<PeerAddresses>>, is_for_probes: bool) -> Hints {
        Hints { peer: Arc::clone(peer), is_for_probes, connected: Arc::default() }
    }

    pub(super) fn verified(&self, name: &str) -> Option<SocketAddr> {
        let (verified_name, address) = self.peer.lock().verified.clone()?;
        (verified_name == name).then_some(address)
    }

    /// Returns the addresses that have accepted a connection but no probe, the latest one last. They should
    /// be dialled last, and in this order, because other processes may be listening there. Returns none
    /// unless this channel carries the probes.
    pub(super) fn suspects(&self) -> Vec<SocketAddr> {
        if !self.is_for_probes {
            return Vec::new();
        }
        self.peer.lock().unverified.iter().map(|(_, address)| *address).collect()
    }

    /// Returns the addresses that other members report, and then the one from which the peer last called,
    /// which it forgets. Returns none unless this channel carries the probes.
    pub(super) fn take_candidates(&self) -> Vec<IpAddr> {
        if !self.is_for_probes {
            return Vec::new();
        }
        let peer = &mut *self.peer.lock();
        peer.reported.iter().copied().chain(peer.caller.take()).collect()
    }

    pub(super) fn note_connection(&self, name: &str, address: SocketAddr) {
        *self.connected.lock() = Some(address);
        if self.is_for_probes {
            let unverified = &mut self.peer.lock().unverified;
            unverified.retain(|(_, other)| *other != address);
            if unverified.len() >= SUSPECTS_MAX {
                unverified.remove(0);
            }
            unverified.push((name.to_owned(), address));
        }
    }

    /// Returns the address that the channel is connected to, or `None` if it has not connected through a host
    /// name.
    pub(super) fn connected(&self) -> Option<SocketAddr> {
        *self.connected.lock()
    }

    pub(super) fn forget_connection(&self) {
        *self.connected.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use kvd_base::ids::MemberId;
    use tokio::net::TcpListener;

    use super::*;
    use crate::{Dialer, PlainDialer};

    #[tokio::test]
    async fn all_channels_follow_the_address_that_the_probes_have_proven() {
        let stranger = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let stale = stranger.local_addr().expect("bound");
        let moved = TcpListener::bind(("127.0.0.2", stale.port())).await.expect("bind");
        let new = moved.local_addr().expect("bound");
        let peer = Arc::default();
        let dial = async |is_for_probes| {
            let hints = Hints::new(&peer, is_for_probes);
            let urls = vec![format!("http://localhost:{}", new.port())];
            PlainDialer.dial_with(MemberId(1), urls, hints.clone()).await.expect("a connection");
            hints.connected().expect("an address")
        };
        assert_eq!(dial(true).await, stale);
        peer.lock().caller = Some(new.ip());
        assert_eq!(dial(true).await, new, "the stranger has proven nothing");
        assert_eq!(dial(false).await, stale);
        peer.lock().mark_verified();
        assert_eq!(dial(false).await, new);
        drop(moved);
        assert_eq!(dial(false).await, stale);
    }

    #[tokio::test]
    async fn only_probes_try_a_reported_address_and_they_try_it_between_dns_and_the_caller() {
        let named = TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let port = named.local_addr().expect("bound").port();
        let [reported, caller] = [2, 3].map(|host| IpAddr::from([127, 0, 0, host]));
        let at_reported = TcpListener::bind((reported, port)).await.expect("bind");
        let _at_caller = TcpListener::bind((caller, port)).await.expect("bind");
        let dial = async |is_for_probes| {
            let peer = PeerAddresses {
                reported: vec![reported],
                caller: Some(caller),
                ..PeerAddresses::default()
            };
            let hints = Hints::new(&Arc::new(Mutex::new(peer)), is_for_probes);
            let urls = vec![format!("http://localhost:{port}")];
            PlainDialer.dial_with(MemberId(1), urls, hints.clone()).await.ok()?;
            Some(hints.connected()?.ip())
        };
        assert_eq!(dial(true).await, Some(IpAddr::from([127, 0, 0, 1])));
        drop(named);
        assert_eq!(dial(true).await, Some(reported));
        assert_eq!(dial(false).await, None);
        drop(at_reported);
        assert_eq!(dial(true).await, Some(caller));
    }

    #[tokio::test]
    async fn a_refusal_at_a_reported_address_does_not_look_like_an_exit() {
        let reported = vec![IpAddr::from([127, 0, 0, 2])];
        let peer = PeerAddresses { reported, ..PeerAddresses::default() };
        let hints = Hints::new(&Arc::new(Mutex::new(peer)), true);
        // The empty label makes the lookup fail without a name server.
        let urls = vec!["http://no..name:1".to_owned()];
        let error = PlainDialer.dial_with(MemberId(1), urls, hints).await.err().expect("an error");
        assert_ne!(error.kind(), std::io::ErrorKind::ConnectionRefused, "{error}");
    }
}
