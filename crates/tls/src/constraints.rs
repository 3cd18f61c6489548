//! Checks name constraints, which limit the names that a CA may sign, by Go's rules.
//!
//! A CA lists *permitted* and *excluded* subtrees of DNS names, IP addresses, email addresses and URIs. They
//! apply to the subject alternative names of every certificate below it, but not to the subject. A name must
//! match no excluded subtree and, if there are permitted subtrees of its kind, at least one of those.
//!
//! Subtrees of other kinds, such as directory names and UPNs, are ignored unless the extension is critical.
//!
//! Differs from etcd:
//! - A subtree that is malformed, or critical and unsupported, forbids only the names of its kind, because it
//!   does not apply to other names. Go refuses the whole CA, but kvd 0.3.0 accepted it, and an upgrade must
//!   not lock out its members and clients.
//! - A malformed name, or a URI without a host name, is refused only if the CA constrains names of its kind,
//!   because it cannot violate the other constraints. Depending on its Go version, etcd refuses it below a CA
//!   with any name constraints.
//! - As in Go 1.26, the constraints also apply to the alternative names of intermediate CAs, and a wildcard
//!   must not cover an excluded name. etcd checks neither if it was built with an older Go.
//! - A subtree of `.` matches every name, because older builds of etcd accept it. etcd refuses such a CA if
//!   it was built with Go 1.26.
//! - A chain is refused if the number of its names times the number of one CA's subtrees exceeds 250,000.
//!   This bounds the work of a handshake.
//!
//! Source: Go's `crypto/x509`; RFC 5280, section 4.2.1.10.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use rustls::Error;
use x509_parser::extensions::GeneralName;
use x509_parser::oid_registry::OID_X509_EXT_NAME_CONSTRAINTS;
use x509_parser::prelude::{FromDer, X509Certificate};

use crate::certificate::address;
use crate::der::elements;
use crate::explain::{damaged, refusal};

/// Limit on names times subtrees for one CA. The other side of the connection chooses both.
const COMPARISONS_MAX: usize = 250_000;

// DER tags.
const SEQUENCE: u8 = 0x30;
const PERMITTED: u8 = 0xa0;
const EXCLUDED: u8 = 0xa1;
const TAG_NUMBER_MASK: u8 = 0x1f;

/// Returns true if the name constraints of the certificate `ca` allow `host`, a DNS name or an IP address.
///
/// Fails if the certificate or its constraints are malformed.
pub fn may_sign(ca: &[u8], host: &str) -> Result<bool, Error> {
    let (_, ca) = X509Certificate::from_der(ca).map_err(damaged)?;
    let (kind, bytes) = match host.parse() {
        Ok(IpAddr::V4(ip)) => (Kind::Ip, ip.octets().to_vec()),
        Ok(IpAddr::V6(ip)) => (Kind::Ip, ip.octets().to_vec()),
        Err(_) => (Kind::Dns, host.into()),
    };
    Ok(Constraints::read(&ca)?.violation(Name { kind, bytes: &bytes }).is_none())
}

/// Checks that the constraints of `certificate` can be read, and do not forbid every subject.
pub(crate) fn check_supported(certificate: &X509Certificate<'_>) -> Result<(), Error> {
    if Constraints::read(certificate)?.forbidden.contains(&Kind::Directory) {
        return Err(refusal(
            "the certificate has critical constraints on directory names, which are not supported: issue it \
             with nameConstraints that are not critical".into(),
        ));
    }
    Ok(())
}

/// Checks the names of the certificates `below` a CA against its constraints.
pub(crate) fn check(ca: &X509Certificate<'_>, below: &[&X509Certificate<'_>]) -> Result<(), Error> {
    let constraints = Constraints::read(ca)?;
    let mut names = Vec::new();
    for certificate in below {
        if let Some(extension) = certificate.subject_alternative_name().map_err(damaged)? {
            names.extend(extension.value.general_names.iter().map(Name::new));
        }
    }
    let subtrees = constraints.permitted.len() + constraints.excluded.len();
    if names.len().saturating_mul(subtrees) > COMPARISONS_MAX {
        return Err(refusal(
            "the certificate has too many names to check its CA's name constraints: issue it with fewer \
             subjectAltName entries".into(),
        ));
    }
    for name in names {
        if let Some(violation) = constraints.violation(name) {
            return Err(refusal(format!(
                "the certificate's {name} {violation} the name constraints of the CA {:?}: remove the name \
                 from subjectAltName, or use another CA",
                ca.subject().to_string()
            )));
        }
    }
    Ok(())
}

#[derive(Default)]
struct Constraints<'a> {
    permitted: Vec<Name<'a>>,
    excluded: Vec<Name<'a>>,
    /// The kinds that have a subtree which can be neither checked nor ignored.
    forbidden: BTreeSet<Kind>,
}

impl<'a> Constraints<'a> {
    fn read(certificate: &X509Certificate<'a>) -> Result<Self, Error> {
        let Some(extension) =
            certificate.get_extension_unique(&OID_X509_EXT_NAME_CONSTRAINTS).map_err(damaged)?
        else {
            return Ok(Constraints::default());
        };
        Constraints::parse(extension.value, extension.critical).ok_or_else(|| {
            refusal("the certificate's name constraints are malformed: issue a new one".into())
        })
    }

    /// Returns `None` if the extension is malformed. x509-parser would skip the lists that it cannot read,
    /// and so allow every name.
    fn parse(der: &'a [u8], is_critical: bool) -> Option<Self> {
        let [(SEQUENCE, lists)] = elements(der)?[..] else {
            return None;
        };
        let mut constraints = Constraints::default();
        for (tag, subtrees) in elements(lists)? {
            let list = match tag {
                PERMITTED => &mut constraints.permitted,
                EXCLUDED => &mut constraints.excluded,
                _ => return None,
            };
            for (_, subtree) in elements(subtrees)? {
                let (tag, bytes) = *elements(subtree)?.first()?;
                let kind = Kind::from_tag((tag & TAG_NUMBER_MASK).into());
                let subtree = Name { kind, bytes };
                if subtree.is_valid_subtree() {
                    list.push(subtree);
                } else if is_critical || !matches!(kind, Kind::Directory | Kind::Other(_)) {
                    constraints.forbidden.insert(kind);
                }
            }
        }
        Some(constraints)
    }

    /// Describes how `name` violates the constraints. Returns `None` if it is allowed.
    fn violation(&self, name: Name<'_>) -> Option<&'static str> {
        if self.forbidden.contains(&name.kind) {
            return Some("is subject to a malformed or unsupported entry in");
        }
        let permitted = Vec::from_iter(self.permitted.iter().filter(|it| it.kind == name.kind));
        let excluded = Vec::from_iter(self.excluded.iter().filter(|it| it.kind == name.kind));
        if permitted.is_empty() && excluded.is_empty() {
            return None;
        }
        let Some(name) = name.parse() else {
            return Some("has a form that cannot be checked against");
        };
        if excluded.iter().any(|it| name.is_within(it) || name.is_wildcard_for(it)) {
            Some("is excluded by")
        } else if permitted.is_empty() || permitted.iter().any(|it| name.is_within(it)) {
            None
        } else {
            Some("is not permitted by")
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Email,
    Dns,
    Uri,
    Ip,
    Directory,
    /// Any other kind, by its tag number. A UPN is an `otherName`, which has the number 0.
    Other(u32),
}

impl Kind {
    fn from_tag(number: u32) -> Kind {
        match number {
            1 => Kind::Email,
            2 => Kind::Dns,
            4 => Kind::Directory,
            6 => Kind::Uri,
            7 => Kind::Ip,
            _ => Kind::Other(number),
        }
    }
}

/// A subject alternative name or a subtree, as it is encoded. An IP subtree is a network and its mask.
#[derive(Clone, Copy)]
struct Name<'a> {
    kind: Kind,
    bytes: &'a [u8],
}

impl<'a> Name<'a> {
    fn new(name: &GeneralName<'a>) -> Self {
        let (kind, bytes) = match *name {
            GeneralName::RFC822Name(text) => (Kind::Email, text.as_bytes()),
            GeneralName::DNSName(text) => (Kind::Dns, text.as_bytes()),
            GeneralName::URI(text) => (Kind::Uri, text.as_bytes()),
            GeneralName::IPAddress(bytes) => (Kind::Ip, bytes),
            GeneralName::Invalid(tag, bytes) => (Kind::from_tag(tag.0), bytes),
            GeneralName::DirectoryName(_) => (Kind::Directory, &[][..]),
            GeneralName::OtherName(_, bytes) => (Kind::Other(0), bytes),
            GeneralName::X400Address(ref any) | GeneralName::EDIPartyName(ref any) => {
                (Kind::from_tag(any.tag().0), any.data)
            }
            GeneralName::RegisteredID(_) => (Kind::Other(8), &[][..]),
        };
        Name { kind, bytes }
    }

    fn text(&self) -> Option<&'a str> {
        str::from_utf8(self.bytes).ok()
    }

    /// Returns `None` if the name is malformed, or is a URI without a DNS name.
    fn parse(&self) -> Option<ParsedName<'a>> {
        match self.kind {
            Kind::Directory | Kind::Other(_) => None,
            Kind::Ip => address(self.bytes).map(|_| ParsedName::Address(self.bytes)),
            Kind::Dns => self.text().filter(|it| is_domain(it)).map(ParsedName::Host),
            Kind::Uri => uri_host(self.text()?).map(ParsedName::Host),
            Kind::Email => {
                split_mailbox(self.text()?).map(|(user, host)| ParsedName::Mailbox(user, host))
            }
        }
    }

    fn is_valid_subtree(&self) -> bool {
        match (self.kind, self.text()) {
            (Kind::Ip, _) => matches!(self.bytes.len(), 8 | 32),
            (Kind::Directory | Kind::Other(_), _) | (_, None) => false,
            (_, Some("" | ".")) => true,
            (Kind::Email, Some(text)) if text.contains('@') => split_mailbox(text).is_some(),
            (Kind::Uri, Some(text)) if text.parse::<IpAddr>().is_ok() => false,
            (_, Some(text)) => is_domain(text.strip_prefix('.').unwrap_or(text)),
        }
    }
}

impl fmt::Display for Name<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = String::from_utf8_lossy(self.bytes);
        match (self.kind, address(self.bytes)) {
            (Kind::Ip, Some(ip)) => write!(f, "IP address {ip}"),
            (Kind::Ip, None) => write!(f, "IP address"),
            (Kind::Dns, _) => write!(f, "DNS name {text:?}"),
            (Kind::Uri, _) => write!(f, "URI {text:?}"),
            (Kind::Email, _) => write!(f, "email address {text:?}"),
            (Kind::Directory | Kind::Other(_), _) => write!(f, "UPN or other name"),
        }
    }
}

/// The parts of a name that constraints apply to.
enum ParsedName<'a> {
    Address(&'a [u8]),
    Host(&'a str),
    /// The user and the host.
    Mailbox(String, &'a str),
}

impl ParsedName<'_> {
    fn is_within(&self, subtree: &Name<'_>) -> bool {
        match self {
            ParsedName::Address(ip) => {
                let (network, mask) = subtree.bytes.split_at(subtree.bytes.len() / 2);
                network.len() == ip.len()
                    && (0..ip.len()).all(|at| (ip[at] ^ network[at]) & mask[at] == 0)
            }
            ParsedName::Host(host) => is_in_domain(host, subtree.bytes),
            ParsedName::Mailbox(user, host) => match subtree.text().and_then(split_mailbox) {
                Some((only_user, only_host)) => {
                    *user == only_user && host.eq_ignore_ascii_case(only_host)
                }
                None => is_in_domain(host, subtree.bytes),
            },
        }
    }

    /// Returns true for `*.example.com` and the subtree `db.example.com`.
    fn is_wildcard_for(&self, subtree: &Name<'_>) -> bool {
        if let ParsedName::Host(host) = self
            && let Some(domain) = host.strip_prefix("*.")
            && let Some((_, parent)) = subtree.text().and_then(|it| it.split_once('.'))
        {
            return domain.eq_ignore_ascii_case(parent);
        }
        false
    }
}

/// Returns true if `host` is `domain` or below it. A domain with a leading dot matches only hosts below it,
/// and an empty domain or a single dot matches all.
fn is_in_domain(host: &str, domain: &[u8]) -> bool {
    let (head, tail) = host.as_bytes().split_at(host.len().saturating_sub(domain.len()));
    let is_at_label = head.is_empty() || head.ends_with(b".") || domain.starts_with(b".");
    matches!(domain, b"" | b".") || is_at_label && tail.eq_ignore_ascii_case(domain)
}

fn is_domain(text: &str) -> bool {
    text.bytes().all(|it| it.is_ascii_graphic()) && !text.split('.').any(str::is_empty)
}

/// Returns the host of a URI, or `None` if that is not a DNS name.
fn uri_host(uri: &str) -> Option<&str> {
    let (scheme, rest) = uri.split_once("://")?;
    let authority = rest.split(['/', '?', '#']).next()?;
    let host_and_port = authority.rsplit('@').next()?;
    let (host, port) = host_and_port.split_once(':').unwrap_or((host_and_port, ""));
    let is_valid = !scheme.contains([':', '/', '?', '#'])
        && !authority.contains(['\\', '['])
        && !host.contains('%')
        && port.bytes().all(|it| it.is_ascii_digit());
    (is_valid && is_domain(host) && host.parse::<IpAddr>().is_err()).then_some(host)
}

/// Splits an email address into its unquoted user and its host. Returns `None` if it is malformed.
fn split_mailbox(mailbox: &str) -> Option<(String, &str)> {
    let (user, host) = mailbox.rsplit_once('@')?;
    let mut characters = match user.strip_prefix('"') {
        Some(quoted) => quoted.strip_suffix('"')?.chars(),
        None if is_domain(user) && !user.contains(|it| "\"(),:;<>@[]".contains(it)) => user.chars(),
        None => return None,
    };
    let mut unquoted = String::new();
    while let Some(character) = characters.next() {
        unquoted.push(if character == '\\' { characters.next()? } else { character });
    }
    is_domain(host).then_some((unquoted, host))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Go's versions disagree on some of these, so the comparison with etcd cannot cover them.
    #[test]
    fn another_spelling_does_not_escape_an_exclusion() {
        for (kind, subtree, name, is_allowed) in [
            (Kind::Dns, "db.a.test", "*.A.test", false),
            (Kind::Dns, "db.b.a.test", "*.a.test", true),
            (Kind::Dns, "a.test", "a.test.", false),
            (Kind::Dns, ".", "a.test", false),
            (Kind::Uri, "a.test", "x://b.test@a.test:1", false),
            (Kind::Uri, "a.test", "x://a.test@b.test:1", true),
            (Kind::Uri, "a.test", "x://%61.test", false),
            (Kind::Uri, "a.test", "x://[::1]", false),
            (Kind::Email, "ann@a.test", r#""a\nn"@A.test"#, false),
        ] {
            let constraints = Constraints {
                excluded: vec![Name { kind, bytes: subtree.as_bytes() }],
                ..Constraints::default()
            };
            let violation = constraints.violation(Name { kind, bytes: name.as_bytes() });
            assert_eq!(violation.is_none(), is_allowed, "{name}");
        }
    }

    #[test]
    fn an_empty_or_truncated_list_hides_no_constraint() {
        let der = b"\x30\x09\xa0\x00\xa1\x05\x30\x03\x82\x01a";
        assert_eq!(Constraints::parse(der, true).unwrap().excluded.len(), 1);
        assert!(Constraints::parse(b"\x30\x07\xa1\x05\x30\x03\x82\x02a", true).is_none());
    }
}
