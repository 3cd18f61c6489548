//! The sockets of a member, and their TLS.

mod peer_scheme;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, ensure};
use kvd_base::urls::Url;
use kvd_member::replica::context::MemberContext;
use kvd_net::serve::{Listener, ListenerTls, resolve_url};
use kvd_net::tls::{
    self, CertificateWatcher, PeerDialer, PeerFinder, Port, ReloadableTls, TlsHealthReporter,
};
use kvd_raft::Dialer;
use kvd_telemetry::metrics::{DetailLevel, Metrics};
use tracing::info;

use self::peer_scheme::SchemeCheck;
use crate::auto::find::Finder;
use crate::peer_certificate;
use crate::settings::Settings;

/// The listening sockets, grouped by the flag that configures them.
pub struct Listeners {
    /// `--listen-peer-urls`.
    pub peer: Vec<Listener>,
    /// `--listen-client-urls`.
    pub client: Vec<Listener>,
    /// `--listen-client-http-urls`.
    pub client_http: Vec<Listener>,
    /// `--listen-metrics-urls`.
    pub metrics: Vec<Listener>,
}

impl Listeners {
    /// Binds all sockets. A port in use thus stops the start before any data is touched. Two URLs
    /// of one flag that differ only in TLS share a socket.
    ///
    /// The error names the URL, its flag and what to do.
    pub fn bind(settings: &Settings) -> anyhow::Result<Listeners> {
        Listeners::check(settings)?;
        let flags = listen_flags(settings);
        let all_urls = Vec::from_iter(flags.iter().flat_map(|(_, urls)| *urls));
        let bind = |(flag, urls)| bind(urls, &all_urls, flag, settings.socket_reuse_port);
        let [peer, client, client_http, metrics] = flags;
        Ok(Listeners {
            peer: bind(peer)?,
            client: bind(client)?,
            client_http: bind(client_http)?,
            metrics: bind(metrics)?,
        })
    }

    /// Checks that no two of the member's own sockets need the same address. Binds nothing.
    pub(crate) fn check(settings: &Settings) -> anyhow::Result<()> {
        let mut checked_urls: Vec<(&str, &Url, Option<SocketAddr>)> = Vec::new();
        for (flag, urls) in listen_flags(settings) {
            for url in urls {
                let address = (!url.scheme().is_unix())
                    .then(|| resolve_url(url))
                    .transpose()
                    .with_context(|| format!("cannot listen on {url} (--{flag})"))?;
                for &(other_flag, other_url, other_address) in &checked_urls {
                    let shares_socket = flag == other_flag && url.is_same_address(other_url);
                    let collides = match address.zip(other_address) {
                        Some((a, b)) => !settings.socket_reuse_port && overlaps(a, b),
                        None => url.is_same_address(other_url),
                    };
                    ensure!(
                        shares_socket || !collides,
                        "cannot listen on both {other_url} (--{other_flag}) and {url} (--{flag}), because \
                         their addresses overlap: change or remove one of them"
                    );
                }
                checked_urls.push((flag, url, address));
            }
        }
        Ok(())
    }

    /// Warns about each URL that this machine could not listen on even if the port were free. This is not an
    /// error, because the settings may be meant for another machine.
    pub(crate) fn warn_if_unbindable(settings: &Settings) {
        for (flag, urls) in listen_flags(settings) {
            for error in
                urls.iter().filter_map(|url| Listener::check_address_is_local(url, flag).err())
            {
                tracing::warn!("the member would not start on this machine: {error}");
            }
        }
    }

    /// Duplicates the TCP sockets, so that a temporary server can use them until the member starts.
    ///
    /// Fails if the process has no free file descriptors.
    pub fn try_clone(&self) -> io::Result<Listeners> {
        Ok(Listeners {
            peer: try_clone(&self.peer)?,
            client: try_clone(&self.client)?,
            client_http: try_clone(&self.client_http)?,
            metrics: try_clone(&self.metrics)?,
        })
    }
}

fn listen_flags(settings: &Settings) -> [(&'static str, &[Url]); 4] {
    [
        ("listen-peer-urls", &settings.listen_peer_urls),
        ("listen-client-urls", &settings.listen_client_urls),
        ("listen-client-http-urls", &settings.listen_client_http_urls),
        ("listen-metrics-urls", &settings.listen_metrics_urls),
    ]
}

/// Returns true if the kernel would refuse to listen on both. IPv4 and IPv6 may share a port: see
/// [`Listener::bind_avoiding_conflicts`].
fn overlaps(a: SocketAddr, b: SocketAddr) -> bool {
    a.port() != 0
        && a.port() == b.port()
        && a.is_ipv4() == b.is_ipv4()
        && (a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified())
}

fn bind(
    urls: &[Url],
    all_urls: &[&Url],
    flag: &'static str,
    reuse_port: bool,
) -> anyhow::Result<Vec<Listener>> {
    let mut listeners: Vec<Listener> = Vec::new();
    for url in urls {
        if !listeners.iter_mut().any(|listener| listener.try_add_url(url)) {
            let listener = Listener::bind_avoiding_conflicts(url, all_urls, flag, reuse_port);
            listeners.push(listener.context("bind failed")?);
        }
    }
    Ok(listeners)
}

fn try_clone(listeners: &[Listener]) -> io::Result<Vec<Listener>> {
    listeners.iter().map(Listener::try_clone).filter_map(Result::transpose).collect()
}

/// The TLS state of the client and peer ports. Certificates are reloaded for as long as this exists.
pub struct Security {
    client: Arc<ReloadableTls>,
    peer: Arc<ReloadableTls>,
    finder: Option<Arc<dyn PeerFinder>>,
    reporter: Arc<TlsHealthReporter>,
    scheme_check: Arc<SchemeCheck>,
    _certificate_watch: Option<CertificateWatcher>,
}

impl Security {
    /// Reads or generates the certificates, and watches the files.
    ///
    /// The error names the flag or file that cannot be used.
    pub fn open(settings: &Settings, metrics: &Arc<Metrics>) -> anyhow::Result<Security> {
        let client_urls = [
            &settings.listen_client_urls,
            &settings.listen_client_http_urls,
            &settings.advertise_client_urls,
        ];
        let peer_urls = [&settings.listen_peer_urls, &settings.advertise_peer_urls];
        let client_options = options(settings, Port::Client, &client_urls)?;
        let client = ReloadableTls::open(Port::Client, client_options, Arc::clone(metrics))?;
        let peer_options = options(settings, Port::Peer, &peer_urls)?;
        let peer = ReloadableTls::open(Port::Peer, peer_options, Arc::clone(metrics))?;
        let tls_with_files: Vec<Arc<ReloadableTls>> = [&client, &peer]
            .into_iter()
            .filter(|port_tls| port_tls.has_reloadable_files())
            .cloned()
            .collect();
        let watch = if tls_with_files.is_empty() {
            None
        } else {
            Some(CertificateWatcher::start(tls_with_files, settings.tls_recheck_interval)?)
        };
        let finder = Finder::of(settings, PeerDialer::new(Arc::clone(&peer)));
        let name = settings.member.name.clone();
        let reporter =
            Arc::new(TlsHealthReporter::new(name, Arc::clone(&client), Arc::clone(&peer)));
        let scheme_check = SchemeCheck::new(settings);
        Ok(Security { client, peer, finder, reporter, scheme_check, _certificate_watch: watch })
    }

    /// Reads the certificates as [`Security::open`] does, but generates none.
    ///
    /// Fails like [`Security::open`].
    pub(crate) fn check(settings: &Settings) -> anyhow::Result<()> {
        let metrics = Arc::new(Metrics::new(DetailLevel::Basic, kvd_api::ETCD_VERSION));
        for (port, flags) in
            [(Port::Client, &settings.client_tls), (Port::Peer, &settings.peer_tls)]
        {
            // Skip a port whose certificate would be generated, because this check must write no file. A
            // validity of 0 years is still checked, because generation then fails before it writes anything.
            if !flags.auto || !flags.lacks_cert_and_key() || settings.self_signed_years == 0 {
                let port_tls =
                    ReloadableTls::open(port, options(settings, port, &[])?, Arc::clone(&metrics))?;
                if port == Port::Peer {
                    peer_certificate::warn_if_refused(settings, &port_tls);
                }
            }
        }
        Ok(())
    }

    /// Starts testing TLS connections to the peers, and adds the results to the member's health conditions.
    pub fn report_to(&self, member: &Arc<MemberContext>) {
        self.scheme_check.start(member);
        member.reporters.add(&self.reporter);
        self.peer_dialer().spawn_peer_probes();
    }

    /// Returns the dialer for other members.
    pub fn dialer(&self) -> Arc<dyn Dialer> {
        Arc::new(self.peer_dialer())
    }

    /// Returns the dialer for peer connections as its concrete type, which can connect to a socket address as
    /// well as a URL.
    pub fn peer_dialer(&self) -> PeerDialer {
        PeerDialer::new(Arc::clone(&self.peer)).with_finder(self.finder.clone())
    }

    /// TLS for `--listen-client-urls` and `--listen-client-http-urls`.
    pub fn for_clients(&self) -> ListenerTls {
        ListenerTls { port_tls: Arc::clone(&self.client), check_client_san: false }
    }

    /// TLS for `--listen-metrics-urls`. As in etcd, a client's certificate must list its address as a SAN.
    pub fn for_metrics(&self) -> ListenerTls {
        ListenerTls {
            check_client_san: !self.client.options().skip_client_san_verification,
            ..self.for_clients()
        }
    }

    /// TLS for `--listen-peer-urls`.
    pub fn for_peers(&self) -> ListenerTls {
        ListenerTls {
            port_tls: Arc::clone(&self.peer),
            check_client_san: !self.peer.options().skip_client_san_verification,
        }
    }
}

/// Returns the TLS options of a port. Generates a certificate for the hosts in `urls` if the flags ask
/// for one.
fn options(settings: &Settings, port: Port, urls: &[&Vec<Url>]) -> anyhow::Result<tls::Options> {
    let flags = match port {
        Port::Client => &settings.client_tls,
        Port::Peer => &settings.peer_tls,
    };
    let mut options = flags.clone();
    if flags.auto && flags.lacks_cert_and_key() {
        let dir = settings.member.data_dir.join("fixtures").join(port.name());
        options = tls::load_or_create_self_signed(&dir, &hosts(urls), settings.self_signed_years)
            .with_context(|| format!("failed to get {} self-signed certs", port.name()))?;
        options.protocol = flags.protocol.clone();
    }
    if !options.lacks_cert_and_key() {
        info!("tls-info" = options.to_string(), "starting with {} TLS", port.name());
    }
    if port == Port::Client && !settings.serves_clients_with_tls() {
        // As in etcd, do not read the client port's certificate files if no client or metrics URL uses TLS.
        options = tls::Options::default();
    }
    Ok(options)
}

/// Returns the distinct hosts in `urls`, to be listed in a generated certificate.
fn hosts(urls: &[&Vec<Url>]) -> Vec<String> {
    let mut hosts: Vec<String> = urls
        .iter()
        .flat_map(|urls| urls.iter())
        .filter_map(|url| url.host_and_port())
        .filter(|(host, _)| !host.is_empty())
        .map(|(host, _)| host.to_owned())
        .collect();
    hosts.sort();
    hosts.dedup();
    hosts
}
