//! Looks up the addresses of other members.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use kvd_autopilot::discovery::{self, Source};
use kvd_base::tasks;

/// Only this many addresses of a DNS name are used. Any more would indicate a misconfiguration.
const ADDRESSES_PER_NAME_MAX: usize = 256;

/// The result of a lookup.
#[derive(Debug, Default)]
pub struct Addresses {
    /// The addresses, each with the host name that resolved to it.
    pub hosts: BTreeMap<SocketAddr, String>,
    /// Each host name or file whose lookup failed, with the reason.
    pub failures: Vec<(String, String)>,
}

/// Resolves all sources. `port` is the default for lines in a file that specify no port.
pub async fn lookup(sources: &[Source], port: u16) -> Addresses {
    let mut result = Addresses::default();
    let mut hosts = Vec::new();
    for source in sources {
        match source {
            Source::Host { host, port } => hosts.push((host.clone(), *port)),
            Source::File(path) => match read(path, port).await {
                Ok(listed_hosts) => hosts.extend(listed_hosts),
                Err(why) => result.failures.push((source.to_string(), why)),
            },
        }
    }
    let lookups = hosts.into_iter().map(|(host, port)| async move {
        let lookup_result = kvd_raft::lookup::addresses(&host, port).await;
        (host, lookup_result)
    });
    for (host, lookup_result) in tasks::join_all(lookups).await {
        match lookup_result {
            Ok(addresses) if addresses.is_empty() => {
                result.failures.push((host, "the name resolves to no address".to_owned()));
            }
            Ok(addresses) => {
                for address in addresses.into_iter().take(ADDRESSES_PER_NAME_MAX) {
                    result.hosts.entry(address).or_insert_with(|| host.clone());
                }
            }
            Err(error) => result.failures.push((host, error.to_string())),
        }
    }
    result
}

async fn read(path: &str, port: u16) -> Result<Vec<(String, u16)>, String> {
    let text = super::files::read(path.as_ref()).await.map_err(|error| error.to_string())?;
    let listed_hosts = discovery::parse_lines(&text, port)
        .map_err(|line| format!("{line:?} is neither HOST nor HOST:PORT"))?;
    Ok(listed_hosts
        .into_iter()
        .filter_map(|line| match line {
            Source::Host { host, port } => Some((host, port)),
            Source::File(_) => None,
        })
        .collect())
}
