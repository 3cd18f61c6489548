//! Connects to other members, with TLS if their URLs say so.
//!
//! After the TLS files have changed, a member replaces its connections. It first tests that new ones work:
//! while another member's certificate is expired, the established connections are the only way to it.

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
use super::registry::{Closing, End, Open, Registration};
use super::trust::{explain_peer, verify_again};

/// Most time for a handshake with another member.
const HANDSHAKE: Duration = Duration::from_secs(5);
/// Time between two tests of new connections while they succeed.
const ROUTINE_TEST_PAUSE: Duration = Duration::from_secs(10);
/// The same while they fail.
const TEST_PAUSE: Duration = Duration::from_secs(2);
/// The preface of an HTTP/2 client, with an empty SETTINGS frame.
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// An address, and the URL whose host must be in the certificate at that address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// Used for the connection.
    pub address: SocketAddr,
    /// Used for the certificate.
    pub url: String,
}

/// Locates members by their peer URLs.
pub trait Find: fmt::Debug + Send + Sync {
    /// Returns the current place of the member with the peer URL `url`.
    fn find(&self, url: String) -> BoxFuture<'_, io::Result<PeerAddress>>;
}

/// Connects to members. A member's certificate must contain the host of its URL.
#[derive(Clone, Debug)]
pub struct PeerDialer {
    live: Arc<ReloadableTls>,
    finder: Option<Arc<dyn Find>>,
}

impl PeerDialer {
    /// Makes a dialer with the TLS of the peer port.
    pub fn new(live: Arc<ReloadableTls>) -> PeerDialer {
        PeerDialer { live, finder: None }
    }

    /// Locates members with `finder`, in place of DNS.
    pub fn finding(self, finder: Option<Arc<dyn Find>>) -> PeerDialer {
        PeerDialer { finder, ..self }
    }

    /// Connects to a place, whichever member is there.
    pub fn dial_at(&self, place: &PeerAddress) -> Dialing {
        let dialer = self.clone();
        let place = place.clone();
        Box::pin(async move {
            dialer
                .connect(MemberId::NONE, &place.url, Some(place.address), Hints::default())
                .await
                .map_err(|error| named(&place.url, &error))
        })
    }

    /// Waits until all connected members accept new connections, and then has the old ones replaced.
    async fn adopt_generation(&self) {
        let log_limit = LogLimit::one_a_minute();
        loop {
            let generation = self.live.generation();
            let Err(error) = self.test_members().await else {
                self.live.usable_generation.store(generation, Ordering::Release);
                return;
            };
            if log_limit.allows("kept") {
                tracing::warn!(
                    %error,
                    "keeping the established peer connections, because a new connection fails: check the \
                     certificates of this member and of the peer in the error before you restart either"
                );
            }
            tokio::time::sleep(TEST_PAUSE).await;
        }
    }

    /// Tests new connections to the connected members for as long as the runtime lives. Established
    /// connections would otherwise hide that a peer has changed to a certificate that this member refuses.
    pub fn keep_testing(self) {
        tasks::spawn(async move {
            loop {
                let has_failed = self.test_members().await.is_err();
                tokio::time::sleep(if has_failed { TEST_PAUSE } else { ROUTINE_TEST_PAUSE }).await;
            }
        });
    }

    /// Tests all connected members at once, so that a silent member does not hide another's refusal.
    async fn test_members(&self) -> io::Result<()> {
        let tests = self.live.registry.members().into_iter().map(|(url, address)| async move {
            let greeting = async {
                let mut connection =
                    self.connect(MemberId::NONE, &url, address, Hints::default()).await?;
                // In TLS 1.3 only a response shows that this member's certificate was accepted. A refusal may
                // fail the write, but only the read tells its reason.
                let sending =
                    connection.write_all(HTTP2_PREFACE).await.and(connection.flush().await);
                connection.read_u8().await.and(sending)
            };
            timeout(2 * HANDSHAKE, greeting)
                .await
                .unwrap_or_else(|elapsed| Err(elapsed.into()))
                .map_err(|error| named(&url, &error))
        });
        tasks::join_all(tests).await.into_iter().collect()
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
        let place = finder.find(url.to_owned()).await?;
        self.connect(to, &place.url, Some(place.address), Hints::default()).await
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
        let at = address.map(|address| format!("http://{address}"));
        if !parsed.scheme().is_tls() {
            let plain = at.unwrap_or_else(|| url.to_owned());
            return PlainDialer.dial_with(to, vec![plain], hints).await;
        }
        let (plain, host) = match parsed.host_and_port() {
            Some((host, _)) => (format!("http://{}", parsed.authority()), host),
            // A Unix socket has no name, but it always leads to this host.
            None => (format!("unix://{}", parsed.socket_path()), "localhost"),
        };
        let plain = at.unwrap_or(plain);
        let name = ServerName::try_from(host.to_owned())
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let live = Arc::clone(&self.live);
        let generation = live.generation();
        let material = live.material();
        let result = match material.dialling_in_use() {
            Some(dialling) => Ok(dialling.clone()),
            None => tasks::spawn_blocking(move || material.dialling()).await?,
        };
        let dialling = result.map_err(io::Error::other)?;
        let handshake = async {
            let stream =
                PlainDialer::connect(plain, hints).await.map_err(|error| match address {
                    Some(address) => named(&address.to_string(), &error),
                    None => error,
                })?;
            let connecting = TlsConnector::from(dialling.config).connect(name.clone(), stream);
            timeout(HANDSHAKE, connecting).await.map_err(|_| {
                let why = "the member did not finish the TLS handshake in time";
                io::Error::new(io::ErrorKind::TimedOut, why)
            })?
        };
        let stream = handshake.await.map_err(|error| {
            live.failures.record(url, tls_failure(&error));
            explained(error)
        })?;
        let closing = Closing::default();
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let open = Open::new(
            certificates,
            End::Member(name.clone(), address),
            url.to_owned(),
            closing.clone(),
        );
        let registration = live.registry.add(open);
        if live.generation() != generation {
            // The files may have changed during the handshake, before the registry knew the
            // connection.
            let dialling = live.material().dialling().map_err(io::Error::other)?;
            verify_again(&dialling.trust, certificates, &name, unix_seconds())
                .map_err(|error| io::Error::other(kvd_tls::explain(&error)))?;
        }
        Ok(Box::new(Watched {
            stream,
            closed: Box::pin(closing.cut.cancelled_owned()),
            unanswered: Some((live, url.to_owned())),
            _registration: registration,
        }))
    }
}

/// Returns the failure of TLS within `error`, or `None` if it is an error of the network.
fn tls_failure(error: &io::Error) -> Option<TlsFailure> {
    Some(match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType) => {
            TlsFailure::Handshake(
                "the member's peer URL is https, but its listener serves plain HTTP".to_owned(),
            )
        }
        alert @ rustls::Error::AlertReceived(_) => TlsFailure::Rejected(kvd_tls::explain(alert)),
        other => TlsFailure::Handshake(explain_peer(other)),
    })
}

fn explained(error: io::Error) -> io::Error {
    match tls_failure(&error) {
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
            let mut last = io::Error::new(io::ErrorKind::InvalidInput, "the member has no URL");
            for url in &urls {
                match dialer.connect_to_member(to, url, hints.clone()).await {
                    Ok(connection) => return Ok(connection),
                    Err(error) => last = named(url, &error),
                }
            }
            Err(last)
        })
    }

    fn generation(&self) -> u64 {
        let usable = self.live.usable_generation.load(Ordering::Acquire);
        if usable != self.live.generation()
            && let Ok(runtime) = Handle::try_current()
            && let Ok(guard) = Arc::clone(&self.live.generation_test).try_lock_owned()
        {
            let dialer = self.clone();
            tasks::spawn_on(&runtime, async move {
                dialer.adopt_generation().await;
                drop(guard);
            });
        }
        usable
    }
}

/// Puts the URL in front of the error, unless it is there already.
fn named(url: &str, error: &io::Error) -> io::Error {
    let reason = error.to_string();
    let text = if reason.starts_with(url) { reason } else { format!("{url}: {reason}") };
    io::Error::new(error.kind(), text)
}

/// A connection that ends when the other member's certificate is no longer accepted.
struct Watched {
    stream: TlsStream<Box<dyn Connection>>,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
    /// Where to record whether the peer at this URL accepts the connection. The first read takes it.
    unanswered: Option<(Arc<ReloadableTls>, String)>,
    _registration: Registration,
}

impl Watched {
    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        match self.closed.as_mut().poll(context) {
            Poll::Pending => Ok(()),
            Poll::Ready(()) => Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "the member's certificate is no longer accepted",
            )),
        }
    }
}

impl AsyncRead for Watched {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(context)?;
        // In TLS 1.3 the refusal of this member's certificate comes after the handshake.
        let outcome = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        if let Some((live, url)) = self.unanswered.take() {
            let failure = outcome.as_ref().err().and_then(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset => {
                    Some(TlsFailure::Closed)
                }
                _ => tls_failure(error),
            });
            live.failures.record(&url, failure);
        }
        Poll::Ready(outcome.map_err(kvd_tls::explain_io))
    }
}

impl AsyncWrite for Watched {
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
