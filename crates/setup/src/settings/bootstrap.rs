//! Checks the flags about the cluster for a member without data.
//!
//! Names may resolve late. In a StatefulSet a pod starts before DNS knows it. And the command line
//! in `variants/document` advertises `http://etcd-0:2380`, where `--initial-cluster` has
//! `http://etcd-0.etcd:2380`: both are the same member, because they resolve to the same address,
//! possibly only after some seconds. So a name that does not resolve is tried again each second for
//! 30 s.
//!
//! Source: etcd `server/config/config.go` (`VerifyBootstrap`, `VerifyJoinExisting`) and
//! `pkg/netutil/netutil.go`.

use std::collections::BTreeSet;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use kvd_base::urls::{self, Members, Url};
use tokio::time::Instant;
use tracing::{info, warn};

use super::types::Settings;
use crate::error::{Result, invalid_settings};

const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Finds the addresses of a host name.
pub trait Resolve: Sync {
    /// Returns all addresses of `host`.
    fn resolve(&self, host: &str) -> impl Future<Output = io::Result<BTreeSet<IpAddr>>> + Send;
}

/// Asks the system's resolver.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemResolver;

impl Resolve for SystemResolver {
    async fn resolve(&self, host: &str) -> io::Result<BTreeSet<IpAddr>> {
        let addresses = kvd_raft::lookup::addresses(host, 0).await?;
        Ok(addresses.iter().map(SocketAddr::ip).collect())
    }
}

impl Settings {
    /// Checks a first start with `--initial-cluster-state new`: `--initial-cluster` must have this
    /// member with the URLs that it advertises, and no URL twice.
    ///
    /// May take 30 s if names do not resolve. Must not be called on a restart, because the data
    /// directory has the members then, and names may have changed.
    pub async fn verify_bootstrap(&self, resolver: &impl Resolve) -> Result<()> {
        let urls = self.own_initial_urls()?;
        self.check_advertised_urls(urls, resolver).await?;
        check_no_duplicates(&self.initial_cluster)
    }

    /// Checks a first start with `--initial-cluster-state existing`. The running cluster knows this
    /// member's URLs, so they are not compared here.
    pub fn verify_join(&self) -> Result<()> {
        self.own_initial_urls()?;
        check_no_duplicates(&self.initial_cluster)
    }

    fn own_initial_urls(&self) -> Result<&[Url]> {
        match self.initial_cluster.get(&self.member.name) {
            Some(urls) => Ok(urls),
            None => Err(invalid_settings(format!(
                "couldn't find local name {:?} in the initial cluster configuration",
                self.member.name
            ))),
        }
    }

    async fn check_advertised_urls(
        &self,
        listed_urls: &[Url],
        resolver: &impl Resolve,
    ) -> Result<()> {
        let cause =
            match check_same_addresses(&self.advertise_peer_urls, listed_urls, resolver).await {
                Ok(()) => return Ok(()),
                Err(cause) => cause,
            };
        let advertised_urls = &self.advertise_peer_urls;
        let missing_urls: Vec<String> = listed_urls
            .iter()
            .filter(|url| !advertised_urls.contains(url))
            .map(|url| format!("{}={url}", self.member.name))
            .collect();
        if !missing_urls.is_empty() {
            let missing_urls = missing_urls.join(",");
            let advertised_urls = urls::join(advertised_urls);
            return Err(invalid_settings(format!(
                "--initial-cluster has {missing_urls} but missing from \
                 --initial-advertise-peer-urls={advertised_urls} ({cause})"
            )));
        }
        let missing_urls: Vec<&str> = advertised_urls
            .iter()
            .filter(|url| !listed_urls.contains(url))
            .map(Url::as_str)
            .collect();
        let cluster =
            urls::join_members(&Members::from([(self.member.name.clone(), listed_urls.to_vec())]));
        Err(invalid_settings(format!(
            "--initial-advertise-peer-urls has {} but missing from --initial-cluster={cluster}",
            missing_urls.join(",")
        )))
    }
}

fn check_no_duplicates(members: &Members) -> Result<()> {
    let mut seen_urls = BTreeSet::new();
    if members.values().flatten().all(|url| seen_urls.insert(url)) {
        return Ok(());
    }
    let cluster = urls::join_members(members);
    Err(invalid_settings(format!("initial cluster {cluster} has duplicate url")))
}

/// Checks that both URL lists resolve to the same addresses and ports. The error names the difference.
///
/// Differs from etcd: if a name has several addresses, one common address is enough. etcd compares
/// the first of each.
pub(crate) async fn check_same_addresses(
    left: &[Url],
    right: &[Url],
    resolver: &impl Resolve,
) -> std::result::Result<(), String> {
    if left.len() != right.len() {
        return Err(format!("len({:?}) != len({:?})", urls::texts(left), urls::texts(right)));
    }
    if BTreeSet::from_iter(left) == BTreeSet::from_iter(right) {
        return Ok(());
    }
    let deadline = Instant::now() + RESOLVE_TIMEOUT;
    let mut unmatched_urls = Vec::new();
    for url in right {
        unmatched_urls.push((url, resolve_with_retries(url, deadline, resolver).await?));
    }
    for url in left {
        let left_addresses = resolve_with_retries(url, deadline, resolver).await?;
        let port = url.host_and_port().map(|(_, port)| port);
        let match_position = unmatched_urls.iter().position(|(other, other_addresses)| {
            let same_port = other.host_and_port().map(|(_, port)| port) == port;
            let share_address = !left_addresses.is_disjoint(other_addresses) || *other == url;
            other.scheme() == url.scheme() && same_port && share_address
        });
        match match_position {
            Some(at) => drop(unmatched_urls.swap_remove(at)),
            None => {
                let other_urls: Vec<String> =
                    unmatched_urls.iter().map(|(url, _)| url.to_string()).collect();
                return Err(format!("resolved urls: {:?} != {other_urls:?}", url.as_str()));
            }
        }
    }
    Ok(())
}

async fn resolve_with_retries(
    url: &Url,
    deadline: Instant,
    resolver: &impl Resolve,
) -> std::result::Result<BTreeSet<IpAddr>, String> {
    let Some((host, _)) = url.host_and_port() else {
        return Ok(BTreeSet::new());
    };
    loop {
        let error = match resolver.resolve(host).await {
            Ok(addresses) if !addresses.is_empty() => {
                info!(url = %url, host, "resolved-addr" = ?addresses, "resolved URL Host");
                return Ok(addresses);
            }
            Ok(_) => "no addresses".to_owned(),
            Err(error) => error.to_string(),
        };
        let is_last_attempt = Instant::now() + RETRY_INTERVAL > deadline;
        warn!(
            url = %url,
            host,
            "retry-interval" = ?RETRY_INTERVAL,
            error,
            "failed to resolve URL Host{}",
            if is_last_attempt { "; returning" } else { "" }
        );
        if is_last_attempt {
            return Err(format!("failed to resolve {:?} ({error})", url.as_str()));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
#[path = "bootstrap_tests.rs"]
mod tests;
