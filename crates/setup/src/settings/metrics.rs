//! Exports settings as metrics, from which `kvctl doctor --production` reads them.

use kvd_base::urls::Url;
use kvd_net::tls;
use kvd_state::config::AutoCompaction;
use kvd_telemetry::metrics::Metrics;

use super::Settings;

impl Settings {
    /// Sets the metrics that describe these settings.
    pub fn export(&self, metrics: &Metrics) {
        for (name, stage, on) in self.feature_gates.all() {
            metrics.feature_enabled.with_label_values(&[name, stage]).set(i64::from(on));
        }
        let client_urls = [&self.listen_client_urls[..], &self.listen_client_http_urls].concat();
        for (setting, on) in [
            ("auto_compaction", !matches!(self.member.auto_compaction, AutoCompaction::Off)),
            ("client_tls", requires_tls(&client_urls, &self.client_tls)),
            (
                "certificate_login",
                self.client_tls.client_cert_auth && requires_tls(&client_urls, &self.client_tls),
            ),
            ("client_mtls", requires_mtls(&client_urls, &self.client_tls)),
            ("peer_mtls", requires_mtls(&self.listen_peer_urls, &self.peer_tls)),
            ("data_in_container_layer", self.stores_in_container_layer()),
        ] {
            metrics.setting_enabled.with_label_values(&[setting]).set(i64::from(on));
        }
        for setting in &self.misspelled {
            metrics.setting_misspelled.with_label_values(&[&setting.name, &setting.correct]).set(1);
        }
    }
}

/// Returns true if every TCP listener uses TLS with a certificate that was not generated.
fn requires_tls(urls: &[Url], options: &tls::Options) -> bool {
    urls.iter()
        .map(Url::scheme)
        .all(|scheme| scheme.is_unix() || scheme.is_tls() && !options.lacks_cert_and_key())
}

/// Returns true if every TCP listener requires a certificate. A generated server certificate does not count,
/// because the other side cannot verify it.
fn requires_mtls(urls: &[Url], options: &tls::Options) -> bool {
    let is_mutual = !options.lacks_cert_and_key() && options.requires_client_certificate();
    urls.iter().map(Url::scheme).all(|scheme| scheme.is_unix() || scheme.is_tls() && is_mutual)
}
