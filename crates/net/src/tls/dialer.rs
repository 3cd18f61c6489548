//! Connects to other members, using TLS if the URL's scheme requires it.
//!
//! After the TLS files change, a member replaces its peer connections, but only once a probe has shown that
//! new connections work. If another member's certificate has expired, the established connections are the
//! only way to reach it.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_base::clock::unix_seconds;
use kvd_base::ids::MemberId;
use kvd_base::log_limit::LogLimit;
use kvd_base::tasks;
use kvd_base::urls::Url;
use kvd_raft::{Connection, Dialer, Dialing, Hints, PlainDialer};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::failures::TlsFailure;
use super::live::ReloadableTls;
use super::registry::{CloseSignals, OpenConnection, Registration, RemoteEnd};
use super::trust::{explain_certificate_error, reverify_server_chain};

/// Time limit for a handshake with another member.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between test connections to the other members, while those tests succeed.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// Time between test connections to the other members, after a test has failed.
const PROBE_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// The preface of an HTTP/2 client, with an empty SETTINGS frame.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// A member's socket address, and the peer URL whose host its certificate must contain.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// The address to connect to.
    pub address: SocketAddr,
    /// The peer URL, whose host the certificate must contain.
    pub url: String,
}

/// Locates members by their peer URLs.
pub trait PeerFinder: fmt::Debug + Send + Sync {
    /// Returns the current address of the member with the peer URL `url`.
    fn find(&self, url: String) -> BoxFuture<'_, io::Result<PeerAddress>>;
}

/// Connects to members. A member's certificate must contain the host of its URL.
#[derive(Clone, Debug)]
pub struct PeerDialer {
    port_tls: Arc<ReloadableTls>,
    finder: Option<Arc<dyn PeerFinder>>,
}

impl PeerDialer {
    /// Creates a dialer that uses the peer port's TLS configuration.
    pub fn new(port_tls: Arc<ReloadableTls>) -> PeerDialer {
        PeerDialer { port_tls, finder: None }
    }

    /// Locates members with `finder`, in place of DNS.
    pub fn with_finder(self, finder: Option<Arc<dyn PeerFinder>>) -> PeerDialer {
        PeerDialer { finder, ..self }
    }

    /// Connects to `peer.address`, whatever the ID of the member that listens there.
    pub fn dial_address(&self, peer: &PeerAddress) -> Dialing {
        let dialer = self.clone();
        let peer = peer.clone();
        Box::pin(async move {
            dialer
                .connect(MemberId::NONE, &peer.url, Some(peer.address), Hints::default())
                .await
                .map_err(|error| prefix_error_with_url(&peer.url, &error))
        })
    }

    /// Waits until all connected members accept new connections, then marks the latest TLS configuration as
    /// usable. The transport then replaces its old connections.
    async fn probe_and_activate_config(&self) {
        let log_limit = LogLimit::one_a_minute();
        loop {
            let generation = self.port_tls.generation();
            let Err(error) = self.probe_members().await else {
                self.port_tls.usable_generation.store(generation, Ordering::Release);
                return;
            };
            if log_limit.allows("kept") {
                tracing::warn!(
                    %error,
                    "keeping the established peer connections, because a new connection fails: check the \
                     certificates of this member and of the peer in the error before you restart either"
                );
            }
            tokio::time::sleep(PROBE_RETRY_INTERVAL).await;
        }
    }

    /// Spawns a task that periodically opens a new connection to each connected member. Established
    /// connections would otherwise hide that a peer has switched to a certificate that this member refuses.
    pub fn spawn_peer_probes(self) {
        tasks::spawn(async move {
            loop {
                let has_failed = self.probe_members().await.is_err();
                tokio::time::sleep(if has_failed { PROBE_RETRY_INTERVAL } else { PROBE_INTERVAL })
                    .await;
            }
        });
    }

    /// Opens a test connection to each connected member. The tests run concurrently, so that an unresponsive
    /// member does not delay noticing that another one rejects this member's certificate.
    async fn probe_members(&self) -> io::Result<()> {
        let probes = self.port_tls.registry.connected_members().into_iter().map(
            |(url, address)| async move {
                let greeting = async {
                    let mut connection =
                        self.connect(MemberId::NONE, &url, address, Hints::default()).await?;
                    // In TLS 1.3, only a response proves that this member's certificate was accepted. A
                    // refusal may also fail the write, but only the read returns the reason.
                    let sending =
                        connection.write_all(HTTP2_PREFACE).await.and(connection.flush().await);
                    connection.read_u8().await.and(sending)
                };
                timeout(2 * HANDSHAKE_TIMEOUT, greeting)
                    .await
                    .unwrap_or_else(|elapsed| Err(elapsed.into()))
                    .map_err(|error| prefix_error_with_url(&url, &error))
            },
        );
        tasks::join_all(probes).await.into_iter().collect()
    }

    /// Connects to the member `to` with the peer URL `url`.
    async fn connect_to_member(
        &self,
        to: MemberId,
        url: &str,
        hints: Hints,
    ) -> io::Result<Box<dyn Connection>> {
        let Some(finder) = &self.finder else {
            return self.connect(to, url, None, hints).await;
        };
        let peer = finder.find(url.to_owned()).await?;
        self.connect(to, &peer.url, Some(peer.address), Hints::default()).await
    }

    async fn connect(
        &self,
        to: MemberId,
        url: &str,
        address: Option<SocketAddr>,
        hints: Hints,
    ) -> io::Result<Box<dyn Connection>> {
        let parsed = Url::parse(url)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error.to_string()))?;
        let address_url = address.map(|address| format!("http://{address}"));
        if !parsed.scheme().is_tls() {
            let plain_url = address_url.unwrap_or_else(|| url.to_owned());
            return PlainDialer.dial_with(to, vec![plain_url], hints).await;
        }
        let (plain_url, host) = match parsed.host_and_port() {
            Some((host, _)) => (format!("http://{}", parsed.authority()), host),
            // A Unix socket has no host name, but is always local.
            None => (format!("unix://{}", parsed.socket_path()), "localhost"),
        };
        let plain_url = address_url.unwrap_or(plain_url);
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let port_tls = Arc::clone(&self.port_tls);
        let generation = port_tls.generation();
        let material = port_tls.rustls_configs();
        let result = match material.cached_dial_config() {
            Some(dial_config) => Ok(dial_config.clone()),
            None => tasks::spawn_blocking(move || material.dial_config()).await?,
        };
        let dial_config = result.map_err(io::Error::other)?;
        let handshake = async {
            let stream =
                PlainDialer::connect(plain_url, hints).await.map_err(|error| match address {
                    Some(address) => prefix_error_with_url(&address.to_string(), &error),
                    None => error,
                })?;
            let connecting = TlsConnector::from(dial_config.config).connect(name.clone(), stream);
            timeout(HANDSHAKE_TIMEOUT, connecting).await.map_err(|_| {
                let why = "the member did not finish the TLS handshake in time";
                io::Error::new(io::ErrorKind::TimedOut, why)
            })?
        };
        let stream = handshake.await.map_err(|error| {
            port_tls.failures.record(url, extract_tls_failure(&error));
            explain_tls_error(error)
        })?;
        let closing = CloseSignals::default();
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let open = OpenConnection::new(
            certificates,
            RemoteEnd::Member(name.clone(), address),
            url.to_owned(),
            closing.clone(),
        );
        let registration = port_tls.registry.add(open);
        if port_tls.generation() != generation {
            // The TLS files may have been reloaded during the handshake, before this connection was
            // registered for verification. Verify it here.
            let dial_config = port_tls.rustls_configs().dial_config().map_err(io::Error::other)?;
            reverify_server_chain(&dial_config.trust, certificates, &name, unix_seconds())
                .map_err(|error| io::Error::other(kvd_tls::explain(&error)))?;
        }
        Ok(Box::new(RevocableStream {
            stream,
            closed: Box::pin(closing.cut.cancelled_owned()),
            first_read_recorder: Some((port_tls, url.to_owned())),
            _registration: registration,
        }))
    }
}

/// Returns the TLS failure inside `error`, or `None` for a network error.
fn extract_tls_failure(error: &io::Error) -> Option<TlsFailure> {
    Some(match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            TlsFailure::Handshake(
                "the member's peer URL is https, but its listener serves plain HTTP".to_owned(),
            )
        }
        alert @ rustls::Error::AlertReceived(_) => TlsFailure::Rejected(kvd_tls::explain(alert)),
        other => TlsFailure::Handshake(explain_certificate_error(other)),
    })
}

fn explain_tls_error(error: io::Error) -> io::Error {
    match extract_tls_failure(&error) {
        Some(TlsFailure::Handshake(reason) | TlsFailure::Rejected(reason)) => {
            io::Error::new(error.kind(), reason)
        }
        _ => error,
    }
}

impl Dialer for PeerDialer {
    fn dial(&self, to: MemberId, urls: Vec<String>) -> Dialing {
        self.dial_with(to, urls, Hints::default())
    }

    fn dial_with(&self, to: MemberId, urls: Vec<String>, hints: Hints) -> Dialing {
        let dialer = self.clone();
        Box::pin(async move {
            let mut last_error =
                io::Error::new(io::ErrorKind::InvalidInput, "the member has no URL");
            for url in &urls {
                match dialer.connect_to_member(to, url, hints.clone()).await {
                    Ok(connection) => return Ok(connection),
                    Err(error) => last_error = prefix_error_with_url(url, &error),
                }
            }
            Err(last_error)
        })
    }

    fn generation(&self) -> u64 {
        let usable = self.port_tls.usable_generation.load(Ordering::Acquire);
        if usable != self.port_tls.generation()
            && let Ok(runtime) = Handle::try_current()
            && let Ok(guard) = Arc::clone(&self.port_tls.generation_test).try_lock_owned()
        {
            let dialer = self.clone();
            tasks::spawn_on(&runtime, async move {
                dialer.probe_and_activate_config().await;
                drop(guard);
            });
        }
        usable
    }
}

/// Puts the URL in front of the error, unless it is there already.
fn prefix_error_with_url(url: &str, error: &io::Error) -> io::Error {
    let reason = error.to_string();
    let text = if reason.starts_with(url) { reason } else { format!("{url}: {reason}") };
    io::Error::new(error.kind(), text)
}

/// A connection that ends when the other member's certificate is no longer accepted.
struct RevocableStream {
    stream: TlsStream<Box<dyn Connection>>,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The port's TLS state and the peer's URL, which are needed to record whether the peer accepted this
    /// member's certificate. The first read shows that, and sets this field to `None`.
    first_read_recorder: Option<(Arc<ReloadableTls>, String)>,
    _registration: Registration,
}

impl RevocableStream {
    fn check_not_revoked(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.closed.as_mut().poll(context) {
            Poll::Pending => Ok(()),
            Poll::Ready(()) => Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the member's certificate is no longer accepted",
            )),
        }
    }
}

impl AsyncRead for RevocableStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check_not_revoked(context)?;
        // In TLS 1.3 the refusal of this member's certificate comes after the handshake.
        let outcome = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        if let Some((port_tls, url)) = self.first_read_recorder.take() {
            let failure = outcome.as_ref().err().and_then(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                    Some(TlsFailure::Closed)
                }
                _ => extract_tls_failure(error),
            });
            port_tls.failures.record(&url, failure);
        }
        Poll::Ready(outcome.map_err(kvd_tls::explain_io))
    }
}

impl AsyncWrite for RevocableStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }
}
