//! Reads the TLS flags, and checks that they are consistent.
//!
//! Source: etcd `server/embed/etcd.go` (`configurePeerListeners`, `configureClientListeners`,
//! `createMetricsListener`), `server/embed/config.go` (`Validate`, `ClientSelfCert`).

use std::time::Duration;

use kvd_base::urls::Url;
use kvd_net::tls::{Options, ProtocolPolicy};
use tracing::warn;

use super::addresses::Addresses;
use super::reader::FlagReader;
use crate::deferred_log::DeferredLog;
use crate::error::{Result, invalid_settings};
use crate::flags::value;

/// The TLS settings of the client and peer ports.
pub(super) struct Security {
    pub(super) client: Options,
    pub(super) peer: Options,
    pub(super) self_signed_years: u64,
    pub(super) recheck_interval: Duration,
}

impl Security {
    /// Reads the TLS flags. Also returns warnings about flags that have no effect.
    ///
    /// Fails with etcd's error messages.
    pub(super) fn read(
        flags: &FlagReader<'_>,
        addresses: &Addresses,
        from_file: bool,
    ) -> Result<(Security, Vec<DeferredLog>)> {
        let mut deferred_logs = Vec::new();
        let names = value::list(flags.assignments.get("cipher-suites"));
        let (protocol, unsupported_suites) = ProtocolPolicy::parse(
            flags.assignments.get("tls-min-version"),
            flags.assignments.get("tls-max-version"),
            &names,
        )
        .map_err(invalid_settings)?;
        if !unsupported_suites.is_empty() {
            deferred_logs.push(DeferredLog::new(move || {
                warn!(
                    names = ?unsupported_suites,
                    "ignoring cipher suites that kvd does not support because they are weak or lack \
                     forward secrecy"
                );
            }));
        }
        let validity_years = match flags.uint("self-signed-cert-validity") {
            // In etcd's config file, 0 means the default.
            0 if from_file => 1,
            validity_years => validity_years,
        };
        let security = Security {
            client: read_client_options(flags, &protocol),
            peer: read_peer_options(flags, &protocol),
            self_signed_years: validity_years,
            recheck_interval: flags.duration_above_zero("tls-recheck-interval")?,
        };
        security.check_client(addresses, &mut deferred_logs)?;
        security.check_peer(addresses, &mut deferred_logs)?;
        Ok((security, deferred_logs))
    }

    fn check_client(
        &self,
        addresses: &Addresses,
        deferred_logs: &mut Vec<DeferredLog>,
    ) -> Result<()> {
        let options = &self.client;
        let urls = || addresses.listen_client.iter().chain(&addresses.listen_http);
        warn_of_unused_flags("client", "client-cert-auth", options, urls(), deferred_logs);
        let has_certificate = !options.lacks_cert_and_key() || options.auto;
        if let Some(url) = urls().find(|url| url.scheme().is_tls())
            && !has_certificate
        {
            return Err(invalid_settings(format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS \
                 scheme"
            )));
        }
        let metrics_urls = &addresses.listen_metrics;
        if metrics_urls.iter().any(|url| url.scheme().is_tls()) && !has_certificate {
            return Err(invalid_settings(
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
            ));
        }
        let has_tls_url = urls().chain(metrics_urls).any(|url| url.scheme().is_tls());
        if has_tls_url {
            deferred_logs.extend(unverified_clients_warning("", options));
        }
        if has_tls_url && !options.lacks_cert_and_key() {
            options.validate().map_err(|error| invalid_settings(error.to_string()))?;
        }
        Ok(())
    }

    fn check_peer(
        &self,
        addresses: &Addresses,
        deferred_logs: &mut Vec<DeferredLog>,
    ) -> Result<()> {
        let options = &self.peer;
        let urls = &addresses.listen_peer;
        warn_of_unused_flags("peer", "peer-client-cert-auth", options, urls.iter(), deferred_logs);
        if let Some(url) = urls.iter().find(|url| url.scheme().is_tls())
            && options.lacks_cert_and_key()
            && !options.auto
        {
            let address =
                if url.scheme().is_unix() { url.socket_path() } else { url.authority().to_owned() };
            return Err(invalid_settings(format!(
                "cannot listen on TLS for {address}: KeyFile and CertFile are not presented"
            )));
        }
        if urls.iter().any(|url| url.scheme().is_tls()) {
            deferred_logs.extend(unverified_clients_warning("peer-", options));
        }
        if !options.lacks_cert_and_key() {
            options.validate().map_err(|error| invalid_settings(error.to_string()))?;
        }
        Ok(())
    }
}

/// Returns a warning if a port has `client-cert-auth` but would not verify clients against the operator's CA,
/// because it uses `auto-tls` or has no `trusted-ca-file`. etcd accepts such settings, so they are not an
/// error. `prefix` is `peer-` for the peer port, and empty for the client port.
fn unverified_clients_warning(prefix: &'static str, options: &Options) -> Option<DeferredLog> {
    if !options.client_cert_auth {
        return None;
    }
    if options.auto && options.lacks_cert_and_key() {
        return Some(DeferredLog::new(move || {
            warn!(
                "--{prefix}client-cert-auth has no effect with --{prefix}auto-tls, so anyone can connect: \
                 set --{prefix}cert-file, --{prefix}key-file and --{prefix}trusted-ca-file"
            );
        }));
    }
    options.trusted_ca_file.is_none().then(|| {
        DeferredLog::new(move || {
            warn!(
                "--{prefix}client-cert-auth is set without --{prefix}trusted-ca-file, so the member accepts \
                 certificates from every CA that the system trusts, and from no other: set \
                 --{prefix}trusted-ca-file to your CA's certificate"
            );
        })
    })
}

/// Adds warnings about TLS flags that have no effect on these URLs.
fn warn_of_unused_flags<'a>(
    port: &'static str,
    flag: &'static str,
    options: &Options,
    urls: impl Iterator<Item = &'a Url>,
    deferred_logs: &mut Vec<DeferredLog>,
) {
    for url in urls.filter(|url| !url.scheme().is_tls()) {
        if !options.lacks_cert_and_key() {
            let url = url.to_string();
            deferred_logs.push(DeferredLog::new(move || {
                warn!(
                    port,
                    url,
                    "scheme is http or unix while key and cert files are present; ignoring key and cert \
                     files"
                );
            }));
        }
        if options.client_cert_auth {
            let url = url.to_string();
            deferred_logs.push(DeferredLog::new(move || {
                warn!(
                    flag,
                    url,
                    "scheme is http or unix while client cert auth is enabled; ignoring client cert auth \
                     for this URL"
                );
            }));
        }
    }
    if options.auto && !options.lacks_cert_and_key() {
        deferred_logs.push(DeferredLog::new(move || {
            warn!("ignoring {port} auto TLS since certs given");
        }));
    }
}

fn read_client_options(flags: &FlagReader<'_>, protocol: &ProtocolPolicy) -> Options {
    Options {
        cert_file: flags.path("cert-file"),
        key_file: flags.path("key-file"),
        client_cert_file: flags.path("client-cert-file"),
        client_key_file: flags.path("client-key-file"),
        trusted_ca_file: flags.path("trusted-ca-file"),
        crl_file: flags.path("client-crl-file"),
        client_cert_auth: flags.bool("client-cert-auth"),
        allowed_cns: value::list(flags.assignments.get("client-cert-allowed-cn")),
        allowed_hostnames: value::list(flags.assignments.get("client-cert-allowed-hostname")),
        skip_client_san_verification: flags.bool("skip-client-san-verification"),
        auto: flags.bool("auto-tls"),
        is_self_signed: false,
        protocol: protocol.clone(),
    }
}

fn read_peer_options(flags: &FlagReader<'_>, protocol: &ProtocolPolicy) -> Options {
    Options {
        cert_file: flags.path("peer-cert-file"),
        key_file: flags.path("peer-key-file"),
        client_cert_file: flags.path("peer-client-cert-file"),
        client_key_file: flags.path("peer-client-key-file"),
        trusted_ca_file: flags.path("peer-trusted-ca-file"),
        crl_file: flags.path("peer-crl-file"),
        client_cert_auth: flags.bool("peer-client-cert-auth"),
        allowed_cns: value::list(flags.assignments.get("peer-cert-allowed-cn")),
        allowed_hostnames: value::list(flags.assignments.get("peer-cert-allowed-hostname")),
        skip_client_san_verification: flags.bool("peer-skip-client-san-verification"),
        auto: flags.bool("peer-auto-tls"),
        is_self_signed: false,
        protocol: protocol.clone(),
    }
}
