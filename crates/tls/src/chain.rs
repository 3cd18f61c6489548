//! Searches a path from a certificate to a trusted one, by the rules of Go, which etcd uses.
//!
//! - Each certificate of the path, the trusted one included, is valid at the time, allows the purpose, and
//!   has no unknown critical extension.
//! - Each issuer is a CA, may sign certificates, and allows as many CAs below it as there are.
//! - The names in each certificate satisfy the name constraints of all CAs above it.
//! - A trusted certificate is a path of its own, whether it is a CA or not.
//!
//! webpki cannot decide this. It takes only the name and the key of a trusted certificate, and ignores
//! `keyCertSign`. It also refuses certificates that Go accepts: of version 1, with a critical policy or the
//! usage "any", or a CA's own.
//!
//! Source: Go's `crypto/x509`, `Certificate.Verify`; RFC 5280.

use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::{CertificateError, Error};
use x509_parser::extensions::{ParsedExtension, X509Extension};
use x509_parser::prelude::{FromDer, X509Certificate, X509Version};

use crate::certificate::Certificate;
use crate::explain::{damaged, explain, refusal};
use crate::trust::Roots;
use crate::{constraints, der};

/// Most signatures that one search checks, as in Go. The other side chooses the candidates.
const SIGNATURES_MAX: usize = 100;

/// The side of a connection that shows a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// The side that connects.
    Client,
    /// The side that accepts.
    Server,
}

impl Roots {
    /// Checks that a valid path leads from `leaf` through any of `others` to a trusted certificate.
    ///
    /// The error describes the fault of `leaf`, or of an issuer.
    pub fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        purpose: Purpose,
        now: UnixTime,
        algorithms: &WebPkiSupportedAlgorithms,
    ) -> Result<(), Error> {
        let others: Vec<_> = others.iter().filter_map(|it| parse(it).ok()).collect();
        let mut search =
            Search { roots: self, others: &others, purpose, now, algorithms, signatures: 0 };
        let parsed = parse(leaf)?;
        search.check_usable(&parsed, self.contains(leaf))?;
        if self.contains(leaf) {
            return Ok(());
        }
        search.complete(&[&parsed])
    }
}

struct Search<'a> {
    roots: &'a Roots,
    others: &'a [X509Certificate<'a>],
    purpose: Purpose,
    now: UnixTime,
    algorithms: &'a WebPkiSupportedAlgorithms,
    /// Number of checked signatures.
    signatures: usize,
}

impl Search<'_> {
    /// Tries each issuer of the last certificate in `path`, which begins with the leaf.
    fn complete(&mut self, path: &[&X509Certificate<'_>]) -> Result<(), Error> {
        let last = path[path.len() - 1];
        let name = last.issuer().as_raw();
        let roots: Vec<_> = self.roots.named(name).filter_map(|it| parse(it).ok()).collect();
        let others = self.others.iter().filter(|it| it.subject().as_raw() == name);
        let candidates = roots.iter().map(|it| (it, true)).chain(others.map(|it| (it, false)));
        let mut bad_signature = None;
        let mut bad_issuer = None;
        for (issuer, is_trusted) in candidates {
            if path.iter().any(|it| it.as_raw() == issuer.as_raw()) {
                continue;
            }
            self.signatures += 1;
            if self.signatures > SIGNATURES_MAX {
                return Err(refusal(
                    "the certificate has too many possible issuers: shorten its chain".into(),
                ));
            }
            if let Err(error) = der::verify_signature(issuer, last, self.algorithms) {
                bad_signature = Some(error.into());
                continue;
            }
            match self.complete_with(path, issuer, is_trusted) {
                Ok(()) => return Ok(()),
                Err(error) => bad_issuer = bad_issuer.or(Some(error)),
            }
        }
        Err(bad_issuer.or(bad_signature).unwrap_or(CertificateError::UnknownIssuer.into()))
    }

    fn complete_with(
        &mut self,
        path: &[&X509Certificate<'_>],
        issuer: &X509Certificate<'_>,
        is_trusted: bool,
    ) -> Result<(), Error> {
        check_may_issue(issuer, is_trusted, path.len() - 1)
            .and_then(|()| self.check_usable(issuer, is_trusted))
            .map_err(|error| {
                let name = issuer.subject().to_string();
                refusal(format!(
                    "the certificate's issuer {name:?} is refused: {}",
                    explain(&error)
                ))
            })?;
        if !is_trusted {
            self.complete(&[path, &[issuer]].concat())?;
        }
        // This comes last, so that an untrusted chain causes no comparisons.
        constraints::check(issuer, path)
    }

    fn check_usable(&self, parsed: &X509Certificate<'_>, is_trusted: bool) -> Result<(), Error> {
        let certificate = Certificate::read(parsed.as_raw()).map_err(damaged)?;
        let now = i64::try_from(self.now.as_secs()).unwrap_or(i64::MAX);
        let allows_purpose = match self.purpose {
            Purpose::Client => certificate.usable.by_clients,
            Purpose::Server => certificate.usable.by_servers,
        };
        let mut critical = parsed.extensions().iter().filter(|it| it.critical);
        let fault = if now < certificate.not_before {
            CertificateError::NotValidYet
        } else if now > certificate.not_after {
            CertificateError::Expired
        } else if !allows_purpose {
            CertificateError::InvalidPurpose
        } else if !critical.all(|it| is_understood(it, is_trusted)) {
            CertificateError::UnhandledCriticalExtension
        } else {
            return constraints::check_supported(parsed);
        };
        Err(fault.into())
    }
}

fn check_may_issue(
    issuer: &X509Certificate<'_>,
    is_trusted: bool,
    cas_below: usize,
) -> Result<(), Error> {
    let constraints = issuer.basic_constraints().map_err(damaged)?.map(|it| it.value);
    let usage = issuer.key_usage().map_err(damaged)?.map(|it| it.value);
    let cas_max = constraints.and_then(|it| it.path_len_constraint);
    // Earlier versions have no field that marks a CA.
    let is_old_root = is_trusted && issuer.version() != X509Version::V3;
    let fault = if !constraints.map_or(is_old_root, |it| it.ca) {
        "it is not a CA: use an issuer with basicConstraints=CA:TRUE"
    } else if usage.is_some_and(|it| it.flags != 0 && !it.key_cert_sign()) {
        "it may not sign certificates: use an issuer with keyUsage=keyCertSign"
    } else if cas_max.is_some_and(|most| cas_below > most as usize) {
        "the chain is longer than this CA's pathlen allows: use fewer intermediate CAs"
    } else {
        return Ok(());
    };
    Err(refusal(fault.into()))
}

/// Returns true if an extension may be critical.
fn is_understood(extension: &X509Extension<'_>, is_trusted: bool) -> bool {
    use ParsedExtension::*;
    match extension.parsed_extension() {
        KeyUsage(_)
        | ExtendedKeyUsage(_)
        | BasicConstraints(_)
        | SubjectAlternativeName(_)
        | NameConstraints(_)
        | CRLDistributionPoints(_)
        | CertificatePolicies(_)
        | PolicyMappings(_)
        | InhibitAnyPolicy(_) => true,
        // Policies matter only if a certificate below the trusted one requires them.
        PolicyConstraints(it) => is_trusted || it.require_explicit_policy.is_none(),
        _ => false,
    }
}

fn parse(der: &[u8]) -> Result<X509Certificate<'_>, Error> {
    match X509Certificate::from_der(der) {
        Ok(([], parsed)) if parsed.signature == parsed.signature_algorithm => Ok(parsed),
        _ => Err(CertificateError::BadEncoding.into()),
    }
}

#[cfg(test)]
mod tests;
