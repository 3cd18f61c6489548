//! Decides if a certificate is trusted.
//!
//! webpki checks the chain. Three rules of Go are added, because etcd's users rely on them:
//!
//! - A trusted certificate is accepted as a server's own, even if it may sign others. `openssl req
//!   -x509` creates such certificates.
//! - A certificate that webpki cannot read may be valid ([`direct`]).
//! - A name with a star may have only one label after the star ([`names`]).
//!
//! Source: Go's `crypto/x509`, `Certificate.Verify`.

use std::fmt;
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, Error, RootCertStore, SignatureScheme};

use crate::certificate::Certificate;
use crate::{direct, explain, names, signature};

/// The trusted certificates.
#[derive(Debug)]
pub struct Roots {
    store: Arc<RootCertStore>,
    certificates: Vec<CertificateDer<'static>>,
}

impl Roots {
    /// Trusts `certificates`.
    ///
    /// Errors: the number of the certificate that cannot be trusted, and the reason.
    pub fn new(certificates: Vec<CertificateDer<'static>>) -> Result<Roots, String> {
        let mut store = RootCertStore::empty();
        for (at, certificate) in certificates.iter().enumerate() {
            let added = store.add(certificate.clone());
            added.map_err(|error| format!("certificate {}: {}", at + 1, explain(&error)))?;
        }
        Ok(Roots {
            store: Arc::new(store),
            certificates,
        })
    }

    /// Trusts the system's certificates.
    ///
    /// Errors: the reason why there are none.
    pub fn of_system() -> Result<Roots, String> {
        let native = rustls_native_certs::load_native_certs();
        let mut store = RootCertStore::empty();
        let (added, _) = store.add_parsable_certificates(native.certs.iter().cloned());
        if added == 0 {
            let why: Vec<String> = native.errors.iter().map(ToString::to_string).collect();
            return Err(why.join("; "));
        }
        Ok(Roots {
            store: Arc::new(store),
            certificates: native.certs,
        })
    }

    /// The trusted certificates that may issue others, for webpki.
    pub fn store(&self) -> Arc<RootCertStore> {
        Arc::clone(&self.store)
    }

    /// Returns true if `leaf` is valid although webpki refuses it. It must be valid at `now` and
    /// allowed for this use. It is either trusted itself, or issued by a trusted certificate and
    /// unreadable for webpki.
    pub fn vouch(
        &self,
        leaf: &CertificateDer<'_>,
        now: UnixTime,
        by_client: bool,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> bool {
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        if self.certificates.iter().any(|root| root == leaf) {
            return Certificate::read(leaf).is_ok_and(|leaf| leaf.is_usable(now, by_client));
        }
        direct::is_issued(leaf, &self.certificates, now, by_client, algorithms)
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
    chain: Arc<WebPkiServerVerifier>,
    roots: Arc<Roots>,
    rule: Rule,
}

impl ServerTrust {
    /// Trusts certificates for which `roots` vouch, if `rule` permits them.
    ///
    /// Errors: `roots` is empty.
    pub fn new(
        roots: Arc<Roots>,
        provider: &Arc<CryptoProvider>,
        rule: impl Fn(&CertificateDer<'_>, &[CertificateDer<'_>]) -> Result<(), Error>
        + Send
        + Sync
        + 'static,
    ) -> Result<ServerTrust, String> {
        let chain =
            WebPkiServerVerifier::builder_with_provider(roots.store(), Arc::clone(provider));
        Ok(ServerTrust {
            trusted: Some(Trusted {
                chain: chain.build().map_err(|error| error.to_string())?,
                roots,
                rule: Box::new(rule),
            }),
            algorithms: provider.signature_verification_algorithms,
        })
    }

    /// Trusts any certificate.
    pub fn anyone(provider: &CryptoProvider) -> ServerTrust {
        ServerTrust {
            trusted: None,
            algorithms: provider.signature_verification_algorithms,
        }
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
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(Trusted { chain, roots, rule }) = &self.trusted else {
            return Ok(ServerCertVerified::assertion());
        };
        match chain.verify_server_cert(leaf, others, name, ocsp, now) {
            Ok(_) => {}
            // The name is checked last, so everything else is valid.
            Err(error) if names::is_about_names(&error) && names::has_wildcard(leaf, name) => {}
            Err(_) if roots.vouch(leaf, now, false, &self.algorithms) => {
                names::verify(leaf, name)?;
            }
            Err(error) => return Err(error),
        }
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
