//! Implements etcd's rule that a member's certificate must match the address that it connects from.
//!
//! A certificate without subject alternative names (SANs) passes. Otherwise it must contain the caller's IP
//! address, or a DNS name that matches the address by forward or reverse lookup. A wildcard name can match
//! only by reverse lookup.
//!
//! Source: etcd `client/pkg/transport/listener_tls.go`, `checkCertSAN`.

use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvd_base::tasks;
use kvd_raft::lookup::{self, Lookups};
use kvd_tls::Certificate;

/// Time limit for all DNS lookups of one check.
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks the certificate of a caller from `address`.
///
/// Fails with a description of the mismatch, in etcd's words.
pub(super) async fn verify_address_in_san(
    certificate: &Certificate,
    address: IpAddr,
) -> Result<(), String> {
    let address = address.to_canonical();
    let Certificate { addresses, dns_names, .. } = certificate;
    if addresses.is_empty() && dns_names.is_empty() {
        return Ok(());
    }
    if addresses.contains(&address) {
        return Ok(());
    }
    if dns_names.is_empty() {
        let names: Vec<String> = addresses.iter().map(ToString::to_string).collect();
        return Err(format!("x509: certificate is valid for {}, not {address}", names.join(", ")));
    }
    let why =
        match tokio::time::timeout(RESOLVE_TIMEOUT, any_name_matches_address(dns_names, address))
            .await
        {
            Ok(Ok(true)) => return Ok(()),
            Ok(Ok(false)) => String::new(),
            Ok(Err(error)) => format!(" ({error})"),
            Err(_) => " (the names were not resolved in time)".to_owned(),
        };
    let names: Vec<String> = dns_names.iter().map(|name| format!("{name:?}")).collect();
    let quoted = names.join(" ");
    Err(format!("tls: \"{address}\" does not match any of DNSNames [{quoted}]{why}"))
}

/// Reverse lookups in progress, which concurrent handshakes share.
static REVERSE_LOOKUPS: LazyLock<Lookups<String>> = LazyLock::new(Lookups::default);

/// Reports whether one of `names` matches `address` in DNS.
///
/// The forward lookups run first and concurrently, because a reverse lookup can be slow if the address has no
/// name. The system resolver comes next: it knows the hosts file, but returns only one name per address.
/// Finally, the name servers are asked directly for all PTR records.
async fn any_name_matches_address(names: &[String], address: IpAddr) -> Result<bool, String> {
    let mut failure = None;
    let mut resolving: FuturesUnordered<_> = names
        .iter()
        .filter(|name| !name.starts_with("*."))
        .map(|name| lookup::addresses(name, 0))
        .collect();
    while let Some(resolved) = resolving.next().await {
        match resolved {
            Ok(addresses) => {
                let mut addresses = addresses.iter().map(|resolved| resolved.ip().to_canonical());
                if addresses.any(|resolved| resolved == address) {
                    return Ok(true);
                }
            }
            Err(error) => failure = Some(error.to_string()),
        }
    }
    let reverse_lookup = |_| async move {
        Ok(tasks::spawn_blocking(move || dns_lookup::lookup_addr(&address)).await??)
    };
    match REVERSE_LOOKUPS.join(&address.to_string(), reverse_lookup).await {
        Ok(host) if host_matches_any_san(names, &host) => return Ok(true),
        Ok(_) => {}
        Err(error) => failure = failure.or(Some(error.to_string())),
    }
    match kvd_dns::names_of(address).await {
        Ok(hosts) if hosts.iter().any(|host| host_matches_any_san(names, host)) => return Ok(true),
        Ok(_) => {}
        Err(error) => failure = failure.or(Some(error)),
    }
    failure.map_or(Ok(false), Err)
}

fn host_matches_any_san(names: &[String], host: &str) -> bool {
    let host = host.trim_end_matches('.');
    names.iter().any(|name| host_matches_san(name, host))
}

/// Returns true if `host` equals `name`, or matches its `*`.
fn host_matches_san(name: &str, host: &str) -> bool {
    match name.strip_prefix('*') {
        Some(end) if end.starts_with('.') => host.ends_with(end),
        _ => name == host,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(addresses: &[&str], names: &[&str]) -> Certificate {
        Certificate {
            addresses: addresses.iter().map(|a| a.parse().unwrap()).collect(),
            dns_names: names.iter().map(|name| (*name).to_owned()).collect(),
            ..Certificate::default()
        }
    }

    #[tokio::test]
    async fn the_callers_address_must_fit() {
        let here: IpAddr = "127.0.0.1".parse().unwrap();
        for (addresses, names) in [
            (&[][..], &[][..]),
            (&["127.0.0.1"], &[]),
            (&["10.0.0.1", "127.0.0.1"], &["other.invalid"]),
            (&[], &["localhost"]),
            (&["10.0.0.1"], &["localhost"]),
        ] {
            let outcome = verify_address_in_san(&certificate(addresses, names), here).await;
            assert_eq!(outcome, Ok(()), "{addresses:?} {names:?}");
        }
        let mapped: IpAddr = "::ffff:127.0.0.1".parse().unwrap();
        assert_eq!(verify_address_in_san(&certificate(&["127.0.0.1"], &[]), mapped).await, Ok(()));
        let wrong = verify_address_in_san(&certificate(&["10.0.0.1"], &[]), here).await;
        assert_eq!(
            wrong.expect_err("wrong"),
            "x509: certificate is valid for 10.0.0.1, not 127.0.0.1"
        );
        let wrong = verify_address_in_san(&certificate(&["10.0.0.1"], &["other.invalid"]), here)
            .await
            .expect_err("wrong");
        assert!(
            wrong.starts_with(
                "tls: \"127.0.0.1\" does not match any of DNSNames [\"other.invalid\"]"
            ),
            "{wrong}"
        );
    }

    #[test]
    fn a_wildcard_matches_subdomains() {
        assert!(host_matches_san("*.example.com", "a.b.example.com"));
        assert!(!host_matches_san("*.example.com", "example.com"));
        assert!(!host_matches_san("*.example.com", "a.example.org"));
        assert!(host_matches_san("a.example.com", "a.example.com"));
        assert!(!host_matches_san("*", "a"));
    }
}
