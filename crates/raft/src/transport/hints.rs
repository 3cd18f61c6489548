//! Remembers the addresses of a peer, because name servers give the old address of a pod for a while.
//!
//! A connection to a name tries these in order:
//!
//! 1. the *proven* address, at which the peer has last accepted a probe;
//! 2. the addresses of the name;
//! 3. the address from which the peer has called while it was unreachable. It may be that of a proxy, so only
//!    the connection of the probes tries it.
//!
//! Another process may have taken any of them. So the probes try an address last if it has accepted their
//! last connection and no probe. URLs with an IP address get no hints.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;

/// The addresses of one peer, which its channels share.
#[derive(Debug, Default)]
pub(crate) struct PeerAddresses {
    /// With the `host:port` that it stands for.
    proven: Option<(String, SocketAddr)>,
    /// The last connection of the probes, until one is accepted.
    unproven: Option<(String, SocketAddr)>,
    pub(super) caller: Option<IpAddr>,
}

impl PeerAddresses {
    /// Notes an accepted probe. Returns the proven address if it replaces another one.
    pub(super) fn prove(&mut self) -> Option<SocketAddr> {
        self.caller = None;
        let (name, address) = self.unproven.take()?;
        let (_, before) = self.proven.replace((name, address))?;
        (address != before).then_some(address)
    }
}

/// The addresses that one channel tries beside those of a name. The default has none.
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

    pub(super) fn proven(&self, name: &str) -> Option<SocketAddr> {
        let (proven_name, address) = self.peer.lock().proven.clone()?;
        (proven_name == name).then_some(address)
    }

    /// Returns the address to try last.
    pub(super) fn suspect(&self) -> Option<SocketAddr> {
        let address = self.peer.lock().unproven.as_ref()?.1;
        self.is_for_probes.then_some(address)
    }

    /// Returns the address of the peer's last call, once.
    pub(super) fn take_caller(&self) -> Option<IpAddr> {
        self.peer.lock().caller.take_if(|_| self.is_for_probes)
    }

    pub(super) fn note_connection(&self, name: &str, address: SocketAddr) {
        *self.connected.lock() = Some(address);
        if self.is_for_probes {
            self.peer.lock().unproven = Some((name.to_owned(), address));
        }
    }

    /// Returns the address of the channel's connection, or `None` if it was not made by a name.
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
        peer.lock().prove();
        assert_eq!(dial(false).await, new);
        drop(moved);
        assert_eq!(dial(false).await, stale);
    }
}
