//! Connects to the URLs of peers.
//!
//! A peer is identified by its URLs, never by its address, because in Kubernetes a member comes back under
//! the same name with a different address. So names are resolved for every attempt ([`lookup`]), and
//! [`Hints`] cover the time during which DNS is stale.

use std::collections::VecDeque;
use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvd_base::ids::MemberId;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::hints::Hints;
use super::lookup;
use crate::error::{Error, Result};

/// Time limit for one attempt to connect.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long one connection attempt runs before the next address is dialled in parallel.
const HEAD_START: Duration = Duration::from_millis(150);

pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Connection for T {}

pub type Dialing = Pin<Box<dyn Future<Output = io::Result<Box<dyn Connection>>> + Send>>;

/// Connects to peers. The server's dialer speaks TLS, and the tests' dialer can cut connections.
pub trait Dialer: Send + Sync + 'static {
    /// Connects to member `to`, trying its URLs in order. Called for every new connection. `to` is
    /// [`MemberId::NONE`] if the peer's ID is unknown.
    fn dial(&self, to: MemberId, urls: Vec<String>) -> Dialing;

    /// Like [`Dialer::dial`], but may also try the remembered addresses in `hints`.
    fn dial_with(&self, to: MemberId, urls: Vec<String>, _hints: Hints) -> Dialing {
        self.dial(to, urls)
    }

    /// Returns a number that grows when requests should use new connections, for example because
    /// the certificate was replaced. Requests in flight on the old connections can finish.
    fn generation(&self) -> u64 {
        0
    }
}

impl fmt::Debug for dyn Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").finish_non_exhaustive()
    }
}

/// Connects without TLS: `http://host:port` or `unix://path`.
#[derive(Debug, Clone, Copy, Default)]
pub struct PlainDialer;

impl PlainDialer {
    /// Connects to one URL. Errors omit the URL, so that a TLS dialer can report its own instead.
    pub fn connect(url: String, hints: Hints) -> Dialing {
        Box::pin(async move { connect(&url, &hints).await })
    }
}

impl Dialer for PlainDialer {
    fn dial(&self, to: MemberId, urls: Vec<String>) -> Dialing {
        self.dial_with(to, urls, Hints::default())
    }

    fn dial_with(&self, _to: MemberId, urls: Vec<String>, hints: Hints) -> Dialing {
        Box::pin(async move {
            let mut last =
                io::Error::new(io::ErrorKind::InvalidInput, "the member has no peer URL");
            for url in &urls {
                match connect(url, &hints).await {
                    Ok(connection) => return Ok(connection),
                    Err(error) => last = io::Error::new(error.kind(), format!("{url}: {error}")),
                }
            }
            Err(last)
        })
    }
}

async fn connect(url: &str, hints: &Hints) -> io::Result<Box<dyn Connection>> {
    let target = parse(url).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    match target {
        Target::Tcp(host_and_port) => Ok(Box::new(connect_tcp(host_and_port, hints).await?)),
        #[cfg(unix)]
        Target::Unix(path) => {
            let connecting = tokio::net::UnixStream::connect(path);
            Ok(Box::new(timeout(CONNECT_TIMEOUT, connecting).await??))
        }
        #[cfg(not(unix))]
        Target::Unix(_) => Err(io::ErrorKind::Unsupported.into()),
    }
}

/// Bytes that may wait unsent in a socket. Pings and small calls queue behind them.
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// Connects to `host:port` with `TCP_NODELAY`.
async fn connect_tcp(host_and_port: &str, hints: &Hints) -> io::Result<TcpStream> {
    let stream = if let Ok(address) = host_and_port.parse() {
        attempt(address).await.1?
    } else {
        let (address, stream) = connect_to_name(host_and_port, hints).await?;
        hints.note_connection(host_and_port, address);
        stream
    };
    stream.set_nodelay(true)?;
    let stream = stream.into_std()?;
    // A sandbox may lack this socket option, and the connection works without it.
    if let Err(error) = kvd_os::limit_unsent(&stream, UNSENT_BYTES_MAX) {
        tracing::debug!(%error, "cannot limit the unsent data of a peer connection");
    }
    TcpStream::from_std(stream)
}

async fn attempt(address: SocketAddr) -> (SocketAddr, io::Result<TcpStream>) {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "the connection timed out");
    (address, stream.unwrap_or_else(|_| Err(timed_out())))
}

/// Dials the addresses remembered in `hints`, and those that `name` resolves to. Attempts are staggered and
/// overlap, because the address of a deleted pod does not respond at all.
///
/// If all attempts fail, the error never comes from a remembered address. Such an address may be outdated,
/// and the caller takes a refused connection to mean that the member's process has exited.
async fn connect_to_name(name: &str, hints: &Hints) -> io::Result<(SocketAddr, TcpStream)> {
    let invalid = || io::Error::new(io::ErrorKind::InvalidInput, "must be HOST:PORT");
    let (host, port) = name.rsplit_once(':').ok_or_else(invalid)?;
    let port = port.parse().map_err(|_| invalid())?;
    let suspects = hints.suspects();
    let verified = hints.verified(name);
    let first = verified.filter(|address| !suspects.contains(address));
    let mut attempts = FuturesUnordered::from_iter(first.map(attempt));
    if let Ok(Some((address, Ok(stream)))) = timeout(HEAD_START, attempts.next()).await {
        return Ok((address, stream));
    }
    let mut last = io::Error::new(io::ErrorKind::NotFound, "the host name has no address");
    let named = look_up(host, port).await.unwrap_or_else(|error| {
        last = error;
        Vec::new()
    });
    let mut addresses = VecDeque::from(named.clone());
    let candidates = hints.take_candidates().into_iter().map(|ip| SocketAddr::new(ip, port));
    for address in candidates.chain(verified) {
        if !addresses.contains(&address) {
            addresses.push_back(address);
        }
    }
    addresses.retain(|it| attempts.is_empty() || Some(*it) != first);
    addresses
        .make_contiguous()
        .sort_by_key(|address| suspects.iter().position(|other| other == address));
    loop {
        attempts.extend(addresses.pop_front().map(attempt));
        tokio::select! {
            ended = attempts.next(), if !attempts.is_empty() => match ended {
                Some((address, Ok(stream))) => return Ok((address, stream)),
                Some((address, Err(error))) if named.contains(&address) => last = error,
                _ => {}
            },
            () = tokio::time::sleep(HEAD_START), if !addresses.is_empty() => {}
            else => return Err(last),
        }
    }
}

/// Resolves `host`, with a timeout. A slow lookup continues in the background, and a later attempt gets its
/// result.
async fn look_up(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    match timeout(lookup::IN_TIME, lookup::addresses(host, port)).await {
        Ok(addresses) => addresses,
        Err(_) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!(
                "looking up {host} takes longer than {:?}: check the name servers",
                lookup::IN_TIME
            ),
        )),
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Target<'a> {
    Tcp(&'a str),
    Unix(&'a str),
}

fn parse(url: &str) -> Result<Target<'_>> {
    let refuse = |why| Err(Error::Unusable(format!("peer URL {url:?}: {why}")));
    let Some((scheme, rest)) = url.split_once("://") else {
        return refuse("it has no scheme");
    };
    match scheme {
        "http" => {
            let authority = rest.trim_end_matches('/');
            match authority.rsplit_once(':') {
                Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => {
                    Ok(Target::Tcp(authority))
                }
                _ => refuse("it needs a host and a port"),
            }
        }
        "unix" if rest.is_empty() => refuse("it has no path"),
        "unix" => Ok(Target::Unix(rest)),
        "https" => refuse("it requires TLS, but this connection is not configured for TLS"),
        _ => refuse("its scheme is not http or unix"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn urls_name_a_tcp_or_a_unix_socket() {
        assert_eq!(parse("http://a.b:2380").unwrap(), Target::Tcp("a.b:2380"));
        assert_eq!(parse("http://[::1]:2380/").unwrap(), Target::Tcp("[::1]:2380"));
        assert_eq!(parse("unix:///run/kvd").unwrap(), Target::Unix("/run/kvd"));
        for wrong in
            ["a:1", "http://a", "http://:1", "http://a:b", "unix://", "https://a:1", "x://a:1"]
        {
            assert!(parse(wrong).is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn a_closed_port_is_refused_at_once_and_names_the_url() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bind");
        let url = format!("http://{}", listener.local_addr().expect("bound"));
        assert!(PlainDialer.dial(MemberId(1), vec![url.clone()]).await.is_ok());
        drop(listener);
        let error = PlainDialer.dial(MemberId(1), vec![url.clone()]).await.err().expect("refused");
        assert!(error.to_string().contains(&url), "{error}");
    }
}
