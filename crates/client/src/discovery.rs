//! Endpoints from DNS: the SRV records `_etcd-client-ssl._tcp` and `_etcd-client._tcp` of a domain.
//!
//! Source: etcd `client/pkg/srv/srv.go`.

use crate::error::{Error, Result};

/// Asks the system's resolver for the endpoints of a domain. Returns those with TLS first. `name`
/// distinguishes the clusters of one domain and may be empty.
///
/// Fails with [`Error::Discovery`] if neither record can be read.
pub async fn discover(domain: &str, name: &str) -> Result<Vec<String>> {
    let suffix = match name {
        "" => String::new(),
        name => format!("-{name}"),
    };
    let mut endpoints = Vec::new();
    let mut errors = Vec::new();
    for (service, scheme) in [("etcd-client-ssl", "https"), ("etcd-client", "http")] {
        let domain = domain.trim_end_matches('.');
        match srv_records(&format!("_{service}{suffix}._tcp.{domain}.")).await {
            Ok(records) => {
                endpoints
                    .extend(records.iter().map(|(host, port)| format!("{scheme}://{host}:{port}")));
            }
            Err(error) => errors.push(error),
        }
    }
    if errors.len() == 2 {
        // Both have the same reason if there is no resolver.
        errors.dedup();
        let reason = errors.join(" and ");
        return Err(Error::Discovery { reason });
    }
    Ok(endpoints)
}

/// Returns the host and port of each SRV record `name`, by priority and weight. The member uses this, too.
///
/// Fails with the reason if there are none.
#[doc(hidden)]
pub async fn srv_records(name: &str) -> std::result::Result<Vec<(String, u16)>, String> {
    kvd_dns::srv_records(name).await
}
