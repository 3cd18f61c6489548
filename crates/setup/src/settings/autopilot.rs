//! Reads the autopilot flags, which apply with `--initial-cluster-state auto`.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use kvd_autopilot::discovery::{self, Source};
use kvd_autopilot::name::ordinal;
use kvd_autopilot::plan::Cleanup;
use kvd_base::secret::{Secret, hide_credentials};
use kvd_base::urls::Url;

use super::reader::FlagReader;
use crate::error::{Result, invalid_settings};

/// The largest allowed number of founding members. Each write waits for a majority of them.
const BOOTSTRAP_EXPECT_MAX: u64 = 31;

/// The settings of a member in auto mode.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Autopilot {
    /// `--discovery-dns`.
    pub discovery: Vec<Source>,
    /// `--autopilot-find-peers`.
    pub find_peers: bool,
    /// `--autopilot-bootstrap-expect`.
    pub expect: u32,
    /// `--autopilot-first-ordinal`.
    pub first_ordinal: u32,
    /// `--autopilot-stabilization-time`.
    pub stabilization: Duration,
    /// `--autopilot-cleanup-dead-members`, with the dead member threshold and the minimum quorum.
    pub cleanup: Option<Cleanup>,
    /// The source of the desired member count.
    pub desired: Option<DesiredFrom>,
}

/// A source of the desired member count.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DesiredFrom {
    /// A StatefulSet in the Kubernetes cluster of this process.
    StatefulSet {
        /// `None` means the namespace of the pod.
        namespace: Option<String>,
        /// The StatefulSet's name.
        name: String,
    },
    /// A file that contains the count.
    File(PathBuf),
    /// An HTTP server that returns the number.
    Url {
        /// `HOST:PORT`.
        authority: String,
        /// Begins with `/`. Its query may hold a token.
        path: Secret,
    },
}

/// Reads the autopilot flags. Returns `None` unless `--initial-cluster-state` is `auto`.
///
/// Fails if the flags conflict.
pub(super) fn read(flags: &FlagReader<'_>, advertise_peer: &[Url]) -> Result<Option<Autopilot>> {
    if flags.text("initial-cluster-state") != "auto" {
        return Ok(None);
    }
    let port = advertise_peer.iter().find_map(|url| {
        let (_, port) = url.host_and_port()?;
        port.parse::<u16>().ok()
    });
    let Some(port) = port else {
        let message = "--initial-cluster-state auto needs a peer URL with a host and a port in \
                   --initial-advertise-peer-urls";
        return Err(invalid_settings(message));
    };
    let text = flags.text("discovery-dns");
    let discovery = discovery::parse(&text, port).map_err(|entry| {
        invalid_settings(format!(
            "--discovery-dns: {entry:?} is neither HOST, HOST:PORT nor file:PATH"
        ))
    })?;
    if discovery.is_empty() {
        let message = "--initial-cluster-state auto needs --discovery-dns: the names or addresses of \
                   the members";
        return Err(invalid_settings(message));
    }
    let founder_count = flags.uint("autopilot-bootstrap-expect");
    if !(1..=BOOTSTRAP_EXPECT_MAX).contains(&founder_count) {
        let message =
            format!("--autopilot-bootstrap-expect must be from 1 to {BOOTSTRAP_EXPECT_MAX}");
        return Err(invalid_settings(message));
    }
    let cleanup = if flags.bool("autopilot-cleanup-dead-members") {
        Some(Cleanup {
            threshold: flags.duration("autopilot-dead-member-threshold")?,
            min_quorum: read_u32(flags, "autopilot-min-quorum")?,
        })
    } else {
        None
    };
    let founder_count = read_u32(flags, "autopilot-bootstrap-expect")?;
    let first_ordinal = if flags.assignments.is_set("autopilot-first-ordinal") {
        read_u32(flags, "autopilot-first-ordinal")?
    } else {
        lowest_listed_ordinal(&flags.text("name"), &discovery, founder_count)
    };
    Ok(Some(Autopilot {
        discovery,
        find_peers: flags.bool("autopilot-find-peers"),
        expect: founder_count,
        first_ordinal,
        stabilization: flags.duration("autopilot-stabilization-time")?,
        cleanup,
        desired: read_desired_source(flags)?,
    }))
}

fn read_u32(flags: &FlagReader<'_>, flag: &str) -> Result<u32> {
    u32::try_from(flags.uint(flag)).map_err(|_| invalid_settings(format!("--{flag} is too large")))
}

/// Returns the lowest ordinal in `--discovery-dns`, such as 1 for `host-1,host-2`. Returns 0 if fewer than
/// `founder_count` members are listed, because the others' ordinals are unknown.
fn lowest_listed_ordinal(name: &str, discovery: &[Source], founder_count: u32) -> u32 {
    let Some((set_name, own_ordinal)) = ordinal(name) else {
        return 0;
    };
    let listed_ordinals = discovery.iter().filter_map(|source| match source {
        Source::Host { host, .. } => ordinal(host.split('.').next()?),
        Source::File(_) => None,
    });
    let mut ordinals: BTreeSet<u32> = listed_ordinals
        .filter(|(listed_set, _)| *listed_set == set_name)
        .map(|(_, number)| number)
        .collect();
    // No listed host has an ordinal, for example because the list contains only the name of a headless
    // service.
    if ordinals.is_empty() {
        return 0;
    }
    ordinals.insert(own_ordinal);
    match ordinals.first() {
        Some(first) if ordinals.len() >= founder_count as usize => *first,
        _ => 0,
    }
}

fn read_desired_source(flags: &FlagReader<'_>) -> Result<Option<DesiredFrom>> {
    let set_name = flags.non_empty("autopilot-statefulset");
    let file = flags.non_empty("autopilot-desired-replicas-file");
    let url = flags.assignments.secret("autopilot-desired-replicas-url");
    let set_name = match (set_name, file, url) {
        (None, None, None) => return Ok(None),
        (None, Some(path), None) => return Ok(Some(DesiredFrom::File(path.into()))),
        (None, None, Some(url)) => return parse_desired_url(url.expose()).map(Some),
        (Some(set_name), None, None) => set_name,
        _ => {
            let message = "--autopilot-statefulset, --autopilot-desired-replicas-file and \
                       --autopilot-desired-replicas-url are mutually exclusive: use one of them";
            return Err(invalid_settings(message));
        }
    };
    let (namespace, name) = match set_name.split_once('/') {
        Some((namespace, name)) => (Some(namespace), name),
        None => (None, set_name.as_str()),
    };
    if !is_kubernetes_name(name)
        || namespace.is_some_and(|namespace| !is_kubernetes_name(namespace))
    {
        let message =
            format!("--autopilot-statefulset: {set_name:?} is neither NAME nor NAMESPACE/NAME");
        return Err(invalid_settings(message));
    }
    Ok(Some(DesiredFrom::StatefulSet {
        namespace: namespace.map(str::to_owned),
        name: name.to_owned(),
    }))
}

fn is_kubernetes_name(text: &str) -> bool {
    !text.is_empty()
        && text.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c))
}

/// Reads `http://HOST:PORT/PATH`.
fn parse_desired_url(url: &str) -> Result<DesiredFrom> {
    let parts = url.strip_prefix("http://").map(|rest| {
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let has_port = authority.rsplit_once(':').is_some_and(|(host, port)| {
            !host.is_empty() && port.parse::<u16>().is_ok_and(|port| port != 0)
        });
        (authority, path, has_port && !authority.contains(['@', '?']))
    });
    let has_valid_characters = url.chars().all(|c| c.is_ascii_graphic() && c != '#');
    match parts {
        Some((authority, path, true)) if has_valid_characters => Ok(DesiredFrom::Url {
            authority: authority.to_owned(),
            path: Secret::new(if path.is_empty() { "/" } else { path }),
        }),
        _ => {
            let url = hide_credentials(url);
            let message = format!(
                "--autopilot-desired-replicas-url: {url:?} is not of the form http://HOST:PORT/PATH"
            );
            Err(invalid_settings(message))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_members_that_are_listed_begin_the_cluster() {
        for (name, listed, first) in [
            ("host-1", "host-1,host-2,host-3", 1),
            ("host-3", "host-1.example.org,host-2.example.org:2380", 1),
            ("etcd-2", "etcd", 0),
            ("host-4", "host-3,host-4", 0),
            ("a", "a,b,c", 0),
        ] {
            let discovery = discovery::parse(listed, 2380).expect("a list");
            assert_eq!(lowest_listed_ordinal(name, &discovery, 3), first, "{name} of {listed}");
        }
        let all = discovery::parse("etcd", 2380).expect("a list");
        assert_eq!(lowest_listed_ordinal("etcd-1", &all, 1), 0, "etcd-1 does not begin alone");
    }
}
