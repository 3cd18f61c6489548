//! Connections to an endpoint by TCP or a socket file, with or without TLS.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use futures_util::future::BoxFuture;
use hyper_util::client::legacy::connect::HttpConnector;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;
use tonic::codegen::http::Uri;
use tonic::transport::Channel;
use tower::{BoxError, ServiceExt as _};

#[cfg(any(feature = "tls", feature = "tls-ring"))]
use crate::duplex::HTTP1;
use crate::duplex::{Duplex, H2};
#[cfg(any(feature = "tls", feature = "tls-ring"))]
use crate::endpoint::Security;
use crate::endpoint::{Address, Endpoint};
use crate::error::root_cause;
use crate::tls::TlsOptions;

type Connecting = BoxFuture<'static, io::Result<Box<dyn Duplex>>>;

/// A program's own way to its endpoints.
#[derive(Clone)]
pub(crate) struct Connector(Arc<dyn Fn(&Endpoint) -> Connecting + Send + Sync>);

impl Connector {
    pub(crate) fn new<F, S>(connect: impl Fn(&Endpoint) -> F + Send + Sync + 'static) -> Connector
    where
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
    {
        Connector(Arc::new(move |endpoint| {
            let connecting = connect(endpoint);
            Box::pin(async move { Ok(Box::new(connecting.await?) as Box<dyn Duplex>) })
        }))
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("Connector")
    }
}

type Verifying = BoxFuture<'static, io::Result<()>>;

/// A program's check of each new connection.
#[derive(Clone)]
pub(crate) struct Verifier(pub(crate) Arc<Verify>);

type Verify = dyn Fn(&Endpoint, Channel) -> Verifying + Send + Sync;

impl fmt::Debug for Verifier {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str("Verifier")
    }
}

/// An endpoint, and the means to reach it.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub(crate) endpoint: Endpoint,
    pub(crate) tls: Option<TlsOptions>,
    pub(crate) connector: Option<Connector>,
}

impl Route {
    /// Connects to the endpoint for HTTP/2, within `limit`.
    pub(crate) async fn open_h2(&self, limit: Duration) -> Result<Box<dyn Duplex>, BoxError> {
        let opening = self.open(H2, Some(limit));
        let is_tcp = matches!(self.endpoint.address(), Address::Tcp { .. });
        if is_tcp && self.tls.is_none() && self.connector.is_none() {
            // Without a handshake, only the name's lookup can outlast the limit, and it has its own.
            return Ok(opening.await?);
        }
        Ok(timeout(limit, opening).await??)
    }

    /// Connects to the endpoint, with a TLS handshake if there are options for it. `tcp_limit` is divided
    /// among the addresses of a name.
    pub(crate) async fn open(
        &self,
        protocol: &'static [u8],
        tcp_limit: Option<Duration>,
    ) -> io::Result<Box<dyn Duplex>> {
        let plain: Box<dyn Duplex> = match (&self.connector, self.endpoint.address()) {
            (Some(Connector(connect)), _) => connect(&self.endpoint).await?,
            (None, Address::Tcp { .. }) => Box::new(connect_tcp(&self.endpoint, tcp_limit).await?),
            (None, Address::Unix { path }) => Box::new(UnixStream::connect(path).await?),
        };
        match &self.tls {
            None => Ok(plain),
            Some(tls) => tls.secure(plain, self.endpoint.host(), protocol).await,
        }
    }
}

/// Falls back between IPv6 and IPv4 if the preferred address does not answer quickly.
async fn connect_tcp(endpoint: &Endpoint, limit: Option<Duration>) -> io::Result<TcpStream> {
    let uri: Uri = endpoint.uri().parse().map_err(io::Error::other)?;
    let mut connector = HttpConnector::new();
    connector.set_nodelay(true);
    connector.set_connect_timeout(limit);
    let stream = connector.oneshot(uri).await.map_err(|error| {
        // Callers tell a refusal by its kind.
        let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
        io::Error::new(cause.map_or(io::ErrorKind::Other, io::Error::kind), root_cause(&error))
    })?;
    Ok(stream.into_inner())
}

/// Connects to an endpoint for HTTP/1.1, with TLS if its scheme says so. Reads the certificates
/// again with each call and has no time limit.
///
/// Fails if the endpoint cannot be reached, or the handshake fails.
#[cfg(any(feature = "tls", feature = "tls-ring"))]
pub async fn connect_http1(
    endpoint: &Endpoint,
    tls: &TlsOptions,
) -> io::Result<impl AsyncRead + AsyncWrite + Send + Unpin + 'static> {
    let route = Route {
        endpoint: endpoint.clone(),
        tls: (endpoint.security() == Security::Always).then(|| tls.clone()),
        connector: None,
    };
    route.open(HTTP1, None).await
}
