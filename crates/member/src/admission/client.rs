//! Identifies clients and their connections for fair queuing.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;

use kvd_api::call::PeerInfo;

/// Identifies a client and one of its connections. The default value stands for the member itself and for
/// requests of unknown origin.
///
/// It holds hashes, so it is cheap to create and copy. Two clients whose hashes collide count as one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct ClientId {
    pub(super) client: u64,
    pub(super) connection: u64,
}

impl ClientId {
    /// Identifies the client by `user`, else by its certificate's common name, else by its IP address.
    #[inline]
    pub fn new(user: Option<&str>, peer: &PeerInfo) -> ClientId {
        let hasher = BuildHasherDefault::<DefaultHasher>::new();
        let address = match peer.address.map(|address| address.ip().to_canonical()) {
            Some(IpAddr::V4(ip)) => ip.to_bits().into(),
            other => hasher.hash_one(other),
        };
        let port = peer.address.map_or(peer.serial, |it| it.port().into());
        let name = user.or(peer.common_name.as_deref()).filter(|name| !name.is_empty());
        ClientId {
            client: name.map_or(address, |name| hasher.hash_one(name)),
            connection: (address << 16) ^ u64::from(port),
        }
    }

    /// Returns an ID that stands for all connections of this client together.
    pub(crate) fn whole(self) -> ClientId {
        ClientId { connection: u64::MAX, ..self }
    }

    #[cfg(test)]
    pub(crate) fn of(client: u64, connection: u64) -> ClientId {
        ClientId { client, connection }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(user: Option<&str>, certificate: Option<&str>, address: &str) -> ClientId {
        let peer = PeerInfo {
            address: address.parse().ok(),
            common_name: certificate.map(Into::into),
            ..PeerInfo::default()
        };
        ClientId::new(user, &peer)
    }

    #[test]
    fn the_connections_of_a_unix_socket_are_those_of_one_client() {
        let [one, other] =
            [(); 2].map(|()| ClientId::new(None, &PeerInfo::for_new_connection(None)));
        assert!(one != other && one.whole() == other.whole());
    }

    #[test]
    fn a_client_is_a_user_or_a_certificate_or_an_address() {
        let here = "10.0.0.1:1";
        let also_here = "10.0.0.1:2";
        let there = "10.0.0.2:1";
        for (one, other, is_same) in [
            (id(None, None, here), id(None, None, also_here), true),
            (id(None, None, here), id(None, None, there), false),
            (id(None, Some("a"), here), id(None, Some("a"), there), true),
            (id(None, Some("a"), here), id(None, Some("b"), here), false),
            (id(Some(""), None, here), id(Some(""), None, there), false),
            (id(None, Some(""), here), id(None, Some(""), there), false),
            (id(Some("u"), Some("a"), here), id(Some("u"), None, there), true),
            (id(Some("u"), Some("a"), here), id(Some("v"), Some("a"), here), false),
        ] {
            assert_ne!(one, other);
            assert_eq!(one.whole() == other.whole(), is_same, "{one:?} {other:?}");
        }
    }
}
