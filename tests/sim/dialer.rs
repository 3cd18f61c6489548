//! The addresses of members, and the connections that they open.

use std::sync::Arc;

use anyhow::Result;
use kvd_base::ids::MemberId;
use kvd_client::{Builder, Client};
use kvd_migration::SourceCluster;
use kvd_raft::{Connection, Dialer, Dialing};

use crate::net::{Card, Net, Place, Socket};

/// Offset of the client ports: the place of each is this plus the member's number.
pub const CLIENT_PORTS: Place = 1_000;

/// Returns the peer URL of the member at `place`.
pub fn peer_url(place: Place) -> String {
    format!("http://m{place}:2380")
}

#[derive(Clone)]
pub struct SimDialer {
    from: Place,
    net: Arc<Net>,
    pub card: Arc<Card>,
}

impl SimDialer {
    pub fn start(from: Place, net: &Arc<Net>) -> Result<SimDialer> {
        Ok(SimDialer { from, net: Arc::clone(net), card: Card::start()? })
    }

    /// Connects to one of the `ports` of the member that `url` names.
    async fn connect(self, url: String, ports: Place) -> std::io::Result<Socket> {
        let host = url.strip_prefix("http://m");
        let place: Option<Place> = host.and_then(|host| host.split(':').next()?.parse().ok());
        let port = ports + place.ok_or(std::io::ErrorKind::InvalidInput)?;
        self.net.connect((self.from, port), self.card).await
    }

    /// Returns the cluster of the members at `places`, or `None` if there are none.
    pub fn source_cluster(
        &self,
        places: &[Place],
        is_read_only: bool,
    ) -> Result<Option<SourceCluster>> {
        if places.is_empty() {
            return Ok(None);
        }
        Ok(Some(SourceCluster::new(self.client(places), None, is_read_only)?))
    }

    /// Prepares a client of the members at `places`.
    pub fn client(&self, places: &[Place]) -> Builder {
        let dialer = self.clone();
        Client::builder(places.iter().map(|place| format!("http://m{place}:2379")))
            .connector(move |to| dialer.clone().connect(to.as_str().to_owned(), CLIENT_PORTS))
    }
}

impl Dialer for SimDialer {
    fn dial(&self, _: MemberId, mut urls: Vec<String>) -> Dialing {
        let connecting = self.clone().connect(urls.pop().unwrap_or_default(), 0);
        Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn Connection>) })
    }
}
