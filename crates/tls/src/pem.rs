//! Reads certificates, keys and revocation lists from PEM text.
//!
//! rustls's reader takes a key's encoding from its label, whereas etcd goes by the content. It also skips a
//! section that follows a byte order mark, or that begins on the END line of the previous section. So this
//! module finds the sections, and leaves only their decoding to rustls.

use std::{fmt, iter};

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};

use crate::der;

const BEGIN: &[u8] = b"-----BEGIN ";
const DASHES: &[u8] = b"-----";
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();
/// OpenSSL's label for a certificate that may be followed by trust attributes.
const TRUSTED_CERTIFICATE: &[u8] = b"TRUSTED CERTIFICATE";

/// The reason why PEM text cannot be used. It never quotes the text, which may contain a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Error(&'static str);

/// The text contains no private key.
pub const NO_KEY: Error = Error("it contains no PEM section of the expected type");
/// A certificate has trust attributes. They may forbid its use, so they must not be ignored.
pub const TRUST_ATTRIBUTES: Error = Error(
    "a TRUSTED CERTIFICATE has trust attributes, which kvd cannot enforce: to trust it without them, \
     convert it with `openssl x509 -in OLDFILE -out NEWFILE`",
);
const NO_END: Error = Error("damaged PEM: a section has no END line");
const INVALID_BEGIN: Error = Error("damaged PEM: a section has an invalid BEGIN line");

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.0)
    }
}

impl std::error::Error for Error {}

/// Returns the certificates in their order, without those that have trust attributes.
///
/// Fails if the text is damaged, or if its only certificates have trust attributes.
pub fn certificates(text: &[u8]) -> Result<Vec<CertificateDer<'static>>, Error> {
    let mut certificates = Vec::new();
    for section in sections(text) {
        let section = section?;
        if matches!(section.label, b"CERTIFICATE" | TRUSTED_CERTIFICATE)
            && !section.has_trust_attributes()
        {
            certificates.push(section.decode()?.into());
        }
    }
    if certificates.is_empty() && has_trust_attributes(text) {
        return Err(TRUST_ATTRIBUTES);
    }
    Ok(certificates)
}

/// Returns true if [`certificates`] leaves out a certificate because of its trust attributes.
pub fn has_trust_attributes(text: &[u8]) -> bool {
    sections(text).flatten().any(|section| section.has_trust_attributes())
}

/// Returns the first private key, whichever encoding its label names.
///
/// Fails if the text is damaged or has no key, or if the key needs a password.
pub fn private_key(text: &[u8]) -> Result<PrivateKeyDer<'static>, Error> {
    if is_encrypted(text) {
        return Err(Error(
            "the key is encrypted: decrypt it with `openssl pkey -in OLDFILE -out NEWFILE`",
        ));
    }
    for section in sections(text) {
        let section = section?;
        if section.label.ends_with(b"PRIVATE KEY") {
            return PrivateKeyDer::try_from(section.decode()?).map_err(|_| {
                Error("failed to parse private key: it must be in PKCS#1, PKCS#8 or SEC1 form")
            });
        }
    }
    Err(NO_KEY)
}

/// Returns the first key or certificate in DER, whatever its label.
///
/// Fails if there is none, or if it is damaged.
pub fn first_key_or_certificate(text: &[u8]) -> Result<Vec<u8>, Error> {
    for section in sections(text) {
        let section = section?;
        // `openssl ecparam` writes this section before the key.
        if section.label != b"EC PARAMETERS" {
            return section.decode();
        }
    }
    Err(NO_KEY)
}

/// Returns true if the key in a PEM file is encrypted. Such a key cannot be used, because there is
/// no way to ask for its password.
fn is_encrypted(pem: &[u8]) -> bool {
    let marks: [&[u8]; 2] = [b"BEGIN ENCRYPTED PRIVATE KEY", b"Proc-Type: 4,ENCRYPTED"];
    marks.into_iter().any(|mark| pem.windows(mark.len()).any(|window| window == mark))
}

/// Returns the revocation lists in DER.
///
/// Fails if the text is damaged.
pub fn revocation_lists(text: &[u8]) -> Result<Vec<Vec<u8>>, Error> {
    let mut lists = Vec::new();
    for section in sections(text) {
        let section = section?;
        if section.label == b"X509 CRL" {
            lists.push(section.decode()?);
        }
    }
    Ok(lists)
}

struct Section<'a> {
    label: &'a [u8],
    base64: Vec<u8>,
}

impl Section<'_> {
    fn decode(&self) -> Result<Vec<u8>, Error> {
        // Under this label, rustls decodes in constant time, and does not interpret the content.
        let text =
            [b"-----BEGIN PRIVATE KEY-----\n", &self.base64[..], b"\n-----END PRIVATE KEY-----"];
        match PrivatePkcs8KeyDer::from_pem_slice(&text.concat()) {
            Ok(content) => Ok(content.secret_pkcs8_der().to_vec()),
            Err(_) => Err(Error("damaged PEM: a section is not base64")),
        }
    }

    fn has_trust_attributes(&self) -> bool {
        self.label == TRUSTED_CERTIFICATE
            && self.decode().is_ok_and(|content| {
                der::element(&content).is_some_and(|(_, rest)| !rest.is_empty())
            })
    }
}

/// Splits the text into its sections, and skips the comments between them.
fn sections(text: &[u8]) -> impl Iterator<Item = Result<Section<'_>, Error>> {
    let mut lines = text.split(|byte| matches!(byte, b'\n' | b'\r'));
    // The rest of the last END line, where `cat` puts the next file if a newline is missing.
    let mut after_end: Option<&[u8]> = None;
    iter::from_fn(move || {
        let begin = (after_end.take().into_iter().chain(&mut lines))
            .map(|line| line.strip_prefix(BYTE_ORDER_MARK).unwrap_or(line))
            .find(|line| {
                line.starts_with(BEGIN) || line.len() > DASHES.len() && BEGIN.starts_with(line)
            })?;
        let Some(label) =
            begin.trim_ascii_end().strip_prefix(BEGIN).and_then(|it| it.strip_suffix(DASHES))
        else {
            return Some(Err(INVALID_BEGIN));
        };
        let end = [b"-----END ", label, DASHES].concat();
        let mut base64 = Vec::new();
        for line in &mut lines {
            if let Some(rest) = line.strip_prefix(&end[..]) {
                after_end = Some(rest.trim_ascii_start());
                return Some(Ok(Section { label, base64 }));
            }
            if line.starts_with(DASHES) {
                break;
            }
            // Headers such as `friendlyName: server` may precede the content.
            if !(base64.is_empty() && line.contains(&b':')) {
                base64.extend_from_slice(line.trim_ascii());
            }
        }
        Some(Err(NO_END))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An empty DER sequence, and one that is followed by another.
    const PLAIN: &str = "MAA=";
    const WITH_ATTRIBUTES: &str = "MAAwAA==";

    fn section(label: &str, base64: &str) -> String {
        format!("-----BEGIN {label}-----\n{base64}\n-----END {label}-----")
    }

    fn count(text: &str) -> Result<usize, Error> {
        certificates(text.as_bytes()).map(|all| all.len())
    }

    #[test]
    fn joined_files_keep_all_their_sections() {
        let certificate = section("CERTIFICATE", PLAIN);
        let list = section("X509 CRL", PLAIN);
        for joint in ["", " ", "\n", "\r\n", "\u{feff}", "\n\u{feff}", "# next\n-----\n"] {
            let text =
                format!("\u{feff}{}", [&*certificate, &list, &certificate, &list].join(joint));
            assert_eq!(count(&text), Ok(2), "{text}");
            assert_eq!(revocation_lists(text.as_bytes()), Ok(vec![vec![0x30, 0]; 2]), "{text}");
        }
        assert_eq!(count(&format!("# {}", certificate.replace('\n', "\n# "))), Ok(0));
    }

    #[test]
    fn headers_before_the_content_are_skipped() {
        let headers = "friendlyName: my server\r\nlocalKeyId: 01 02\r\n\r\n";
        let text = section("CERTIFICATE", &format!("{headers}{PLAIN}"));
        assert_eq!(certificates(text.as_bytes()), Ok(vec![vec![0x30, 0].into()]));
        assert!(count(&section("CERTIFICATE", &format!("{PLAIN}\n{headers}"))).is_err());
    }

    #[test]
    fn a_truncated_section_fails_the_whole_bundle() {
        let whole = section("CERTIFICATE", PLAIN);
        for length in DASHES.len() + 1..whole.len() {
            let part = &whole[..length];
            assert!(count(&format!("{whole}\n{part}")).is_err(), "{part}");
            assert!(count(&format!("{part}\n{whole}")).is_err(), "{part}");
        }
    }

    #[test]
    fn a_certificate_with_trust_attributes_is_never_returned() {
        let plain = section("TRUSTED CERTIFICATE", PLAIN);
        let restricted = section("TRUSTED CERTIFICATE", WITH_ATTRIBUTES);
        assert_eq!(count(&plain), Ok(1));
        assert_eq!(count(&restricted), Err(TRUST_ATTRIBUTES));
        assert_eq!(count(&format!("{restricted}\n{plain}")), Ok(1));
    }

    #[test]
    fn the_content_determines_the_encoding_of_a_key() {
        for label in ["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY", "ECDSA PRIVATE KEY"] {
            let read = |base64| private_key(section(label, base64).as_bytes());
            assert!(matches!(read("MAUCAQAwAA=="), Ok(PrivateKeyDer::Pkcs8(_))));
            assert!(matches!(read("MAMCAQA="), Ok(PrivateKeyDer::Pkcs1(_))));
            assert!(matches!(read("MAMCAQE="), Ok(PrivateKeyDer::Sec1(_))));
            assert!(read(PLAIN).is_err());
        }
    }
}
