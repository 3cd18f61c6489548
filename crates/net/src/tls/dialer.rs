//! Connects to other members, with TLS if their URLs say so.

use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use kvd_base::tasks;
use kvd_base::urls::Url;
use kvd_raft::{Connection, Dialer, Dialing, Hints, PlainDialer};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::sync::WaitForCancellationFutureOwned;

use super::live::Live;
use super::registry::{Closing, End, Open, Registration};
use super::trust::verify_again;

/// Most time for a handshake with another member.
const HANDSHAKE: Duration = Duration::from_secs(5);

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
    live: Arc<Live>,
    finder: Option<Arc<dyn Find>>,
}

impl PeerDialer {
    /// Makes a dialer with the TLS of the peer port.
    pub fn new(live: Arc<Live>) -> PeerDialer {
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
            let connecting = dialer.connect(0, &place.url, Some(place.address), Hints::default());
            connecting.await.map_err(|error| named(&place.url, &error))
        })
    }

    /// Connects to the member `to` with the peer URL `url`.
    async fn connect_to_member(
        &self,
        to: u64,
        url: &str,
        hints: Hints,
    ) -> io::Result<Box<dyn Connection>> {
        let Some(finder) = &self.finder else {
            return self.connect(to, url, None, hints).await;
        };
        let place = finder.find(url.to_owned()).await?;
        self.connect(to, &place.url, Some(place.address), Hints::default())
            .await
    }

    async fn connect(
        &self,
        to: u64,
        url: &str,
        at: Option<SocketAddr>,
        hints: Hints,
    ) -> io::Result<Box<dyn Connection>> {
        let parsed = Url::parse(url)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error.to_string()))?;
        let at = at.map(|address| format!("http://{address}"));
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
        let stream = PlainDialer.dial_with(to, vec![plain], hints).await?;
        let connecting = TlsConnector::from(dialling.config).connect(name.clone(), stream);
        let stream = match timeout(HANDSHAKE, connecting).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(error)) => return Err(explained(error)),
            Err(_) => {
                let why = "the member did not finish the TLS handshake in time";
                return Err(io::Error::new(io::ErrorKind::TimedOut, why));
            }
        };
        let closing = Closing::default();
        let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let open = Open::new(
            certificates,
            End::Member(name.clone()),
            url.to_owned(),
            closing.clone(),
        );
        let registration = live.registry.add(open);
        if live.generation() != generation {
            // The files may have changed during the handshake, before the registry knew the
            // connection.
            let dialling = live.material().dialling().map_err(io::Error::other)?;
            verify_again(&dialling.trust, certificates, &name)
                .map_err(|error| io::Error::other(kvd_tls::explain(&error)))?;
        }
        Ok(Box::new(Watched {
            stream,
            closed: Box::pin(closing.cut.cancelled_owned()),
            _registration: registration,
        }))
    }
}

/// Explains an answer that is not TLS: most likely the member's listener has none.
fn explained(error: io::Error) -> io::Error {
    let inner = error
        .get_ref()
        .and_then(|e| e.downcast_ref::<rustls::Error>());
    match inner {
        Some(rustls::Error::InvalidMessage(rustls::InvalidMessage::InvalidContentType)) => {
            io::Error::new(
                io::ErrorKind::InvalidData,
                "the member's peer URL is https, but its listener serves plain HTTP",
            )
        }
        _ => kvd_tls::explain_io(error),
    }
}

impl Dialer for PeerDialer {
    fn dial(&self, to: u64, urls: Vec<String>) -> Dialing {
        self.dial_with(to, urls, Hints::default())
    }

    fn dial_with(&self, to: u64, urls: Vec<String>, hints: Hints) -> Dialing {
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
        self.live.generation()
    }
}

/// Puts the URL in front of the error, unless it is there already.
fn named(url: &str, error: &io::Error) -> io::Error {
    let reason = error.to_string();
    let text = if reason.starts_with(url) {
        reason
    } else {
        format!("{url}: {reason}")
    };
    io::Error::new(error.kind(), text)
}

/// A connection that ends when the other member's certificate is no longer accepted.
struct Watched {
    stream: TlsStream<Box<dyn Connection>>,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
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
        Pin::new(&mut self.stream)
            .poll_read(context, buffer)
            .map_err(kvd_tls::explain_io)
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
