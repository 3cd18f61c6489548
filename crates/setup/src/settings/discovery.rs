//! The flags for finding the initial members without `--initial-cluster`.
//!
//! Source: etcd `server/embed/config.go` (`Validate`, `PeerURLsMapAndToken`),
//! `server/etcdmain/config.go`.

use std::path::PathBuf;
use std::time::Duration;

use kvd_base::secret::Secret;

use super::reader::FlagReader;
use crate::error::{Result, invalid_settings};
use crate::flags::value;

/// The source of the initial members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Discovery {
    /// No discovery: the members are listed in `--initial-cluster`.
    #[default]
    Off,
    /// The SRV records of a domain.
    Srv(SrvDomain),
    /// The members find each other by registering in another running cluster.
    Registry(Box<Registry>),
}

/// `--discovery-srv` and `--discovery-srv-name`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SrvDomain {
    /// The domain of the records.
    pub domain: String,
    /// Distinguishes clusters in one domain; may be empty.
    pub name: String,
}

/// `--discovery-endpoints` and the flags that belong to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registry {
    /// `--discovery-token`, which names the cluster.
    pub token: Secret,
    /// `--discovery-endpoints`, without repetitions.
    pub endpoints: Vec<String>,
    /// `--discovery-dial-timeout`.
    pub dial_timeout: Duration,
    /// `--discovery-request-timeout`.
    pub request_timeout: Duration,
    /// `--discovery-keepalive-time`.
    pub keepalive_time: Duration,
    /// `--discovery-keepalive-timeout`.
    pub keepalive_timeout: Duration,
    /// `--discovery-insecure-transport`. TLS is used regardless if certificate files are given.
    pub insecure_transport: bool,
    /// `--discovery-insecure-skip-tls-verify`.
    pub insecure_skip_verify: bool,
    /// `--discovery-cert`.
    pub cert: Option<PathBuf>,
    /// `--discovery-key`.
    pub key: Option<PathBuf>,
    /// `--discovery-cacert`.
    pub cacert: Option<PathBuf>,
    /// `--discovery-user`, which may include the password.
    pub user: Option<Secret>,
    /// `--discovery-password`.
    pub password: Option<Secret>,
}

impl Discovery {
    /// Reads the flags.
    ///
    /// Fails with etcd's errors if flags conflict or a required flag is missing.
    pub(super) fn read(flags: &FlagReader<'_>) -> Result<Discovery> {
        let assignments = flags.assignments;
        let domain = flags.text("discovery-srv");
        let token = assignments.secret("discovery-token");
        let mut endpoints = value::list(assignments.get("discovery-endpoints"));
        endpoints.sort();
        endpoints.dedup();
        let has_initial_cluster =
            assignments.given("initial-cluster").is_some_and(|text| !text.is_empty());
        let methods_in_use = [has_initial_cluster, !domain.is_empty(), !endpoints.is_empty()];
        if methods_in_use.into_iter().filter(|is_used| *is_used).count() > 1 {
            return Err(invalid_settings(
                "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
                 \"discovery-endpoints\" or \"discovery-srv\"",
            ));
        }
        if token.is_none() != endpoints.is_empty() {
            return Err(invalid_settings(
                "both --discovery-token and --discovery-endpoints must be set",
            ));
        }
        let text = assignments.get("discovery-endpoints");
        if !endpoints.is_empty() && text.split(',').any(|endpoint| endpoint.trim().is_empty()) {
            return Err(invalid_settings("--discovery-endpoints must not contain empty endpoints"));
        }
        if assignments.get("discovery-fallback") == "proxy" {
            return Err(invalid_settings(
                "v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\"",
            ));
        }
        if !domain.is_empty() {
            let name = flags.text("discovery-srv-name");
            return Ok(Discovery::Srv(SrvDomain { domain, name }));
        }
        let Some(token) = token.cloned() else {
            return Ok(Discovery::Off);
        };
        Ok(Discovery::Registry(Box::new(Registry {
            token,
            endpoints,
            dial_timeout: flags.duration("discovery-dial-timeout")?,
            request_timeout: flags.duration("discovery-request-timeout")?,
            keepalive_time: flags.duration("discovery-keepalive-time")?,
            keepalive_timeout: flags.duration("discovery-keepalive-timeout")?,
            insecure_transport: flags.bool("discovery-insecure-transport"),
            insecure_skip_verify: flags.bool("discovery-insecure-skip-tls-verify"),
            cert: flags.path("discovery-cert"),
            key: flags.path("discovery-key"),
            cacert: flags.path("discovery-cacert"),
            user: assignments.secret("discovery-user").cloned(),
            password: assignments.secret("discovery-password").cloned(),
        })))
    }
}
