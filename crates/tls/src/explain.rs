//! Puts the errors of rustls into words, with a remedy. rustls prints most of them as names of its types.
//!
//! Each text has the word "TLS" or "certificate", so that a reader can tell it from an error of the network.

use std::io;
use std::sync::Arc;

use rustls::pki_types::pem;
use rustls::{AlertDescription, CertificateError, Error, OtherError, PeerIncompatible};

/// Returns the cause of an error and what to change.
pub fn explain(error: &Error) -> String {
    let text = match error {
        Error::InvalidCertificate(error) => return of_certificate(error),
        Error::AlertReceived(alert) => return of_alert(*alert),
        Error::NoCertificatesPresented => {
            "peer sent no certificates: it needs one that a trusted CA has signed, as with --cert and --key"
        }
        Error::InvalidMessage(_) | Error::InappropriateMessage { .. } => {
            "the other side does not speak TLS on this port: compare http:// and https:// in the URLs"
        }
        Error::PeerIncompatible(
            PeerIncompatible::NoCipherSuitesInCommon | PeerIncompatible::NoKxGroupsInCommon,
        ) => "the two sides have no TLS cipher suite in common: see --cipher-suites",
        Error::PeerIncompatible(_) => {
            "the two sides have no TLS version or algorithm in common: see --tls-min-version and \
             --tls-max-version"
        }
        Error::InconsistentKeys(_) => "the private key does not belong to the certificate",
        Error::NoApplicationProtocol => "the TLS client offers neither HTTP/2 nor HTTP/1.1",
        Error::General(text) => return format!("TLS: {text}"),
        Error::DecryptError => "a TLS record was damaged in transit",
        other => return format!("the other side broke the TLS protocol ({other})"),
    };
    text.to_owned()
}

/// Replaces an error of rustls within `error` by its explanation. Returns other errors as they are.
pub fn explain_io(error: io::Error) -> io::Error {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(inner) => io::Error::new(error.kind(), explain(inner)),
        None => error,
    }
}

/// Explains an error of rustls among the causes of another library's error. Returns `None` if there is none.
///
/// The text names no flags, because they do not apply to that library's connections.
pub fn explain_within(error: &(dyn std::error::Error + 'static)) -> Option<String> {
    if let Some(error) = error.downcast_ref() {
        let text = explain(error);
        return Some(match text.split_once(": ") {
            Some((cause, remedy)) if remedy.contains("--") => cause.to_owned(),
            _ => text,
        });
    }
    // The source of an `io::Error` is not the error that it wraps, but the source of that.
    match error.downcast_ref().and_then(io::Error::get_ref) {
        Some(wrapped) => explain_within(wrapped),
        None => explain_within(error.source()?),
    }
}

/// Describes the damage of a PEM file. The error's own text may quote parts of a key.
pub fn explain_pem(error: &pem::Error) -> &'static str {
    match error {
        pem::Error::NoItemsFound => "it has no PEM section of the right kind",
        pem::Error::MissingSectionEnd { .. } => "damaged PEM: a section has no end",
        pem::Error::IllegalSectionStart { .. } => "damaged PEM: a section has an invalid beginning",
        pem::Error::Base64Decode(_) => "damaged PEM: a section is not base64",
        _ => "damaged PEM: it cannot be read",
    }
}

/// Replaces an error of the certificate parser, which names only its own types.
pub(crate) fn damaged<E>(_: E) -> Error {
    CertificateError::BadEncoding.into()
}

/// Returns a certificate error whose explanation is `text`.
pub(crate) fn refusal(text: String) -> Error {
    CertificateError::Other(OtherError(Arc::new(io::Error::other(text)))).into()
}

fn of_certificate(error: &CertificateError) -> String {
    use CertificateError::*;
    let text = match error {
        UnknownIssuer => {
            "certificate signed by unknown authority: name the CA that signed it with --cacert, or for kvd \
             with --trusted-ca-file or --peer-trusted-ca-file"
        }
        BadSignature => {
            "the certificate's signature is wrong: another CA of the same name has signed it, so compare \
             the CA files of both sides; or the chain has a weak key, such as RSA under 2048 bits, which \
             must be replaced"
        }
        Expired | ExpiredContext { .. } => {
            "certificate expired: renew it, or correct this machine's clock"
        }
        NotValidYet | NotValidYetContext { .. } => {
            "certificate not valid yet: compare the clocks of this machine and of the one that issued it"
        }
        NotValidForNameContext { expected, presented } => {
            let names: Vec<String> = presented.iter().map(|name| strip_name_type(name)).collect();
            let names = if names.is_empty() { "no name".to_owned() } else { names.join(", ") };
            return format!(
                "certificate is valid for {names}, not for {}: use one of its names, or add this one to \
                 its subjectAltName",
                expected.to_str()
            );
        }
        NotValidForName => {
            "the certificate lacks the name of this host: add it to its subjectAltName"
        }
        InvalidPurpose | InvalidPurposeContext { .. } => {
            "the certificate's extended key usage does not allow this: a server needs serverAuth, a client \
             clientAuth, and a member both"
        }
        Revoked => "the certificate is revoked: issue a new one",
        BadEncoding => "the certificate is damaged: issue a new one",
        UnhandledCriticalExtension => UNKNOWN_EXTENSION,
        Other(OtherError(why)) => return of_chain(&why.to_string()),
        UnsupportedSignatureAlgorithmContext { .. }
        | UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => {
            "the certificate is signed with an unsupported algorithm, such as SHA-1: issue it with SHA-256"
        }
        other => return format!("the certificate is refused ({other})"),
    };
    text.to_owned()
}

fn strip_name_type(name: &str) -> String {
    // rustls wraps each name in that of its type: `DnsName("a")`.
    name.split(['(', ')']).nth(1).unwrap_or(name).replace('"', "")
}

const UNKNOWN_EXTENSION: &str =
    "the certificate has an unknown critical extension: issue it without that";

/// Explains the errors of webpki that rustls passes on, by their names. Other texts stay as they are.
fn of_chain(name: &str) -> String {
    let text = match name {
        "UnsupportedCriticalExtension" => UNKNOWN_EXTENSION,
        _ if name.contains(' ') => name,
        _ => return format!("the certificate is malformed ({name}): issue a new one"),
    };
    text.to_owned()
}

fn of_alert(alert: AlertDescription) -> String {
    use AlertDescription::*;
    let text = match alert {
        CertificateRequired => {
            "the server requires a client certificate: give one with --cert and --key"
        }
        UnknownCA | DecryptError => {
            "the other side does not trust the CA of this side's certificate: compare its CA file"
        }
        CertificateExpired => {
            "this side's certificate has expired or is not valid yet, by the other side's clock: renew it"
        }
        CertificateRevoked => "this side's certificate is revoked: issue a new one",
        BadCertificate | UnsupportedCertificate | CertificateUnknown | AccessDenied => {
            "the other side refuses this side's certificate, or requires one: its log has the reason"
        }
        ProtocolVersion => {
            "the two sides have no TLS version in common: see --tls-min-version and --tls-max-version"
        }
        HandshakeFailure | InsufficientSecurity => {
            "the other side ended the TLS handshake: it may require a certificate or other cipher suites"
        }
        other => {
            let number = u8::from(other);
            return format!("the other side ended TLS with alert {number}: its log has the reason");
        }
    };
    text.to_owned()
}
