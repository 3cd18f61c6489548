//! Accepts TLS connections and checks their certificates.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use kvd_base::clock::unix_seconds;
use kvd_raft::Connection;
use kvd_tls::Certificate;
use rustls::server::Acceptor;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::handshake::Handshake;
use super::live::ReloadableTls;
use super::registry::{CloseSignals, OpenConnection, Registration, RemoteEnd};
use super::san;

/// Advice for a caller whose certificate does not match its address.
const SAN_MISMATCH_ADVICE: &str = "add the caller's address to its certificate's subjectAltName or, if the \
    certificate already matches the caller's peer URL, set --peer-skip-client-san-verification \
    (--skip-client-san-verification for a metrics port)";

/// The client's address, and the options for its handshake.
#[derive(Clone, Copy, Debug)]
pub struct HandshakeOptions {
    /// `None` on a Unix socket.
    pub from: Option<SocketAddr>,
    /// True if the certificate must match the client's address.
    pub check_san: bool,
    /// True if ALPN should select HTTP/1 when the client offers both versions.
    pub prefers_http1: bool,
}

/// A connection with a finished handshake and a valid certificate.
pub struct AcceptedConnection {
    /// The TLS stream.
    pub stream: TlsStream<Box<dyn Connection>>,
    /// The common name of the client's certificate, if the port requires one.
    pub common_name: Option<Arc<str>>,
    /// True if the client showed a certificate, with or without a common name.
    pub has_certificate: bool,
    /// Cancelled when the certificate is no longer accepted.
    pub closing: CloseSignals,
    /// The caller must hold this guard while the connection is open, so that the certificate is verified
    /// again when the TLS files change.
    pub open: RegistrationGuard,
}

/// Keeps a connection registered, so that its certificate is verified again when the TLS files are reloaded.
/// Dropping the guard unregisters the connection.
pub struct RegistrationGuard(
    #[expect(dead_code, reason = "acts when dropped")] Option<Registration>,
);

/// A connection that was refused.
pub struct RejectedConnection {
    /// The server name (SNI) that the client asked for, or empty.
    pub server_name: String,
    /// The IP addresses in the client's certificate.
    pub ip_addresses: Vec<String>,
    /// The DNS names in the client's certificate.
    pub dns_names: Vec<String>,
    /// The reason why the connection was refused.
    pub error: String,
    /// True if the client closed the connection.
    pub has_ended: bool,
    /// The underlying stream. The caller should close it gracefully, so that the TLS alert reaches the
    /// client.
    pub stream: Option<Box<dyn Connection>>,
}

impl RejectedConnection {
    pub(super) fn new(
        error: &io::Error,
        stream: Option<Box<dyn Connection>>,
    ) -> Box<RejectedConnection> {
        let has_ended = matches!(
            error.kind(),
            io::ErrorKind::UnexpectedEof
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::BrokenPipe
        );
        Box::new(RejectedConnection {
            server_name: String::new(),
            ip_addresses: Vec::new(),
            dns_names: Vec::new(),
            error: match error.get_ref().and_then(|inner| inner.downcast_ref()) {
                Some(inner) => kvd_tls::explain_accept(inner),
                None => error.to_string(),
            },
            has_ended,
            stream,
        })
    }
}

impl RejectedConnection {
    /// Describes a certificate that passed the handshake, but failed a later check.
    fn from_certificate(
        certificate: &Certificate,
        server_name: &str,
        error: String,
    ) -> RejectedConnection {
        let addresses = certificate.addresses.iter();
        RejectedConnection {
            server_name: server_name.to_owned(),
            ip_addresses: addresses.map(ToString::to_string).collect(),
            dns_names: certificate.dns_names.clone(),
            error,
            has_ended: false,
            stream: None,
        }
    }
}

impl ReloadableTls {
    /// Accepts a TLS connection. `closing` is cancelled when the client's certificate is no longer
    /// accepted.
    ///
    /// Fails if the handshake or a certificate check fails. The client can delay the handshake, so the caller
    /// must set a timeout.
    pub async fn accept(
        &self,
        stream: Box<dyn Connection>,
        client: HandshakeOptions,
        handshake: &Handshake<'_>,
        closing: CloseSignals,
    ) -> Result<AcceptedConnection, Box<RejectedConnection>> {
        let generation = self.generation();
        let material = self.rustls_configs();
        let Some(mut config) = material.server.clone() else {
            let error = io::Error::other("there is no certificate"); // a TLS listener always has one
            return Err(RejectedConnection::new(&error, Some(stream)));
        };
        if client.prefers_http1 {
            Arc::make_mut(&mut config).alpn_protocols.reverse();
        }
        let mut acceptor = std::pin::pin!(LazyConfigAcceptor::new(Acceptor::default(), stream));
        let start = match acceptor.as_mut().await {
            Ok(start) => start,
            Err(error) => return Err(RejectedConnection::new(&error, acceptor.take_io())),
        };
        let server_name = start.client_hello().server_name().unwrap_or("").to_owned();
        let outcome = Box::pin(handshake.finish(start, config, client.from)).await;
        let stream = outcome.map_err(|mut rejected| {
            rejected.server_name.clone_from(&server_name);
            rejected
        })?;
        let Some(certificates) = stream.get_ref().1.peer_certificates() else {
            return Ok(AcceptedConnection {
                stream,
                common_name: None,
                has_certificate: false,
                closing,
                open: RegistrationGuard(None),
            });
        };
        let reject = |certificate: &Certificate, error| {
            Box::new(RejectedConnection::from_certificate(certificate, &server_name, error))
        };
        let Some(Ok(certificate)) = certificates.first().map(|der| Certificate::read(der)) else {
            let error = "x509: malformed certificate".to_owned();
            return Err(reject(&Certificate::default(), error));
        };
        let remote = client.from.map_or_else(|| "@".to_owned(), |address| address.to_string());
        let open = OpenConnection::new(certificates, RemoteEnd::Client, remote, closing.clone());
        let registration = self.registry.add(open);
        // If the TLS files were reloaded during the handshake, the reload did not verify this connection,
        // because it was not registered. Verify it here.
        if self.generation() != generation
            && let Some(verifier) = &self.rustls_configs().client_verifier
            && let Err(error) = verifier.reverify_client_chain(certificates, unix_seconds())
        {
            return Err(reject(&certificate, kvd_tls::explain_accept(&error)));
        }
        if client.check_san
            && let Some(address) = client.from
            && let Err(error) = san::verify_address_in_san(&certificate, address.ip()).await
        {
            return Err(reject(&certificate, format!("{error}: {SAN_MISMATCH_ADVICE}")));
        }
        Ok(AcceptedConnection {
            stream,
            common_name: certificate.common_name.as_deref().map(Arc::from),
            has_certificate: true,
            closing,
            open: RegistrationGuard(Some(registration)),
        })
    }
}
