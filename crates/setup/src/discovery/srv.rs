//! `--discovery-srv`: finds the initial members in the SRV records `_etcd-server-ssl._tcp` (https)
//! and `_etcd-server._tcp` (http) of a domain.
//!
//! A record is this member's own if it leads to an address and port of
//! `--initial-advertise-peer-urls`. It gets `--name`. The other members get numbers, because their
//! names are unknown and IDs depend on URLs alone.
//!
//! Source: etcd `client/pkg/srv/srv.go` (`GetCluster`), `server/embed/config.go`
//! (`GetDNSClusterNames`).

use std::collections::BTreeSet;
use std::future::Future;
use std::io::ErrorKind;
use std::net::IpAddr;

use anyhow::{anyhow, bail};
use kvd_base::urls::{self, Members, Url};
use tracing::{info, warn};

use crate::settings::{Resolve, Settings, SrvDomain};

/// The host and port that an SRV record points to.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Target {
    /// The host name, without the trailing dot.
    pub host: String,
    /// The peer port.
    pub port: u16,
}

/// Looks up SRV records.
pub trait Records: Sync {
    /// Returns the targets of the SRV records for `name`, or the reason why there are none.
    fn srv(&self, name: &str) -> impl Future<Output = Result<Vec<Target>, String>> + Send;
}

/// Queries the DNS servers listed in `resolv.conf`.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemRecords;

impl Records for SystemRecords {
    async fn srv(&self, name: &str) -> Result<Vec<Target>, String> {
        let records = kvd_client::srv_records(name).await?;
        let mut targets: Vec<Target> =
            records.into_iter().map(|(host, port)| Target { host, port }).collect();
        // Ignore the records' weights, which matter only to a client that picks one record.
        targets.sort();
        Ok(targets)
    }
}

/// Returns the members listed in the SRV records of `domain`, including this member.
///
/// Fails if there are no usable records, they do not describe a valid cluster, or none points to this member.
/// Error messages match etcd's where possible.
pub async fn members(
    settings: &Settings,
    domain: &SrvDomain,
    records: &impl Records,
    resolver: &impl Resolve,
) -> anyhow::Result<Members> {
    let own_urls = resolve_own_urls(&settings.advertise_peer_urls, resolver)
        .await
        .map_err(initial_cluster_error)?;
    let suffix = match domain.name.as_str() {
        "" => String::new(),
        name => format!("-{name}"),
    };
    let mut entries = Vec::new();
    let mut failures = Vec::new();
    for (scheme, service) in [("https", "etcd-server-ssl"), ("http", "etcd-server")] {
        let service = format!("{service}{suffix}");
        let name = format!("_{service}._tcp.{}", domain.domain);
        let service_lookup =
            ServiceLookup { scheme, own_name: &settings.member.name, own_urls: &own_urls };
        match service_lookup.entries(&name, records, resolver).await {
            Ok(members) => {
                info!(service, found = ?members, "got bootstrap from DNS for etcd-server");
                entries.extend(members);
            }
            Err(LookupError::HostLookupTimedOut(error)) => {
                return Err(initial_cluster_error(format!(
                    "{error}: bootstrapping without this member of {name} could create a second \
                     cluster; start again when DNS responds"
                )));
            }
            Err(LookupError::NoEntries(error)) => {
                let error = format!("error querying DNS SRV records for _{service} {error}");
                warn!(service, error, "found no SRV records for the initial members");
                failures.push(error);
            }
        }
    }
    if entries.is_empty() {
        return Err(initial_cluster_error(failures.join("\n")));
    }
    let cluster = entries.join(",");
    let members =
        urls::parse_members(&cluster).map_err(|error| initial_cluster_error(error.to_string()))?;
    if !members.contains_key(&settings.member.name) {
        bail!(
            "error setting up initial cluster: cannot find local etcd member {:?} in SRV records: no \
             record matches the scheme, host and port of --initial-advertise-peer-urls={}; the records \
             are {cluster}",
            settings.member.name,
            urls::join(&settings.advertise_peer_urls),
        );
    }
    Ok(members)
}

fn initial_cluster_error(why: String) -> anyhow::Error {
    anyhow!("error setting up initial cluster: {why}")
}

/// Appends a dot to a host name, so that the resolver applies no search domains. Returns an IP address
/// unchanged.
fn to_absolute_name(host: &str) -> String {
    match host.parse::<IpAddr>() {
        Ok(_) => host.to_owned(),
        Err(_) => format!("{host}."),
    }
}

/// One of this member's peer URLs, with the IP addresses that it resolves to.
struct OwnUrl<'a> {
    url: &'a Url,
    addresses: BTreeSet<IpAddr>,
    port: &'a str,
}

async fn resolve_own_urls<'a>(
    urls: &'a [Url],
    resolver: &impl Resolve,
) -> Result<Vec<OwnUrl<'a>>, String> {
    let mut own_urls = Vec::new();
    for url in urls {
        let Some((host, port)) = url.host_and_port() else {
            continue;
        };
        let addresses =
            resolver.resolve(host).await.map_err(|error| format!("lookup {host}: {error}"))?;
        own_urls.push(OwnUrl { url, addresses, port });
    }
    Ok(own_urls)
}

/// Why the SRV lookup for one service failed.
enum LookupError {
    /// The service has no usable records. The other service may have some.
    NoEntries(String),
    /// The lookup of a record's host timed out, so it is unknown whether that member exists.
    HostLookupTimedOut(String),
}

/// An SRV lookup for one service, either `_etcd-server-ssl` or `_etcd-server`.
struct ServiceLookup<'a> {
    scheme: &'static str,
    own_name: &'a str,
    own_urls: &'a [OwnUrl<'a>],
}

impl ServiceLookup<'_> {
    /// Returns `name=scheme://host:port` for each record, or the reason why there is none.
    async fn entries(
        &self,
        name: &str,
        records: &impl Records,
        resolver: &impl Resolve,
    ) -> Result<Vec<String>, LookupError> {
        let mut entries = Vec::new();
        let mut other_member_count = 0;
        let mut last_error = format!("lookup {name}: no records");
        for Target { host, port } in records.srv(name).await.map_err(LookupError::NoEntries)? {
            // A record has the full name of its host, so search domains must not apply.
            let addresses = match resolver.resolve(&to_absolute_name(&host)).await {
                Ok(addresses) => addresses,
                // Fail on a timeout, because omitting a member could create a second cluster. etcd skips the
                // record instead.
                Err(error) if error.kind() == ErrorKind::TimedOut => {
                    return Err(LookupError::HostLookupTimedOut(format!("lookup {host}: {error}")));
                }
                Err(error) => {
                    last_error = format!("lookup {host}: {error}");
                    warn!(record = name, host, %error, "cannot resolve the host of an SRV record");
                    continue;
                }
            };
            let port = port.to_string();
            let matching_own_url = self
                .own_urls
                .iter()
                .find(|own_url| own_url.port == port && !own_url.addresses.is_disjoint(&addresses));
            let url = if host.contains(':') {
                format!("{}://[{host}]:{port}", self.scheme)
            } else {
                format!("{}://{host}:{port}", self.scheme)
            };
            // Other members are named 0, 1, 2 and so on, as in etcd.
            let member_name = match matching_own_url {
                Some(_) => self.own_name.to_owned(),
                None => {
                    other_member_count += 1;
                    (other_member_count - 1).to_string()
                }
            };
            match matching_own_url {
                Some(own_url) if own_url.url.scheme().is_tls() != (self.scheme == "https") => {
                    last_error = format!(
                        "bootstrap at {url} from DNS for {name} has scheme mismatch with expected \
                         peer {}",
                        own_url.url
                    );
                    warn!(record = name, error = last_error, "ignoring an SRV record");
                }
                _ => entries.push(format!("{member_name}={url}")),
            }
        }
        if entries.is_empty() { Err(LookupError::NoEntries(last_error)) } else { Ok(entries) }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io;

    use super::*;

    /// A name server for tests: SRV records by name, addresses by host.
    #[derive(Default)]
    struct Zone {
        srv: BTreeMap<&'static str, Vec<(&'static str, u16)>>,
        hosts: BTreeMap<&'static str, &'static str>,
    }

    impl Records for Zone {
        async fn srv(&self, name: &str) -> Result<Vec<Target>, String> {
            let records =
                self.srv.get(name).ok_or_else(|| format!("lookup {name}: no such host"))?;
            let target =
                |(host, port): &(&str, u16)| Target { host: (*host).to_owned(), port: *port };
            Ok(records.iter().map(target).collect())
        }
    }

    impl Resolve for Zone {
        async fn resolve(&self, host: &str) -> io::Result<BTreeSet<IpAddr>> {
            // Names from records must be absolute. Names from URLs stay as they are.
            let name = host.strip_suffix('.').unwrap_or(host);
            let is_known = host.ends_with('.') == name.contains('.');
            let text = match self.hosts.get(name) {
                Some(address) if is_known => address,
                _ => host,
            };
            let address = text.parse().map_err(io::Error::other)?;
            Ok(BTreeSet::from([address]))
        }
    }

    fn settings(name: &str, advertised: &str) -> Settings {
        let arguments = [
            "--name",
            name,
            "--initial-advertise-peer-urls",
            advertised,
            "--discovery-srv",
            "example.com",
        ]
        .map(str::to_owned);
        let crate::flags::parse::Parsed::Run(mut given) =
            crate::flags::parse::command_line(&arguments).expect("flags")
        else {
            panic!("no help was asked for")
        };
        crate::settings::resolve(&mut given, false).expect("settings")
    }

    async fn find(zone: &Zone, name: &str, of: &Settings) -> Result<String, String> {
        let domain = SrvDomain { domain: "example.com".into(), name: name.into() };
        members(of, &domain, zone, zone)
            .await
            .map(|members| urls::join_members(&members))
            .map_err(|error| error.to_string())
    }

    fn zone() -> Zone {
        Zone {
            srv: BTreeMap::from([(
                "_etcd-server._tcp.example.com",
                vec![("a.example.com", 2380), ("b.example.com", 2380), ("c.example.com", 2380)],
            )]),
            hosts: BTreeMap::from([
                ("a.example.com", "10.0.0.1"),
                ("b.example.com", "10.0.0.2"),
                ("c.example.com", "10.0.0.3"),
                ("b", "10.0.0.2"),
            ]),
        }
    }

    #[tokio::test]
    async fn the_record_that_leads_here_gets_the_own_name() {
        // Another name of the same host.
        let cluster = find(&zone(), "", &settings("bee", "http://b:2380")).await;
        assert_eq!(
            cluster.expect("a cluster"),
            "0=http://a.example.com:2380,1=http://c.example.com:2380,bee=http://b.example.com:2380"
        );
    }

    #[tokio::test]
    async fn both_services_and_the_suffix_are_asked_for() {
        let mut zone = zone();
        let plain = zone.srv.remove("_etcd-server._tcp.example.com").expect("there");
        zone.srv.insert("_etcd-server-ssl-x._tcp.example.com", plain);
        let of = settings("bee", "http://b:2380");
        let missing = find(&zone, "", &of).await.expect_err("no records");
        assert_eq!(
            missing,
            "error setting up initial cluster: error querying DNS SRV records for \
             _etcd-server-ssl lookup _etcd-server-ssl._tcp.example.com: no such host\nerror \
             querying DNS SRV records for _etcd-server lookup _etcd-server._tcp.example.com: no \
             such host"
        );
        // The records are for https, the member uses http.
        let mismatch = find(&zone, "x", &of).await.expect_err("not in the records");
        assert!(mismatch.contains("cannot find local etcd member \"bee\" in SRV"), "{mismatch}");
        zone.hosts.insert("z.example.com", "10.0.0.9");
        zone.srv.insert("_etcd-server-x._tcp.example.com", vec![("z.example.com", 1)]);
        let of = settings("bee", "https://b:2380");
        assert_eq!(
            find(&zone, "x", &of).await.expect("a cluster"),
            "0=http://z.example.com:1,0=https://a.example.com:2380,1=https://c.example.com:2380,\
             bee=https://b.example.com:2380"
        );
    }

    #[tokio::test]
    async fn another_port_or_an_unknown_host_is_not_this_member() {
        let other_port = find(&zone(), "", &settings("bee", "http://b:2381")).await;
        assert!(other_port.expect_err("refused").contains("0=http://a.example.com:2380"));
        let mut zone = zone();
        zone.hosts.remove("a.example.com");
        let cluster = find(&zone, "", &settings("bee", "http://b:2380")).await;
        assert_eq!(
            cluster.expect("a cluster"),
            "0=http://c.example.com:2380,bee=http://b.example.com:2380"
        );
    }
}
