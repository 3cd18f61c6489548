//! The name constraints of a CA, for hosts. Source: RFC 5280, section 4.2.1.10.

use std::net::IpAddr;

use x509_parser::error::X509Error;
use x509_parser::extensions::{GeneralName, GeneralSubtree};

/// Returns true if the CA with the certificate `der` may sign `host`.
pub(super) fn allow(der: &[u8], host: &str) -> Result<bool, X509Error> {
    let (_, certificate) = x509_parser::parse_x509_certificate(der)?;
    let Some(extension) = certificate.name_constraints()? else {
        return Ok(true);
    };
    let [permitted, excluded] = [
        &extension.value.permitted_subtrees,
        &extension.value.excluded_subtrees,
    ]
    .map(|subtrees| {
        subtrees
            .iter()
            .flatten()
            .filter_map(|it| contains(it, host))
            .max()
    });
    Ok(permitted != Some(false) && excluded != Some(true))
}

/// Returns `None` if the subtree is about another kind of name.
fn contains(subtree: &GeneralSubtree<'_>, host: &str) -> Option<bool> {
    match (&subtree.base, host.parse()) {
        (GeneralName::IPAddress(range), Ok(IpAddr::V4(ip))) => Some(is_in(&ip.octets(), range)),
        (GeneralName::IPAddress(range), Ok(IpAddr::V6(ip))) => Some(is_in(&ip.octets(), range)),
        (GeneralName::DNSName(domain), Err(_)) => {
            let suffix = format!(".{}", domain.trim_start_matches('.')).to_ascii_lowercase();
            Some(
                domain.is_empty()
                    || host.eq_ignore_ascii_case(domain)
                    || host.to_ascii_lowercase().ends_with(&suffix),
            )
        }
        _ => None,
    }
}

/// `range` is a network and its mask.
fn is_in(address: &[u8], range: &[u8]) -> bool {
    let (network, mask) = range.split_at(range.len() / 2);
    network.len() == address.len()
        && (0..address.len()).all(|at| (address[at] ^ network[at]) & mask[at] == 0)
}
