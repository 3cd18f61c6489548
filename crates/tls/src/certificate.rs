//! Reads certificates and revocation lists.

use std::collections::HashSet;
use std::net::IpAddr;

use x509_parser::asn1_rs::Tag;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{CertificateRevocationList, FromDer, X509Certificate};
use x509_parser::x509::AttributeTypeAndValue;

/// The parser names only its own types in an error.
const DAMAGED: &str = "its encoding is damaged: copy the file again, or issue a new one";

/// The parts of a certificate that kvd's rules and log lines need.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Certificate {
    /// The subject's common name, if it has one. If it has several, the last one, as in Go.
    pub common_name: Option<String>,
    /// Subject alternative names.
    pub dns_names: Vec<String>,
    /// Subject alternative addresses.
    pub addresses: Vec<IpAddr>,
    /// The serial number without leading zeros.
    pub serial: Vec<u8>,
    /// First second of its validity, since 1970.
    pub not_before: i64,
    /// Last second of its validity, since 1970.
    pub not_after: i64,
    /// The purposes that it allows.
    pub usable: Usable,
}

/// The purposes that the extended key usage allows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usable {
    /// True if clients may use it.
    pub by_clients: bool,
    /// True if servers may use it.
    pub by_servers: bool,
}

impl Certificate {
    /// Parses a certificate in DER.
    ///
    /// The error names the malformed part.
    pub fn read(der: &[u8]) -> Result<Certificate, String> {
        let (_, parsed) = X509Certificate::from_der(der).map_err(|_| DAMAGED)?;
        let names = parsed.subject().iter_common_name();
        let mut certificate = Certificate {
            common_name: names.last().and_then(decode_text),
            serial: without_zeros(parsed.raw_serial()),
            not_before: parsed.validity().not_before.timestamp(),
            not_after: parsed.validity().not_after.timestamp(),
            ..Certificate::default()
        };
        let alternatives = parsed.subject_alternative_name();
        if let Some(names) = alternatives.map_err(|_| "its subjectAltName is damaged")? {
            for name in &names.value.general_names {
                match name {
                    GeneralName::DNSName(name) => certificate.dns_names.push((*name).to_owned()),
                    GeneralName::IPAddress(bytes) => certificate.addresses.extend(address(bytes)),
                    _ => {}
                }
            }
        }
        let usage = parsed.extended_key_usage();
        certificate.usable = match usage.map_err(|_| "its extended key usage is damaged")? {
            None => Usable { by_clients: true, by_servers: true },
            Some(usage) => Usable {
                by_clients: usage.value.any || usage.value.client_auth,
                by_servers: usage.value.any || usage.value.server_auth,
            },
        };
        Ok(certificate)
    }
}

/// Decodes a part of a subject as Go does: T61String as Latin-1, and BMPString as UCS-2 with an optional
/// terminator. Returns `None` if it is malformed.
fn decode_text(attribute: &AttributeTypeAndValue<'_>) -> Option<String> {
    let bytes = attribute.attr_value().data;
    match attribute.attr_value().tag() {
        Tag::T61String => Some(bytes.iter().copied().map(char::from).collect()),
        Tag::BmpString => {
            let (units, []) = bytes.strip_suffix(&[0, 0]).unwrap_or(bytes).as_chunks() else {
                return None;
            };
            units.iter().map(|unit| char::from_u32(u16::from_be_bytes(*unit).into())).collect()
        }
        _ => attribute.as_str().ok().map(str::to_owned),
    }
}

pub(crate) fn address(bytes: &[u8]) -> Option<IpAddr> {
    match bytes.len() {
        4 => <[u8; 4]>::try_from(bytes).ok().map(IpAddr::from),
        16 => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
        _ => None,
    }
}

fn without_zeros(serial: &[u8]) -> Vec<u8> {
    let zeros = serial.iter().take_while(|byte| **byte == 0).count();
    serial[zeros..].to_owned()
}

/// Adds the serial numbers of a revocation list in DER to `revoked`.
///
/// The error names the malformed part.
pub fn read_revoked(der: &[u8], revoked: &mut HashSet<Vec<u8>>) -> Result<(), String> {
    let (_, list) = CertificateRevocationList::from_der(der).map_err(|_| DAMAGED)?;
    for certificate in list.iter_revoked_certificates() {
        revoked.insert(without_zeros(certificate.raw_serial()));
    }
    Ok(())
}
