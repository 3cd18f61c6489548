//! Verifies the member's own peer certificate for `--check-config`, as a peer would.
//!
//! A fault is only a warning, because the peers may trust other CAs, or know this member by another URL.

use kvd_net::tls::ReloadableTls;
use tracing::warn;

use crate::settings::Settings;

/// Logs a warning for each reason why a peer with the same settings would refuse the certificate.
pub(crate) fn warn_if_refused(settings: &Settings, peer: &ReloadableTls) {
    // Check `http://` URLs too, because a cluster that is switching to peer TLS installs its certificates
    // before it changes its URLs.
    for url in &settings.advertise_peer_urls {
        if let Some((host, _)) = url.host_and_port()
            && let Some(error) = peer.server_certificate_error(host)
        {
            warn!(%url, error, "peers would refuse this member's certificate when they connect with TLS: \
                check --peer-cert-file");
        }
    }
    if let Some(error) = peer.client_certificate_error() {
        warn!(
            error,
            "peers would refuse this member's certificate when it connects with TLS: check \
            --peer-cert-file, or --peer-client-cert-file if it is set"
        );
    }
}
