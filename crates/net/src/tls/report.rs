//! Reports TLS problems: certificates that expire soon or make peer connections fail, and a peer port that
//! would admit an application's certificate as that of a member.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;

use kvd_api::busiest::{ExpiringClient, shorten};
use kvd_api::health::{Condition, ConditionName, Fault, PEER_TLS_REMEDY};
use kvd_base::clock::unix_seconds;
use kvd_base::escape;
use kvd_health::certificates::PortCertificates;
use kvd_member::replica::health::Reporter;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;

use super::failures::TlsFailure;
use super::live::{Port, ReloadableTls};
use super::trust::{explain_certificate_error, reverify_server_chain};

/// The most clients that a report names.
const EXPIRING_CLIENTS_MAX: usize = 10;

impl ReloadableTls {
    /// Returns why a peer with the same settings would refuse this member's certificate when it connects to
    /// `host`, or `None` if it would accept it.
    pub fn server_certificate_error(&self, host: &str) -> Option<String> {
        let material = self.rustls_configs();
        let chain = material.server_chain.as_ref()?;
        let name = ServerName::try_from(host).ok()?;
        match material.dial_config() {
            Ok(dial_config) => {
                reverify_server_chain(&dial_config.trust, chain, &name, unix_seconds())
                    .err()
                    .as_ref()
                    .map(explain_certificate_error)
            }
            Err(why) => Some(why),
        }
    }

    /// Returns why a peer with the same settings would refuse the certificate that this member presents when
    /// it dials, or `None` if it would accept it. The source address is not checked.
    pub fn client_certificate_error(&self) -> Option<String> {
        let material = self.rustls_configs();
        let verifier = material.client_verifier.as_ref()?;
        verifier
            .reverify_client_chain(material.client_chain()?, unix_seconds())
            .err()
            .as_ref()
            .map(explain_certificate_error)
    }

    /// Returns false if the trusted CAs vouch for this member's certificates at `now`. Without a CA to check
    /// them against, returns true.
    fn may_be_refused(&self, now: i64) -> bool {
        let material = self.rustls_configs();
        let (Some(verifier), Some(chain)) = (&material.client_verifier, &material.server_chain)
        else {
            return true;
        };
        !verifier.trusts_issuer_of(chain, now) || self.client_certificate_error().is_some()
    }

    fn expiry_conditions(&self, member: &str) -> Vec<Condition> {
        let now = unix_seconds();
        let certificates = &self.rustls_configs().certificates;
        let has_expired =
            certificates.iter().any(|certificate| certificate.validity.not_after < now);
        let options = self.options();
        let folder = options.cert_file.as_deref().and_then(Path::parent);
        let port = PortCertificates {
            member,
            port: self.port().name(),
            certificates,
            generated_in: if options.is_self_signed { folder } else { None },
            is_refused_by_peers: self.port() == Port::Peer
                && has_expired
                && self.may_be_refused(now),
        };
        port.conditions(now)
    }
}

/// Adds the state of both ports' TLS to a member's health conditions and metrics.
#[derive(Debug)]
pub struct TlsHealthReporter {
    member_name: String,
    client: Arc<ReloadableTls>,
    peer: Arc<ReloadableTls>,
    /// The label values that were last exported in `kvd_tls_peer_failing`.
    exported: Mutex<Vec<[String; 2]>>,
}

impl TlsHealthReporter {
    /// Makes the reporter for a member's two ports.
    pub fn new(
        member_name: String,
        client: Arc<ReloadableTls>,
        peer: Arc<ReloadableTls>,
    ) -> TlsHealthReporter {
        TlsHealthReporter { member_name, client, peer, exported: Mutex::default() }
    }

    /// Returns the URL of each peer to which TLS connections fail, and the reason.
    fn failing_peers_with_reasons(&self) -> Vec<[String; 2]> {
        let failures = self.peer.failures.persistent_failures().into_iter();
        failures
            .map(|(url, failure)| [url, escape::line(&self.explain_failure(failure)).into_owned()])
            .collect()
    }

    fn explain_failure(&self, failure: TlsFailure) -> String {
        match failure {
            TlsFailure::Handshake(reason) => reason,
            // The peer's TLS alert gives little detail. If checking this member's certificate locally finds a
            // problem, report that problem instead.
            TlsFailure::Rejected(alert) => {
                format!(
                    "the peer rejects this member: {}",
                    self.peer.client_certificate_error().unwrap_or(alert)
                )
            }
            TlsFailure::Closed => {
                "the peer disconnects after the handshake, as it does if this member's \
                certificate lacks the address that it connects from"
                    .to_owned()
            }
        }
    }

    fn peer_port_accepts_client_certs(&self) -> bool {
        let Some(peers) =
            self.peer.rustls_configs().client_verifier.clone().filter(|it| it.admits_any_name())
        else {
            return false;
        };
        let client_port = self.client.rustls_configs();
        match (&client_port.client_verifier, &client_port.server_chain) {
            (Some(clients), _) => peers.trusts_any_ca_of(clients),
            // The client port has no trusted CA to compare. Assume that clients may hold certificates from
            // the CA that issued the client port's server certificate.
            (None, Some(chain)) => peers.trusts_issuer_of(chain, unix_seconds()),
            (None, None) => false,
        }
    }
}

impl Reporter for TlsHealthReporter {
    fn conditions(&self) -> Vec<Condition> {
        let name = &self.member_name;
        let mut urls_by_reason: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for [url, reason] in self.failing_peers_with_reasons() {
            urls_by_reason.entry(reason).or_default().push(url);
        }
        urls_by_reason
            .into_iter()
            .map(|(reason, peer_urls)| {
                // In a JSON report, kvctl looks for each URL as a word of the cause.
                let urls = peer_urls.join(" and ");
                let cause = format!("new TLS connections from {name} to {urls} fail: {reason}");
                let failure =
                    Condition::bad(ConditionName::PeerCertificates, cause, PEER_TLS_REMEDY);
                Condition { peer_urls, ..failure.with_fault(Fault::PeerTls) }
            })
            .chain(
                [&self.client, &self.peer]
                    .into_iter()
                    .flat_map(|port| port.expiry_conditions(name)),
            )
            .collect()
    }

    fn expiring_clients(&self) -> Vec<ExpiringClient> {
        let now = unix_seconds();
        let mut due: Vec<_> = (self.client.registry.valid_connections().into_iter())
            .filter_map(|open| Some((open.imminent_expiry(now)?, open)))
            .collect();
        due.sort_unstable_by_key(|(expiry, _)| *expiry);
        let mut clients = BTreeSet::new();
        due.iter()
            .filter(|(_, open)| clients.insert(open.name_or_host()))
            .take(EXPIRING_CLIENTS_MAX)
            .map(|(expiry, open)| ExpiringClient {
                name: shorten(&open.common_name),
                address: open.remote.clone(),
                seconds_left: expiry - now,
            })
            .collect()
    }

    fn collect_metrics(&self) {
        let metrics = &self.peer.metrics;
        match self.client.registry.next_expiry() {
            Some(end) => {
                metrics.tls_client_expiry.with_label_values(&[Port::Client.name()]).set(end)
            }
            None => metrics.tls_client_expiry.reset(),
        }
        let trusts_clients = self.peer_port_accepts_client_certs();
        metrics
            .setting_enabled
            .with_label_values(&["peer_trusts_clients"])
            .set(trusts_clients.into());
        let failures = self.failing_peers_with_reasons();
        let mut exported = self.exported.lock();
        // A concurrent scrape may miss the series during a reset, so reset only if something has changed.
        if *exported != failures {
            metrics.tls_peer_failing.reset();
            for labels in &failures {
                metrics.tls_peer_failing.with_label_values(labels).set(1);
            }
            *exported = failures;
        }
    }
}
