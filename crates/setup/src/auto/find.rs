//! Finds members by asking every address of `--discovery-dns` for its identity.
//!
//! With `--autopilot-find-peers` members reach each other this way, in networks where a member has no DNS
//! name, such as a Docker Swarm task. The host of a peer URL is then only a label.
//!
//! A result is cached for [`FOUND_TTL`], so a member that moves is found at its new address. If another
//! process took over the old address in the meantime, the transport notices the wrong member. The
//! last known address is asked as well, because DNS no longer lists a member that is stopping.

use std::collections::HashMap;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use kvd_autopilot::bootstrap::PeerIdentity;
use kvd_autopilot::discovery::Source;
use kvd_net::tls::{PeerAddress, PeerDialer, PeerFinder};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::exchange;
use super::lookup;
use crate::request::Request;
use crate::settings::Settings;

/// How long a member's address is cached.
const FOUND_TTL: Duration = Duration::from_secs(1);
/// How long a failed search is cached.
const NOT_FOUND_TTL: Duration = Duration::from_millis(500);
/// How long to wait for a peer's response. The election timeout is used instead if it is longer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns the port and scheme of this member's first peer URL. All members are assumed to use the same port
/// and scheme.
pub fn own_port_and_scheme(settings: &Settings) -> (u16, &'static str) {
    let first_url = settings.advertise_peer_urls.first();
    let port = first_url.and_then(|url| url.host_and_port()?.1.parse().ok());
    let is_tls = first_url.is_some_and(|url| url.scheme().is_tls());
    // The default port is never used, because autopilot's settings require a peer URL with a port.
    (port.unwrap_or_default(), if is_tls { "https" } else { "http" })
}

/// Builds a peer address from a socket address and the host name that resolved to it.
pub fn peer_address(address: SocketAddr, host: &str, scheme: &str) -> PeerAddress {
    let port = address.port();
    // Strip the trailing dot of an absolute name, which only the resolver needs.
    let host = host.strip_suffix('.').unwrap_or(host);
    let url = if host.contains(':') {
        format!("{scheme}://[{host}]:{port}")
    } else {
        format!("{scheme}://{host}:{port}")
    };
    PeerAddress { address, url }
}

/// Asks the process at an address for its identity.
///
/// Fails if no valid response arrives within `timeout`.
pub async fn fetch_identity(
    dialer: &PeerDialer,
    peer: &PeerAddress,
    timeout: Duration,
) -> Result<PeerIdentity, String> {
    let request = Request::get(&peer.url, "/autopilot/identity");
    exchange::json(dialer.dial_address(peer), request, timeout).await
}

/// Maps peer URLs to addresses by asking every discovered address for its identity.
pub struct Finder {
    dialer: PeerDialer,
    sources: Vec<Source>,
    port: u16,
    scheme: &'static str,
    token: String,
    response_timeout: Duration,
    /// The results of searches by peer URL. `None` means that the member was not found.
    recent_results: Mutex<HashMap<String, (Instant, Option<PeerAddress>)>>,
    /// The last known address for each peer URL. DNS drops a member as soon as it begins to shut down, but
    /// the member remains a voter, and must stay reachable, until it has left the cluster.
    last_known: Mutex<HashMap<String, PeerAddress>>,
    /// Only one search runs at a time. Others wait and use its results.
    search_lock: tokio::sync::Mutex<()>,
}

impl fmt::Debug for Finder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Finder").finish_non_exhaustive()
    }
}

impl Finder {
    /// Creates a finder, or returns `None` without `--autopilot-find-peers`.
    pub fn of(settings: &Settings, dialer: PeerDialer) -> Option<Arc<dyn PeerFinder>> {
        let auto = settings.autopilot.as_ref().filter(|auto| auto.find_peers)?;
        let (port, scheme) = own_port_and_scheme(settings);
        Some(Arc::new(Finder {
            dialer,
            sources: auto.discovery.clone(),
            port,
            scheme,
            token: settings.member.initial_cluster_token.clone(),
            response_timeout: RESPONSE_TIMEOUT.max(settings.member.election_timeout),
            recent_results: Mutex::default(),
            last_known: Mutex::default(),
            search_lock: tokio::sync::Mutex::new(()),
        }))
    }

    /// Returns the cached result for `url`, or `None` if there is none or it has expired.
    fn cached_result(&self, url: &str) -> Option<Option<PeerAddress>> {
        let recent_results = self.recent_results.lock();
        let (cached_at, peer) = recent_results.get(url)?;
        let ttl = if peer.is_some() { FOUND_TTL } else { NOT_FOUND_TTL };
        (cached_at.elapsed() < ttl).then(|| peer.clone())
    }

    /// Asks all addresses until one has the peer URL `url`. Caches the address of every member that answers
    /// meanwhile.
    async fn search(&self, url: &str) -> Option<PeerAddress> {
        let addresses = lookup::lookup(&self.sources, self.port).await;
        let mut peers: Vec<PeerAddress> = addresses
            .hosts
            .iter()
            .map(|(address, host)| peer_address(*address, host, self.scheme))
            .collect();
        let last_known = self.last_known.lock().get(url).cloned();
        let unlisted_peer =
            last_known.filter(|last_known| peers.iter().all(|it| it.address != last_known.address));
        peers.extend(unlisted_peer);
        let mut requests: FuturesUnordered<_> = peers
            .into_iter()
            .map(|peer| async move {
                (fetch_identity(&self.dialer, &peer, self.response_timeout).await, peer)
            })
            .collect();
        while let Some((response, peer)) = requests.next().await {
            let Ok(response) = response else { continue };
            if response.token != self.token {
                continue;
            }
            let is_match = response.peer_urls.iter().any(|peer_url| peer_url == url);
            let mut recent_results = self.recent_results.lock();
            let mut last_known = self.last_known.lock();
            for peer_url in response.peer_urls {
                last_known.insert(peer_url.clone(), peer.clone());
                recent_results.insert(peer_url, (Instant::now(), Some(peer.clone())));
            }
            if is_match {
                return Some(peer);
            }
        }
        let mut recent_results = self.recent_results.lock();
        recent_results.retain(|_, (cached_at, _)| cached_at.elapsed() < FOUND_TTL);
        recent_results.insert(url.to_owned(), (Instant::now(), None));
        None
    }
}

impl PeerFinder for Finder {
    fn find(&self, url: String) -> BoxFuture<'_, io::Result<PeerAddress>> {
        Box::pin(async move {
            let peer = match self.cached_result(&url) {
                Some(peer) => peer,
                None => {
                    let _guard = self.search_lock.lock().await;
                    match self.cached_result(&url) {
                        Some(peer) => peer,
                        None => self.search(&url).await,
                    }
                }
            };
            peer.ok_or_else(|| {
                let sources: Vec<String> = self.sources.iter().map(Source::to_string).collect();
                let why = format!(
                    "no member at {} has this peer URL: check --discovery-dns, and that the \
                    member is running",
                    sources.join(", ")
                );
                io::Error::new(io::ErrorKind::NotFound, why)
            })
        })
    }
}
