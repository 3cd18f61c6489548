//! Puts the errors of rustls into words, with a remedy. rustls prints most of them as names of its types.
//!
//! Each text has the word "TLS" or "certificate", so that a reader can tell it from an error of the network.

use std::io;
use std::sync::Arc;

use rustls::{AlertDescription, CertificateError, Error, OtherError, PeerIncompatible};

/// Returns the cause of an error and what to change, for the client of a connection.
pub fn explain(error: &Error) -> String {
    explain_between("client", "server", error)
}

/// As [`explain()`], for the server that accepts a connection.
pub fn explain_accept(error: &Error) -> String {
    explain_between("server", "client", error)
}

/// `local` and `remote` are the roles of the two ends: "client" and "server".
fn explain_between(local: &str, remote: &str, error: &Error) -> String {
    let text = match error {
        Error::InvalidCertificate(error) => return of_certificate(error),
        Error::AlertReceived(alert) => return of_alert(local, remote, *alert),
        Error::NoCertificatesPresented => {
            "peer sent no certificates: the client must present a certificate from a trusted CA, such \
             as with --cert and --key"
        }
        Error::InvalidMessage(_) | Error::InappropriateMessage { .. } => {
            return format!(
                "the {remote} does not speak TLS on this port: check for http:// and https:// in the URLs"
            );
        }
        Error::PeerIncompatible(
            PeerIncompatible::NoCipherSuitesInCommon | PeerIncompatible::NoKxGroupsInCommon,
        ) => "the client and the server have no TLS cipher suite in common: see --cipher-suites",
        Error::PeerIncompatible(_) => {
            "the client and the server have no TLS version or algorithm in common: see \
             --tls-min-version and --tls-max-version"
        }
        Error::InconsistentKeys(_) => "the private key does not match the certificate",
        Error::NoApplicationProtocol => "the TLS client offers neither HTTP/2 nor HTTP/1.1",
        Error::General(text) => return format!("TLS: {text}"),
        Error::DecryptError => "a TLS record was damaged in transit",
        other => return format!("the {remote} violated the TLS protocol ({other})"),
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
    let text = explain(find_within(error)?);
    Some(match text.split_once(": ") {
        Some((cause, remedy)) if remedy.contains("--") => cause.to_owned(),
        _ => text,
    })
}

/// Returns true if another library's error was caused by a certificate from an unknown CA.
pub fn is_unknown_ca(error: &(dyn std::error::Error + 'static)) -> bool {
    matches!(find_within(error), Some(Error::InvalidCertificate(CertificateError::UnknownIssuer)))
}

fn find_within<'a>(error: &'a (dyn std::error::Error + 'static)) -> Option<&'a Error> {
    if let Some(error) = error.downcast_ref::<Error>() {
        return Some(error);
    }
    // The source of an `io::Error` is not the error that it wraps, but the source of that.
    match error.downcast_ref().and_then(io::Error::get_ref) {
        Some(wrapped) => find_within(wrapped),
        None => find_within(error.source()?),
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
            "certificate signed by unknown authority: specify the issuing CA with --cacert, or for kvd \
             with --trusted-ca-file or --peer-trusted-ca-file"
        }
        BadSignature => {
            "the certificate's signature is invalid: either it was signed by another CA of the same \
             name (compare the client's and the server's CA files), or the chain has a weak key, such \
             as RSA under 2048 bits (replace that key)"
        }
        Expired | ExpiredContext { .. } => {
            "certificate expired: renew it, or correct this machine's clock"
        }
        NotValidYet | NotValidYetContext { .. } => {
            "certificate not valid yet: check the clocks of this machine and of the machine that issued it"
        }
        NotValidForNameContext { expected, presented } => {
            let names: Vec<String> = presented.iter().map(|name| strip_name_type(name)).collect();
            let names = if names.is_empty() { "no name".to_owned() } else { names.join(", ") };
            return format!(
                "certificate is valid for {names}, not for {}: use one of its names, or add this name \
                 to its subjectAltName",
                expected.to_str()
            );
        }
        NotValidForName => {
            "the certificate is not valid for the requested host name: add the name to its subjectAltName"
        }
        InvalidPurpose | InvalidPurposeContext { .. } => {
            "the certificate's extended key usage does not allow this: a server needs serverAuth, a \
             client needs clientAuth, and a member needs both"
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
    "the certificate has an unknown critical extension: reissue it without that extension";

/// Explains the errors of webpki that rustls passes on, by their names. Other texts stay as they are.
fn of_chain(name: &str) -> String {
    let text = match name {
        "UnsupportedCriticalExtension" => UNKNOWN_EXTENSION,
        _ if name.contains(' ') => name,
        _ => return format!("the certificate is malformed ({name}): issue a new one"),
    };
    text.to_owned()
}

fn of_alert(local: &str, remote: &str, alert: AlertDescription) -> String {
    use AlertDescription::*;
    match alert {
        CertificateRequired => {
            "the server requires a client certificate: provide one with --cert and --key".to_owned()
        }
        UnknownCA | DecryptError => format!(
            "the {remote} does not trust the CA that issued the {local} certificate: check the \
             {remote}'s CA file"
        ),
        CertificateExpired => format!(
            "the {local} certificate has expired or is not yet valid, according to the {remote}'s \
             clock: renew it"
        ),
        CertificateRevoked => format!("the {local} certificate is revoked: issue a new one"),
        BadCertificate | UnsupportedCertificate | CertificateUnknown | AccessDenied => format!(
            "the {remote} rejected the {local} certificate, or requires one: see the {remote}'s log"
        ),
        ProtocolVersion => "the client and the server have no TLS version in common: see \
             --tls-min-version and --tls-max-version"
            .to_owned(),
        HandshakeFailure | InsufficientSecurity => format!(
            "the {remote} aborted the TLS handshake: it may require a certificate or other cipher \
             suites"
        ),
        other => format!(
            "the {remote} closed the connection with TLS alert {}: see the {remote}'s log",
            u8::from(other)
        ),
    }
}
