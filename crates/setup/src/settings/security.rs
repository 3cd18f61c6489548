//! The flags of TLS, and the checks between them.
//!
//! Source: etcd `server/embed/etcd.go` (`configurePeerListeners`, `configureClientListeners`,
//! `createMetricsListener`), `server/embed/config.go` (`Validate`, `ClientSelfCert`).

use std::time::Duration;

use kvd_base::urls::Url;
use kvd_net::tls::{Options, Protocol};
use tracing::warn;

use super::addresses::Addresses;
use super::reader::Reader;
use crate::error::{Result, unusable};
use crate::flags::value;
use crate::notes::Note;

/// TLS of both ports.
pub(super) struct Security {
    pub(super) client: Options,
    pub(super) peer: Options,
    pub(super) self_signed_years: u64,
    pub(super) recheck_interval: Duration,
}

impl Security {
    /// Reads the flags. The notes name flags without effect.
    ///
    /// Fails with etcd's error messages.
    pub(super) fn read(
        read: &Reader<'_>,
        addresses: &Addresses,
        from_file: bool,
    ) -> Result<(Security, Vec<Note>)> {
        let mut notes = Vec::new();
        let names = value::list(read.given.get("cipher-suites"));
        let (protocol, left_out) = Protocol::parse(
            read.given.get("tls-min-version"),
            read.given.get("tls-max-version"),
            &names,
        )
        .map_err(unusable)?;
        if !left_out.is_empty() {
            notes.push(Note::new(move || {
                warn!(
                    names = ?left_out,
                    "ignoring cipher suites that kvd does not support because they are weak or lack \
                     forward secrecy"
                );
            }));
        }
        let years = match read.uint("self-signed-cert-validity") {
            // In etcd's config file, 0 means the default.
            0 if from_file => 1,
            years => years,
        };
        let security = Security {
            client: client(read, &protocol),
            peer: peer(read, &protocol),
            self_signed_years: years,
            recheck_interval: read.duration_above_zero("tls-recheck-interval")?,
        };
        security.check_client(addresses, &mut notes)?;
        security.check_peer(addresses, &mut notes)?;
        Ok((security, notes))
    }

    fn check_client(&self, addresses: &Addresses, notes: &mut Vec<Note>) -> Result<()> {
        let options = &self.client;
        let urls = || addresses.listen_client.iter().chain(&addresses.listen_http);
        unused("client", "client-cert-auth", options, urls(), notes);
        let can = !options.is_empty() || options.auto;
        if let Some(url) = urls().find(|url| url.scheme().is_tls())
            && !can
        {
            return Err(unusable(format!(
                "TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS \
                 scheme"
            )));
        }
        let metrics = &addresses.listen_metrics;
        if metrics.iter().any(|url| url.scheme().is_tls()) && !can {
            return Err(unusable(
                "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url",
            ));
        }
        let is_used = urls().chain(metrics).any(|url| url.scheme().is_tls());
        if is_used {
            notes.extend(unverified_clients("", options));
        }
        if is_used && !options.is_empty() {
            options.check().map_err(|error| unusable(error.to_string()))?;
        }
        Ok(())
    }

    fn check_peer(&self, addresses: &Addresses, notes: &mut Vec<Note>) -> Result<()> {
        let options = &self.peer;
        let urls = &addresses.listen_peer;
        unused("peer", "peer-client-cert-auth", options, urls.iter(), notes);
        if let Some(url) = urls.iter().find(|url| url.scheme().is_tls())
            && options.is_empty()
            && !options.auto
        {
            let address =
                if url.scheme().is_unix() { url.socket_path() } else { url.authority().to_owned() };
            return Err(unusable(format!(
                "cannot listen on TLS for {address}: KeyFile and CertFile are not presented"
            )));
        }
        if urls.iter().any(|url| url.scheme().is_tls()) {
            notes.extend(unverified_clients("peer-", options));
        }
        if !options.is_empty() {
            options.check().map_err(|error| unusable(error.to_string()))?;
        }
        Ok(())
    }
}

/// Returns a warning if a TLS port is meant to require certificates, but would not check them against the
/// operator's CA. etcd starts in both cases, so neither is an error. `prefix` begins the port's flags.
fn unverified_clients(prefix: &'static str, options: &Options) -> Option<Note> {
    if !options.client_cert_auth {
        return None;
    }
    if options.auto && options.is_empty() {
        return Some(Note::new(move || {
            warn!(
                "--{prefix}client-cert-auth has no effect with --{prefix}auto-tls, so anyone can connect: \
                 set --{prefix}cert-file, --{prefix}key-file and --{prefix}trusted-ca-file"
            );
        }));
    }
    options.trusted_ca_file.is_none().then(|| {
        Note::new(move || {
            warn!(
                "--{prefix}client-cert-auth is set without --{prefix}trusted-ca-file, so the member accepts \
                 certificates from every CA that the system trusts, and from no other: set \
                 --{prefix}trusted-ca-file to your CA's certificate"
            );
        })
    })
}

/// Adds notes about TLS flags that have no effect on the URLs.
fn unused<'a>(
    port: &'static str,
    flag: &'static str,
    options: &Options,
    urls: impl Iterator<Item = &'a Url>,
    notes: &mut Vec<Note>,
) {
    for url in urls.filter(|url| !url.scheme().is_tls()) {
        if !options.is_empty() {
            let url = url.to_string();
            notes.push(Note::new(move || {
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
            notes.push(Note::new(move || {
                warn!(
                    flag,
                    url,
                    "scheme is http or unix while client cert auth is enabled; ignoring client cert auth \
                     for this URL"
                );
            }));
        }
    }
    if options.auto && !options.is_empty() {
        notes.push(Note::new(move || {
            warn!("ignoring {port} auto TLS since certs given");
        }));
    }
}

fn client(read: &Reader<'_>, protocol: &Protocol) -> Options {
    Options {
        cert_file: read.path("cert-file"),
        key_file: read.path("key-file"),
        client_cert_file: read.path("client-cert-file"),
        client_key_file: read.path("client-key-file"),
        trusted_ca_file: read.path("trusted-ca-file"),
        crl_file: read.path("client-crl-file"),
        client_cert_auth: read.bool("client-cert-auth"),
        allowed_cns: value::list(read.given.get("client-cert-allowed-cn")),
        allowed_hostnames: value::list(read.given.get("client-cert-allowed-hostname")),
        skip_client_san_verification: read.bool("skip-client-san-verification"),
        auto: read.bool("auto-tls"),
        is_self_signed: false,
        protocol: protocol.clone(),
    }
}

fn peer(read: &Reader<'_>, protocol: &Protocol) -> Options {
    Options {
        cert_file: read.path("peer-cert-file"),
        key_file: read.path("peer-key-file"),
        client_cert_file: read.path("peer-client-cert-file"),
        client_key_file: read.path("peer-client-key-file"),
        trusted_ca_file: read.path("peer-trusted-ca-file"),
        crl_file: read.path("peer-crl-file"),
        client_cert_auth: read.bool("peer-client-cert-auth"),
        allowed_cns: value::list(read.given.get("peer-cert-allowed-cn")),
        allowed_hostnames: value::list(read.given.get("peer-cert-allowed-hostname")),
        skip_client_san_verification: read.bool("peer-skip-client-san-verification"),
        auto: read.bool("peer-auto-tls"),
        is_self_signed: false,
        protocol: protocol.clone(),
    }
}
