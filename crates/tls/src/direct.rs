//! Checks certificates that Go accepts and webpki refuses:
//!
//! - those of version 1, which old releases of `openssl x509 -req` create without `-extfile`,
//! - those with a critical policy,
//! - those whose extended key usage is "any",
//! - those that are marked as a CA, which `openssl req -x509 -CA` does by default.
//!
//! Such a certificate is accepted if a trusted certificate has issued it directly and may issue
//! certificates. Longer chains are left to webpki.
//!
//! Source: Go's `crypto/x509`, `Certificate.isValid` and `CheckSignatureFrom`; RFC 5280.

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, SubjectPublicKeyInfoDer};
use x509_parser::extensions::ParsedExtension;
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use crate::certificate::Certificate;

/// Returns true if webpki refuses `certificate` for its form.
fn is_odd(certificate: &X509Certificate<'_>) -> bool {
    let has_policy = |extension: &ParsedExtension<'_>| {
        matches!(extension, ParsedExtension::CertificatePolicies(_))
    };
    let mut critical = certificate.extensions().iter().filter(|one| one.critical);
    let usage = certificate.extended_key_usage().ok().flatten();
    certificate.version() != X509Version::V3
        || critical.any(|one| has_policy(one.parsed_extension()))
        || usage.is_some_and(|usage| usage.value.any)
        || certificate.is_ca()
}

/// Returns true if this module understands all critical extensions of `certificate`. It does not support
/// limits on names.
fn is_understood(certificate: &X509Certificate<'_>) -> bool {
    certificate.extensions().iter().all(|extension| {
        let parsed = extension.parsed_extension();
        let is_known = matches!(
            parsed,
            ParsedExtension::KeyUsage(_)
                | ParsedExtension::ExtendedKeyUsage(_)
                | ParsedExtension::BasicConstraints(_)
                | ParsedExtension::SubjectAlternativeName(_)
                | ParsedExtension::CertificatePolicies(_)
        );
        let has_limits = matches!(parsed, ParsedExtension::NameConstraints(_));
        parsed.error().is_none() && !has_limits && (is_known || !extension.critical)
    })
}

/// Returns true if `certificate` may issue certificates. A certificate of version 1 has no field for
/// that, so it is enough that it is trusted.
fn may_issue(certificate: &X509Certificate<'_>) -> bool {
    let Ok(constraints) = certificate.basic_constraints() else {
        return false;
    };
    let Ok(usage) = certificate.key_usage() else {
        return false;
    };
    let is_authority = match constraints {
        Some(constraints) => constraints.value.ca,
        None => certificate.version() != X509Version::V3,
    };
    is_authority && usage.is_none_or(|usage| usage.value.key_cert_sign())
}

/// Returns true if a certificate in `trusted` has issued `leaf`, and `leaf` is one that webpki
/// refuses for its form. Both must be valid at `now`, in seconds since 1970, and allowed for clients or for
/// servers.
pub(crate) fn is_issued(
    leaf: &CertificateDer<'_>,
    trusted: &[CertificateDer<'_>],
    now: i64,
    by_client: bool,
    algorithms: &WebPkiSupportedAlgorithms,
) -> bool {
    let is_usable = |der: &CertificateDer<'_>| {
        Certificate::read(der).is_ok_and(|certificate| certificate.is_usable(now, by_client))
    };
    let Ok((_, certificate)) = X509Certificate::from_der(leaf) else {
        return false;
    };
    if !is_odd(&certificate) || !is_understood(&certificate) || !is_usable(leaf) {
        return false;
    }
    trusted.iter().any(|der| {
        X509Certificate::from_der(der).is_ok_and(|(_, issuer)| {
            issuer.subject().as_raw() == certificate.issuer().as_raw()
                && may_issue(&issuer)
                && is_understood(&issuer)
                && is_usable(der)
                && has_signed(&issuer, leaf, algorithms).is_some()
        })
    })
}

/// Returns true if `issuer` has signed `leaf`, and `leaf` names it. Checks neither validity nor uses.
pub fn has_issued(issuer: &CertificateDer<'_>, leaf: &CertificateDer<'_>) -> bool {
    let algorithms = crate::provider::all().signature_verification_algorithms;
    match (
        X509Certificate::from_der(issuer),
        X509Certificate::from_der(leaf),
    ) {
        (Ok((_, issuer)), Ok((_, certificate))) => {
            issuer.subject().as_raw() == certificate.issuer().as_raw()
                && has_signed(&issuer, leaf, &algorithms).is_some()
        }
        _ => false,
    }
}

/// Returns `Some` if the key of `issuer` has signed `leaf`.
fn has_signed(
    issuer: &X509Certificate<'_>,
    leaf: &CertificateDer<'_>,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Option<()> {
    let (whole, _) = element(leaf)?;
    let (_, after_content) = element(whole)?;
    let content = &whole[..whole.len() - after_content.len()];
    let (algorithm, after_algorithm) = element(after_content)?;
    let (signature, _) = element(after_algorithm)?;
    let (key_algorithm, key) = public_key(issuer.public_key().raw)?;
    let mut fitting = algorithms.all.iter().filter(|candidate| {
        candidate.signature_alg_id().as_ref() == algorithm
            && candidate.public_key_alg_id().as_ref() == key_algorithm
    });
    let is_right = fitting.any(|fitting| {
        let signed = fitting.verify_signature(key, content, bits(signature).unwrap_or_default());
        signed.is_ok()
    });
    is_right.then_some(())
}

/// Returns the public key of `certificate`.
pub(crate) fn key_of(certificate: &CertificateDer<'_>) -> Option<SubjectPublicKeyInfoDer<'static>> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    Some(SubjectPublicKeyInfoDer::from(
        parsed.public_key().raw.to_vec(),
    ))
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
fn element(der: &[u8]) -> Option<(&[u8], &[u8])> {
    let (&length, mut rest) = der.get(1..)?.split_first()?;
    let mut length = usize::from(length);
    if length >= 0x80 {
        let digits;
        (digits, rest) = rest.split_at_checked(length - 0x80)?;
        if digits.len() > 4 {
            return None;
        }
        length = digits
            .iter()
            .fold(0, |length, digit| length << 8 | usize::from(*digit));
    }
    rest.split_at_checked(length)
}

#[cfg(test)]
mod tests;
