//! Reads the keys and signatures of certificates, even of those that webpki cannot read.

use rustls::CertificateError;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer};
use x509_parser::prelude::{FromDer, X509Certificate};

/// Returns true if `issuer` has signed `leaf`, and `leaf` names it. Checks neither validity nor uses.
pub fn has_issued(issuer: &CertificateDer<'_>, leaf: &CertificateDer<'_>) -> bool {
    let algorithms = crate::provider::all().signature_verification_algorithms;
    match (X509Certificate::from_der(issuer), X509Certificate::from_der(leaf)) {
        (Ok((_, issuer)), Ok((_, certificate))) => {
            issuer.subject().as_raw() == certificate.issuer().as_raw()
                && verify_signature(&issuer, &certificate, &algorithms).is_ok()
        }
        _ => false,
    }
}

/// Checks that the key of `issuer` has signed `certificate`.
pub(crate) fn verify_signature(
    issuer: &X509Certificate<'_>,
    certificate: &X509Certificate<'_>,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<(), CertificateError> {
    let (algorithm, signature) = signature_of(certificate).ok_or(CertificateError::BadEncoding)?;
    let (key_algorithm, key) =
        public_key(issuer.public_key().raw).ok_or(CertificateError::BadEncoding)?;
    let candidates = algorithms.all.iter();
    let mut candidates =
        candidates.filter(|it| it.signature_alg_id().as_ref() == algorithm).peekable();
    if candidates.peek().is_none() {
        return Err(CertificateError::UnsupportedSignatureAlgorithmContext {
            signature_algorithm_id: algorithm.to_vec(),
            supported_algorithms: Vec::new(),
        });
    }
    let content = certificate.tbs_certificate.as_ref();
    let is_right = candidates.any(|it| {
        it.public_key_alg_id().as_ref() == key_algorithm
            && it.verify_signature(key, content, signature).is_ok()
    });
    if is_right { Ok(()) } else { Err(CertificateError::BadSignature) }
}

/// Returns the algorithm and the bits of a certificate's signature.
fn signature_of<'a>(certificate: &X509Certificate<'a>) -> Option<(&'a [u8], &'a [u8])> {
    let (whole, _) = element(certificate.as_raw())?;
    let (_, after_content) = element(whole)?;
    let (algorithm, after_algorithm) = element(after_content)?;
    let (signature, _) = element(after_algorithm)?;
    Some((algorithm, bits(signature)?))
}

/// Returns the public key of `certificate`.
pub(crate) fn key_of(certificate: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    Some(SubjectPublicKeyInfoDer::from(parsed.public_key().raw.to_vec()))
}

/// Returns the algorithm and the bits of a public key.
pub(crate) fn public_key(info: &[u8]) -> Option<(&[u8], &[u8])> {
    let (info, _) = element(info)?;
    let (algorithm, rest) = element(info)?;
    let (key, _) = element(rest)?;
    Some((algorithm, bits(key)?))
}

/// Returns the bytes of a bit string. Returns `None` if its length is not a multiple of 8 bits.
fn bits(content: &[u8]) -> Option<&[u8]> {
    content.strip_prefix(&[0])
}

/// Returns the content of the first DER element of `der`, and the bytes after the element.
pub(crate) fn element(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&length, mut rest) = der.get(1..)?.split_first()?;
    let mut length = usize::from(length);
    if length >= 0x80 {
        let digits;
        (digits, rest) = rest.split_at_checked(length - 0x80)?;
        if digits.len() > 4 {
            return None;
        }
        length = digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit));
    }
    rest.split_at_checked(length)
}

/// Returns the tag and the content of each DER element in `der`, or `None` if one is truncated.
pub(crate) fn elements(mut der: &[u8]) -> Option<Vec<(u8, &[u8])>> {
    let mut elements = Vec::new();
    while let Some(&tag) = der.first() {
        let (content, rest) = element(der)?;
        elements.push((tag, content));
        der = rest;
    }
    Some(elements)
}
