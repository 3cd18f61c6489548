//! Compares the names in a certificate with a host name, by webpki's rule and by Go's, in which a
//! star stands for the whole first label.
//!
//! webpki wants two labels after a star, because no certificate should be valid for `*.com`. But in
//! a cluster a certificate for `*.etcd` is used by `etcd-0.etcd`, `etcd-1.etcd` and so on, and Go
//! accepts it.
//!
//! Source: Go's `crypto/x509`, `VerifyHostname`, `matchHostnames`, which etcd uses everywhere.

use std::net::IpAddr;

use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, Error};

use crate::certificate::Certificate;

/// Checks that `leaf` is valid for `name`.
///
/// Fails with a rustls error if it is not.
pub fn verify(leaf: &CertificateDer<'_>, name: &ServerName<'_>) -> Result<(), Error> {
    let verified = match ParsedCertificate::try_from(leaf) {
        Ok(leaf) => verify_server_name(&leaf, name),
        // webpki cannot read the certificate.
        Err(_) if has_exactly(leaf, name) => Ok(()),
        Err(_) => Err(CertificateError::NotValidForName.into()),
    };
    match verified {
        Err(_) if has_wildcard(leaf, name) => Ok(()),
        verified => verified,
    }
}

fn has_exactly(leaf: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    Certificate::read(leaf).is_ok_and(|certificate| match name {
        ServerName::DnsName(host) => {
            let text = host.as_ref();
            let host = text.strip_suffix('.').unwrap_or(text);
            certificate.dns_names.iter().any(|name| name.eq_ignore_ascii_case(host))
        }
        ServerName::IpAddress(address) => certificate.addresses.contains(&IpAddr::from(*address)),
        _ => false,
    })
}

/// Returns true if `leaf` has a name with a star that matches `name`.
fn has_wildcard(leaf: &CertificateDer<'_>, name: &ServerName<'_>) -> bool {
    let ServerName::DnsName(host) = name else {
        return false;
    };
    Certificate::read(leaf).is_ok_and(|certificate| {
        certificate.dns_names.iter().any(|name| covers(name, host.as_ref()))
    })
}

/// Returns true if `pattern`, which is `*.` and at least one label, matches `host` except for its
/// first label.
fn covers(pattern: &str, host: &str) -> bool {
    let host = host.strip_suffix('.').unwrap_or(host);
    let Some(rest) = pattern.strip_prefix("*.") else {
        return false;
    };
    match host.split_once('.') {
        Some((first, behind)) => {
            is_label(first) && rest.split('.').all(is_label) && behind.eq_ignore_ascii_case(rest)
        }
        None => false,
    }
}

fn is_label(label: &str) -> bool {
    let mut bytes = label.bytes();
    !label.starts_with('-')
        && bytes.all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
        && !label.is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_is_one_whole_label_as_in_go() {
        for (pattern, host) in [
            ("*.etcd", "etcd-0.etcd"),
            ("*.etcd", "ETCD-0.Etcd."),
            ("*.etcd.kvd.svc", "etcd-0.etcd.kvd.svc"),
        ] {
            assert!(covers(pattern, host), "{pattern} {host}");
        }
        for (pattern, host) in [
            ("*.etcd", "etcd"),
            ("*.etcd", ".etcd"),
            ("*.etcd", "a.b.etcd"),
            ("*.etcd", "a.other"),
            ("*", "etcd"),
            ("*.", "etcd."),
            ("a*.etcd", "ab.etcd"),
            ("*.*", "a.b"),
            ("*.*.etcd", "a.b.etcd"),
            ("etcd-0.etcd", "etcd-0.etcd"),
        ] {
            assert!(!covers(pattern, host), "{pattern} {host}");
        }
    }

    #[test]
    fn a_certificate_for_one_label_behind_a_star_is_taken() {
        let names = ["*.etcd".to_owned(), "plain.etcd".to_owned()];
        let made = rcgen::generate_simple_self_signed(names).unwrap();
        let leaf = made.cert.der();
        let verify = |name: &str| verify(leaf, &ServerName::try_from(name).unwrap());
        for name in ["etcd-0.etcd", "plain.etcd", "etcd-0.etcd."] {
            assert_eq!(verify(name), Ok(()), "{name}");
        }
        for name in ["etcd", "a.b.etcd", "etcd-0.other", "127.0.0.1"] {
            let refused = verify(name).expect_err(name);
            assert!(crate::explain(&refused).contains("not for"), "{refused:?}");
        }
    }
}
