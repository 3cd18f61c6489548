//! A client with TLS: gRPC channels and plain HTTP over rustls.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::transport::{Channel, Endpoint, Uri};

use crate::pki::Issued;

/// The authorities that the client trusts, and the certificate that it shows.
#[derive(Clone, Debug)]
pub struct Identity {
    config: Arc<ClientConfig>,
}

impl Identity {
    /// Returns an identity that trusts `roots` (PEM) and shows the certificate `shown`, if any.
    pub fn new(roots: &str, certificate: Option<&Issued>) -> Result<Identity> {
        Identity::with_protocols(roots, certificate, &[b"h2", b"http/1.1"])
    }

    /// As [`Identity::new`], but offers other protocols by ALPN.
    pub fn with_protocols(
        roots: &str,
        certificate: Option<&Issued>,
        protocols: &[&[u8]],
    ) -> Result<Identity> {
        let mut store = RootCertStore::empty();
        for root in CertificateDer::pem_slice_iter(roots.as_bytes()) {
            store.add(root?)?;
        }
        let provider = kvd_tls::provider::shared();
        let builder = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()?
            .with_root_certificates(store);
        let mut config = match certificate {
            None => builder.with_no_client_auth(),
            Some(certificate) => {
                let chain: Result<Vec<_>, _> =
                    CertificateDer::pem_slice_iter(certificate.cert.as_bytes()).collect();
                let key = PrivateKeyDer::from_pem_slice(certificate.key.as_bytes())?;
                builder.with_client_cert_resolver(kvd_tls::identity(
                    chain?,
                    key,
                    &kvd_tls::provider::all(),
                )?)
            }
        };
        config.alpn_protocols = protocols.iter().map(|name| name.to_vec()).collect();
        Ok(Identity { config: Arc::new(config) })
    }

    /// Makes every handshake a full one, as etcd's Go client does.
    pub fn without_resumption(mut self) -> Identity {
        Arc::make_mut(&mut self.config).resumption = rustls::client::Resumption::disabled();
        self
    }

    /// Connects to `address` (`HOST:PORT`) and does the TLS handshake. Expects a certificate for
    /// this host's loopback address.
    pub async fn connect(&self, address: &str) -> io::Result<TlsStream<TcpStream>> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        self.handshake(stream).await
    }

    /// Does the TLS handshake of [`Identity::connect`] on an open connection.
    pub async fn handshake(&self, stream: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from("127.0.0.1").map_err(io::Error::other)?;
        TlsConnector::from(Arc::clone(&self.config)).connect(name, stream).await
    }

    /// Returns a connected gRPC channel to `address`.
    ///
    /// With TLS 1.3, a server that rejects the client's certificate reports that only at the first request.
    pub async fn channel(&self, address: &str) -> Result<Channel> {
        // Requests carry this origin. With another scheme etcd ignores the certificate.
        let origin = format!("https://{address}").parse()?;
        let identity = self.clone();
        let address = address.to_owned();
        let connector = tower::service_fn(move |_: Uri| {
            let identity = identity.clone();
            let address = address.clone();
            async move { identity.connect(&address).await.map(TokioIo::new) }
        });
        // This address is never used, because the connector has its own.
        let endpoint = Endpoint::from_static("http://kvd")
            .origin(origin)
            .connect_timeout(Duration::from_secs(10));
        Ok(endpoint.connect_with_connector(connector).await?)
    }

    /// Sends `GET path` by HTTP/1 and returns the whole answer.
    pub async fn get(&self, address: &str, path: &str) -> Result<String> {
        self.ask(address, &format!("GET {path}"), "", "").await
    }

    /// Sends `POST path` by HTTP/1 and returns the whole answer. Each of the extra header lines
    /// must end with `\r\n`.
    pub async fn post(
        &self,
        address: &str,
        path: &str,
        headers: &str,
        body: &str,
    ) -> Result<String> {
        let headers = format!("{headers}Content-Length: {}\r\n", body.len());
        let what = format!("POST {path}");
        self.ask(address, &what, &headers, body).await
    }

    async fn ask(&self, address: &str, what: &str, headers: &str, body: &str) -> Result<String> {
        let mut stream = self.connect(address).await?;
        let request = format!(
            "{what} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n{headers}\r\n{body}"
        );
        stream.write_all(request.as_bytes()).await?;
        // A TLS stream may buffer what it has accepted, and reading does not send that.
        stream.flush().await?;
        let mut answer = Vec::new();
        stream.read_to_end(&mut answer).await.context("the answer")?;
        Ok(String::from_utf8_lossy(&answer).into_owned())
    }
}
