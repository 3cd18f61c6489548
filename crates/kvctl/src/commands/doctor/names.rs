//! Finds the host names of members that this machine cannot resolve.

use std::collections::BTreeSet;

use kvd_base::tasks;
use kvd_client::Endpoint;

use crate::commands::cluster::roster::{MemberContact, REQUEST_TIMEOUT};

/// Returns a message for each host name of a stopped member that DNS cannot resolve. The messages are only
/// informational, because doctor already reports the stopped member as a problem.
pub(super) async fn describe_unresolved_hosts(contacts: &[MemberContact]) -> Vec<String> {
    let missing = unresolvable_hosts(member_hosts(contacts, false)).await;
    // If the names of running members do not resolve either, this machine simply uses a different DNS from
    // the cluster.
    if missing.is_empty() || !unresolvable_hosts(member_hosts(contacts, true)).await.is_empty() {
        return Vec::new();
    }
    missing
        .iter()
        .map(|host| {
            format!(
                "the name {host} cannot be resolved on this machine: check the name and your DNS server"
            )
        })
        .collect()
}

fn member_hosts(contacts: &[MemberContact], is_running: bool) -> BTreeSet<String> {
    contacts
        .iter()
        .filter(|it| it.is_running() == is_running)
        .flat_map(|it| it.member.peer_ur_ls.iter().chain(&it.member.client_ur_ls))
        .filter_map(|url| host_and_port(url))
        .collect()
}

async fn unresolvable_hosts(hosts: BTreeSet<String>) -> Vec<String> {
    let lookups = hosts.into_iter().map(|host| async move {
        let lookup =
            tokio::time::timeout(REQUEST_TIMEOUT, tokio::net::lookup_host(host.clone())).await;
        let is_found = lookup.is_ok_and(|result| result.is_ok_and(|mut all| all.next().is_some()));
        (!is_found).then_some(host)
    });
    tasks::join_all(lookups).await.into_iter().flatten().collect()
}

/// Returns `host:port` of a URL.
fn host_and_port(url: &str) -> Option<String> {
    Endpoint::parse(url).ok()?;
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    rest.contains(':').then(|| rest.trim_end_matches('/').to_owned())
}
