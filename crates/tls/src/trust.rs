//! The trusted certificates, and the checks of a server's certificate.

use std::fmt;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme};

use crate::chain::Purpose;
use crate::{explain, has_issued, names, signature};

/// The trusted certificates.
#[derive(Debug)]
pub struct Roots {
    /// The subject of each certificate.
    subjects: Vec<DistinguishedName>,
    certificates: Vec<CertificateDer<'static>>,
}

impl Roots {
    /// Trusts `certificates`.
    ///
    /// The error gives the number of the certificate that cannot be trusted, and the reason.
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Result<Roots, String> {
        let mut store = RootCertStore::empty();
        for (at, certificate) in certificates.iter().enumerate() {
            store
                .add(certificate.clone())
                .map_err(|error| format!("certificate {}: {}", at + 1, explain(&error)))?;
        }
        Ok(Roots { subjects: store.subjects(), certificates })
    }

    /// Trusts the system's certificates.
    ///
    /// Fails with the reason if there are none.
    pub fn of_system() -> Result<Roots, String> {
        let mut native = rustls_native_certs::load_native_certs();
        let mut store = RootCertStore::empty();
        native.certs.retain(|it| store.add(it.clone()).is_ok());
        if store.is_empty() {
            let why: Vec<String> = native.errors.iter().map(ToString::to_string).collect();
            return Err(why.join("; "));
        }
        Ok(Roots { subjects: store.subjects(), certificates: native.certs })
    }

    /// The subjects, from which a client can tell which certificate to show.
    pub fn subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    /// Returns true if one of the certificates that `other` trusts is among these, or was issued by one.
    pub fn vouch_for_any_of(&self, other: &Roots) -> bool {
        other.certificates.iter().any(|certificate| {
            self.contains(certificate)
                || self.certificates.iter().any(|root| has_issued(root, certificate))
        })
    }

    pub(crate) fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        self.certificates.iter().any(|root| root == certificate)
    }

    /// Returns the certificates with this subject.
    pub(crate) fn named(&self, name: &[u8]) -> impl Iterator<Item = &CertificateDer<'static>> {
        self.subjects
            .iter()
            .zip(&self.certificates)
            .filter_map(move |(subject, root)| (subject.as_ref() == name).then_some(root))
    }
}

/// A check of a trusted certificate and the rest of its chain.
type Rule =
    Box<dyn Fn(&CertificateDer<'_>, &[CertificateDer<'_>]) -> Result<(), Error> + Send + Sync>;

/// The checks of a server's certificate. They always include that the server has its key.
pub struct ServerTrust {
    /// `None` accepts any certificate.
    trusted: Option<Trusted>,
    algorithms: WebPkiSupportedAlgorithms,
}

struct Trusted {
    roots: Arc<Roots>,
    rule: Rule,
}

impl ServerTrust {
    /// Trusts certificates for which `roots` vouch, if `rule` permits them.
    ///
    /// Fails if `roots` is empty.
    pub fn new(
        roots: Arc<Roots>,
        provider: &Arc<CryptoProvider>,
        rule: impl Fn(&CertificateDer<'_>, &[CertificateDer<'_>]) -> Result<(), Error>
        + Send
        + Sync
        + 'static,
    ) -> Result<ServerTrust, String> {
        if roots.certificates.is_empty() {
            return Err("no trusted CA certificate was found".to_owned());
        }
        Ok(ServerTrust {
            trusted: Some(Trusted { roots, rule: Box::new(rule) }),
            algorithms: provider.signature_verification_algorithms,
        })
    }

    /// Trusts any certificate.
    pub fn anyone(provider: &CryptoProvider) -> ServerTrust {
        ServerTrust { trusted: None, algorithms: provider.signature_verification_algorithms }
    }
}

impl fmt::Debug for ServerTrust {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerTrust").finish_non_exhaustive()
    }
}

impl ServerCertVerifier for ServerTrust {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(Trusted { roots, rule }) = &self.trusted else {
            return Ok(ServerCertVerified::assertion());
        };
        roots.verify(leaf, others, Purpose::Server, now, &self.algorithms)?;
        names::verify(leaf, name)?;
        rule(leaf, others)?;
        Ok(ServerCertVerified::assertion())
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
