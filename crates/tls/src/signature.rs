//! Checks the signature of a handshake, even if webpki cannot read the certificate.

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{self, WebPkiSupportedAlgorithms};
use rustls::pki_types::CertificateDer;
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, DigitallySignedStruct, Error};

use crate::der;

/// Checks that the key of `certificate` has signed `message`, by the rules of TLS 1.2.
///
/// Fails with a rustls error.
pub fn verify_tls12(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let refused = match crypto::verify_tls12_signature(message, certificate, signed, algorithms) {
        Err(refused) if ParsedCertificate::try_from(certificate).is_err() => refused,
        verified => return verified,
    };
    let info = der::key_of(certificate).ok_or(refused)?;
    let bad = Error::InvalidCertificate(CertificateError::BadSignature);
    let (algorithm, key) = der::public_key(&info).ok_or_else(|| bad.clone())?;
    let mut verifiers = algorithms
        .mapping
        .iter()
        .filter(|(scheme, _)| *scheme == signed.scheme)
        .flat_map(|(_, verifiers)| verifiers.iter());
    let is_right = verifiers.any(|verifier| {
        verifier.public_key_alg_id().as_ref() == algorithm
            && verifier.verify_signature(key, message, signed.signature()).is_ok()
    });
    if is_right { Ok(HandshakeSignatureValid::assertion()) } else { Err(bad) }
}

/// Checks that the key of `certificate` has signed `message`, by the rules of TLS 1.3.
///
/// Fails with a rustls error.
pub fn verify_tls13(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    match crypto::verify_tls13_signature(message, certificate, signed, algorithms) {
        Err(refused) if ParsedCertificate::try_from(certificate).is_err() => {
            let key = der::key_of(certificate).ok_or(refused)?;
            crypto::verify_tls13_signature_with_raw_key(message, &key, signed, algorithms)
        }
        verified => verified,
    }
}
