//! Decides which certificates are accepted.
//!
//! `kvd-tls` checks the chain. This module adds etcd's rules:
//!
//! - A certificate is refused if any serial number in its chain is on the revocation list, regardless of
//!   the issuer.
//! - If there is a list of allowed names, the certificate must contain one of them.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use kvd_tls::{Certificate, Purpose, Roots, ServerTrust, names, signature};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};

/// The checks that apply in addition to chain verification.
#[derive(Debug, Default)]
pub(super) struct CertificateRules {
    /// Revoked serial numbers, without leading zeros.
    pub(super) revoked: HashSet<Vec<u8>>,
    /// If empty, any name is allowed.
    pub(super) allowed_cns: Vec<String>,
    /// If empty, any name is allowed.
    pub(super) allowed_hostnames: Vec<String>,
}

/// The reason why a certificate with a valid chain is refused. The messages match etcd's.
#[derive(Debug)]
enum CertificateRefusal {
    Revoked(String),
    Names,
    Malformed(String),
}

impl fmt::Display for CertificateRefusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CertificateRefusal::Revoked(serial) => {
                write!(f, "transport: certificate serial {serial} revoked")
            }
            CertificateRefusal::Names => f.write_str("client certificate authentication failed"),
            CertificateRefusal::Malformed(why) => write!(f, "x509: malformed certificate: {why}"),
        }
    }
}

impl std::error::Error for CertificateRefusal {}

fn to_tls_error(refusal: CertificateRefusal) -> Error {
    let other = OtherError(Arc::new(refusal));
    Error::InvalidCertificate(CertificateError::Other(other))
}

/// Explains why a peer certificate is refused. If the certificate has none of the allowed names, the
/// explanation mentions the flags that list those names, unlike etcd's message.
pub(super) fn explain_certificate_error(error: &Error) -> String {
    if let Error::InvalidCertificate(CertificateError::Other(OtherError(cause))) = error
        && let Some(CertificateRefusal::Names) = cause.downcast_ref()
    {
        return "the certificate has none of the names in --peer-cert-allowed-cn or \
                --peer-cert-allowed-hostname"
            .to_owned();
    }
    kvd_tls::explain(error)
}

impl CertificateRules {
    fn check_chain(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let certificate = read_certificate(leaf)?;
        if !self.revoked.is_empty() {
            let mut revoked = self.is_revoked(&certificate).then(|| certificate.serial.clone());
            for other in intermediates {
                let other = read_certificate(other)?;
                revoked = revoked.or_else(|| self.is_revoked(&other).then_some(other.serial));
            }
            if let Some(serial) = revoked {
                return Err(to_tls_error(CertificateRefusal::Revoked(to_hex(&serial))));
            }
        }
        let common_name = certificate.common_name.as_ref();
        if !self.allowed_cns.is_empty()
            && !common_name.is_some_and(|name| self.allowed_cns.contains(name))
        {
            return Err(to_tls_error(CertificateRefusal::Names));
        }
        if !self.allowed_hostnames.is_empty()
            && !self.allowed_hostnames.iter().any(|name| has_name(leaf, name))
        {
            return Err(to_tls_error(CertificateRefusal::Names));
        }
        Ok(())
    }

    fn is_revoked(&self, certificate: &Certificate) -> bool {
        self.revoked.contains(&certificate.serial)
    }
}

fn has_name(leaf: &CertificateDer<'_>, name: &str) -> bool {
    ServerName::try_from(name).is_ok_and(|name| names::verify(leaf, &name).is_ok())
}

fn read_certificate(der: &CertificateDer<'_>) -> Result<Certificate, Error> {
    Certificate::read(der).map_err(|why| to_tls_error(CertificateRefusal::Malformed(why)))
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Verifies the certificates of clients and members that connect to this one.
#[derive(Debug)]
pub(super) struct ClientVerifier {
    roots: Arc<Roots>,
    rules: Arc<CertificateRules>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    pub(super) fn new(
        roots: Arc<Roots>,
        rules: Arc<CertificateRules>,
        provider: &CryptoProvider,
    ) -> ClientVerifier {
        ClientVerifier { roots, rules, algorithms: provider.signature_verification_algorithms }
    }

    pub(super) fn admits_any_name(&self) -> bool {
        self.rules.allowed_cns.is_empty() && self.rules.allowed_hostnames.is_empty()
    }

    pub(super) fn trusts_any_ca_of(&self, other: &ClientVerifier) -> bool {
        self.roots.vouch_for_any_of(&other.roots)
    }

    /// Returns true if a trusted CA has issued this server certificate, as of `unix_seconds`.
    pub(super) fn trusts_issuer_of(&self, chain: &[CertificateDer<'_>], unix_seconds: i64) -> bool {
        chain.split_first().is_some_and(|(leaf, intermediates)| {
            self.roots
                .verify(
                    leaf,
                    intermediates,
                    Purpose::Server,
                    to_unix_time(unix_seconds),
                    &self.algorithms,
                )
                .is_ok()
        })
    }

    /// Checks the certificates of an open connection again, as of `unix_seconds`.
    pub(super) fn reverify_client_chain(
        &self,
        certificates: &[CertificateDer<'_>],
        unix_seconds: i64,
    ) -> Result<(), Error> {
        let (leaf, intermediates) =
            certificates.split_first().ok_or(Error::NoCertificatesPresented)?;
        self.verify_client_cert(leaf, intermediates, to_unix_time(unix_seconds))?;
        Ok(())
    }
}

fn to_unix_time(seconds: i64) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(u64::try_from(seconds).unwrap_or(0)))
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.roots.subjects()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.roots.verify(leaf, intermediates, Purpose::Client, now, &self.algorithms)?;
        self.rules.check_chain(leaf, intermediates)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature::verify_tls12(message, certificate, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        signature::verify_tls13(message, certificate, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Returns the verifier for the members that this one dials. Without `roots` it accepts any certificate,
/// because generated certificates have no CA.
pub(super) fn build_server_verifier(
    roots: Option<Arc<Roots>>,
    rules: Arc<CertificateRules>,
    provider: &Arc<CryptoProvider>,
) -> Result<ServerTrust, String> {
    match roots {
        None => Ok(ServerTrust::anyone(provider)),
        Some(roots) => ServerTrust::new(roots, provider, move |leaf, intermediates| {
            rules.check_chain(leaf, intermediates)
        }),
    }
}

/// Checks the certificates of an open connection to a member again, as of `unix_seconds`.
pub(super) fn reverify_server_chain(
    trust: &ServerTrust,
    certificates: &[CertificateDer<'_>],
    name: &ServerName<'_>,
    unix_seconds: i64,
) -> Result<(), Error> {
    let (leaf, intermediates) = certificates.split_first().ok_or(Error::NoCertificatesPresented)?;
    trust.verify_server_cert(leaf, intermediates, name, &[], to_unix_time(unix_seconds))?;
    Ok(())
}
