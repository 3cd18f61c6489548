//! Flags that all commands have.

use std::time::Duration;

use clap::Args;
use kvd_client::TlsOptions;

use super::common::parse_byte_count;
use crate::failure::Failure;
use crate::go_text::duration;

/// The flags that every command accepts. Their names and defaults match etcdctl's.
#[derive(Args, Clone, Debug)]
pub(crate) struct Globals {
    /// addresses of the members, separated by commas
    #[arg(long, global = true, hide = true, value_name = "strings",
          default_value = "127.0.0.1:2379", action = clap::ArgAction::Append)]
    endpoints: Vec<String>,
    /// print the settings in use to standard error
    #[arg(long, global = true, hide = true)]
    pub(crate) debug: bool,
    /// print results as simple, table, json, fields or protobuf
    #[arg(
        short,
        long,
        global = true,
        hide = true,
        value_name = "string",
        default_value = "simple"
    )]
    pub(crate) write_out: String,
    /// show keys and values in hexadecimal
    #[arg(long, global = true, hide = true)]
    pub(crate) hex: bool,
    /// how long to wait for a connection
    #[arg(long, global = true, hide = true, value_name = "duration", default_value = "2s",
          value_parser = duration::parse)]
    pub(crate) dial_timeout: Duration,
    /// True if the user set `--dial-timeout` explicitly.
    #[arg(skip)]
    pub(crate) is_dial_timeout_given: bool,
    /// how long to wait for the answer to a request
    #[arg(long, global = true, hide = true, value_name = "duration", default_value = "5s",
          value_parser = duration::parse)]
    pub(crate) command_timeout: Duration,
    /// True if the user set `--command-timeout` explicitly.
    #[arg(skip)]
    pub(super) is_command_timeout_given: bool,
    /// ping the server after a connection has been silent for this long
    #[arg(long, global = true, hide = true, value_name = "duration", default_value = "2s",
          value_parser = duration::parse)]
    pub(crate) keepalive_time: Duration,
    /// close a connection if a ping stays unanswered for this long
    #[arg(long, global = true, hide = true, value_name = "duration", default_value = "6s",
          value_parser = duration::parse)]
    pub(crate) keepalive_timeout: Duration,
    /// size of the largest request to send, in bytes (0 means 2 MiB)
    #[arg(long, global = true, hide = true, value_name = "int", default_value = "0",
          value_parser = parse_byte_count, allow_hyphen_values = true)]
    pub(crate) max_request_bytes: i64,
    /// size of the largest response to accept, in bytes (0 means 2 GiB)
    #[arg(long, global = true, hide = true, value_name = "int", default_value = "0",
          value_parser = parse_byte_count, allow_hyphen_values = true)]
    pub(crate) max_recv_bytes: i64,
    /// connect without TLS, unless an https endpoint or another flag requires it
    #[arg(long, global = true, hide = true, default_value = "true")]
    insecure_transport: bool,
    /// also use the endpoints without TLS that --discovery-srv finds
    #[arg(long, global = true, hide = true, default_value = "true")]
    insecure_discovery: bool,
    /// trust any server certificate, which lets others impersonate the server; only for tests
    #[arg(long = "insecure-skip-tls-verify", global = true, hide = true)]
    insecure_skip_tls_verify: bool,
    /// file with the client certificate for mTLS
    #[arg(long, global = true, hide = true, value_name = "string")]
    pub(crate) cert: Option<String>,
    /// file with the private key for --cert
    #[arg(long, global = true, hide = true, value_name = "string")]
    key: Option<String>,
    /// file with the CA certificates to trust
    #[arg(long, global = true, hide = true, value_name = "string")]
    cacert: Option<String>,
    /// log in with this JSON Web Token instead of --user and --password
    #[arg(long, global = true, hide = true, value_name = "string")]
    auth_jwt_token: Option<String>,
    /// log in as name or name:password; without a password, kvctl asks for one
    #[arg(long, global = true, hide = true, value_name = "string")]
    user: Option<String>,
    /// password for --user, which must then be only a name
    #[arg(long, global = true, hide = true, value_name = "string")]
    password: Option<String>,
    /// profile to read global flags from (see `kvctl profile`)
    #[arg(long, global = true, hide = true, value_name = "string")]
    profile: Option<String>,
    /// The name of the profile in use, whether `--profile` or `kvctl profile use` selected it. `None` if the
    /// command addresses other endpoints than the profile's.
    #[arg(skip)]
    pub(super) used_profile: Option<String>,
    /// The flags with which a suggested command reaches the same cluster, each preceded by a space. They
    /// include no login.
    #[arg(skip)]
    pub(crate) connection_flags: String,
    /// find the endpoints in this domain's DNS SRV records
    #[arg(short = 'd', long, global = true, hide = true, value_name = "string")]
    discovery_srv: Option<String>,
    /// suffix of the SRV service name, if the domain has several clusters
    #[arg(long, global = true, hide = true, value_name = "string")]
    discovery_srv_name: Option<String>,
}

impl Globals {
    /// Adds the profile's name to a confirmation prompt, so that the user does not mistake one cluster for
    /// another.
    pub(crate) fn prompt_with_profile(&self, question: &str) -> String {
        match &self.used_profile {
            Some(name) => format!("Profile {name}: {question}"),
            None => question.to_owned(),
        }
    }

    /// Returns the name of the profile, if one was given.
    pub(super) fn profile(&self) -> Option<&str> {
        non_empty(&self.profile)
    }

    /// Returns the endpoints. The flag may be repeated or hold a list. etcdctl reads the list as CSV, so
    /// double quotes, as a Compose file may leave them, are not part of an endpoint.
    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.endpoints
            .iter()
            .flat_map(|list| list.split(','))
            .map(|endpoint| endpoint.trim().trim_matches('"'))
            .map(str::to_owned)
            .filter(|endpoint| !endpoint.is_empty())
            .collect()
    }

    /// Returns the value of `--user`, which is `name` or `name:password`, or `None` if it is unset or empty.
    pub(crate) fn user(&self) -> Option<&str> {
        non_empty(&self.user)
    }

    pub(crate) fn password(&self) -> Option<&str> {
        non_empty(&self.password)
    }

    pub(crate) fn auth_jwt_token(&self) -> Option<&str> {
        non_empty(&self.auth_jwt_token)
    }

    /// Returns `--command-timeout` if the user set it explicitly. Slow commands use this to ignore the
    /// default.
    pub(crate) fn explicit_command_timeout(&self) -> Option<Duration> {
        self.is_command_timeout_given.then_some(self.command_timeout)
    }

    /// Returns the DNS domain that lists the endpoints, if one was given.
    pub(crate) fn discovery(&self) -> Option<SrvDiscovery<'_>> {
        Some(SrvDiscovery {
            domain: non_empty(&self.discovery_srv)?,
            name: non_empty(&self.discovery_srv_name).unwrap_or_default(),
            is_insecure: self.insecure_discovery,
        })
    }

    /// Returns the TLS options, or `None` if no flag enables TLS.
    pub(crate) fn tls(&self) -> Result<Option<TlsOptions>, Failure> {
        for (name, value) in [("cert", &self.cert), ("key", &self.key), ("cacert", &self.cacert)] {
            if value.as_deref() == Some("") {
                let message = format!("empty string is passed to --{name} option");
                return Err(Failure::bad_args(message));
            }
        }
        let files = TlsFiles {
            cert: non_empty(&self.cert),
            key: non_empty(&self.key),
            cacert: non_empty(&self.cacert),
        };
        let mut tls = files.options(self.insecure_transport)?;
        // The endpoints come from DNS, which could be spoofed, so require the `--discovery-srv` domain in the
        // servers' certificates.
        let domain = self.discovery().filter(|discovery| !discovery.is_insecure);
        if let Some(discovery) = domain {
            tls = Some(tls.unwrap_or_default().server_name(discovery.domain));
        }
        if self.insecure_skip_tls_verify {
            tls = Some(tls.unwrap_or_default().skip_verification());
        }
        Ok(tls)
    }
}

/// The values of `--discovery-srv` and the flags that belong to it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SrvDiscovery<'g> {
    pub(crate) domain: &'g str,
    /// The suffix of the DNS SRV service name, which selects one of several clusters in the domain. May be
    /// empty.
    pub(crate) name: &'g str,
    /// True if endpoints without TLS are accepted.
    pub(crate) is_insecure: bool,
}

/// The TLS files, from the global flags or from `make-mirror`'s destination flags.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TlsFiles<'f> {
    pub(crate) cert: Option<&'f str>,
    pub(crate) key: Option<&'f str>,
    pub(crate) cacert: Option<&'f str>,
}

impl TlsFiles<'_> {
    /// Builds the TLS options from these files. Returns `None`, which means an unencrypted connection, if no
    /// file is given and `is_insecure` is true.
    pub(crate) fn options(self, is_insecure: bool) -> Result<Option<TlsOptions>, Failure> {
        let mut options = TlsOptions::new();
        match (self.cert, self.key) {
            (Some(cert), Some(key)) => options = options.identity(cert, key),
            (None, None) => {}
            (cert, key) => {
                let cert = cert.unwrap_or_default();
                let key = key.unwrap_or_default();
                return Err(Failure::bad_args(format!(
                    "KeyFile and CertFile must both be present[key: {key}, cert: {cert}]"
                )));
            }
        }
        if let Some(file) = self.cacert {
            options = options.ca(file);
        }
        let has_files = self.cert.is_some() || self.cacert.is_some();
        Ok((has_files || !is_insecure).then_some(options))
    }
}

fn non_empty(flag: &Option<String>) -> Option<&str> {
    flag.as_deref().filter(|value| !value.is_empty())
}
