//! Runs a member: binds its ports, starts it, serves it, and stops in the reverse order.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context;
use futures_util::FutureExt;
use kvd_base::tasks;
use kvd_base::urls::{Url, texts};
use kvd_gateway::V2;
use kvd_member::admission::refusal::Overload;
use kvd_member::cluster::damage::repair;
use kvd_member::limits as member_limits;
use kvd_member::resources;
use kvd_net::opening::StartupGate;
use kvd_net::serve::announcement::ListenerAnnouncement;
use kvd_net::serve::{
    self, Listener, ListenerTls, Options, ServedProtocols, ServerHandle, Services, Workers, limits,
};
use kvd_server::features::autopilot;
use kvd_server::peers::peer_routes;
use kvd_server::serve::ClientPort;
use kvd_server::{Config, Ending, Server, StartError};
use kvd_setup::auto::early::Ports;
use kvd_setup::auto::peer::MemberPeer;
use kvd_setup::memory;
use kvd_setup::ports::{Listeners, Security};
use kvd_setup::settings::{LogFormat, Settings};
use kvd_setup::start;
use kvd_state::datadir::{forced, lock};
use kvd_telemetry::metrics::{DetailLevel, Metrics};
use kvd_telemetry::traces::Tracer;
use tracing::{info, warn};

use crate::calls::{self, ThroughGateway};
use crate::member::ServedMember;
use crate::notify::{Activity, Notifier};
use crate::signals::Signals;
use crate::{drain, logging, vitals};

/// Silence after which a peer is pinged, and the time for its response. On a slow network the response
/// waits behind megabytes of a snapshot.
const PEER_KEEPALIVE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(15));
/// Time for background tasks to end with the process.
const RUNTIME_STOP: Duration = Duration::from_millis(300);
/// Time for all members to learn of the next leader. Until then they forward writes here. They repeat one
/// that this member refuses, but not one that meets its end.
const AFTER_HANDOVER: Duration = Duration::from_millis(300);

/// The way in which a run ends without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exit {
    /// The process exits.
    Stop,
    /// The member has found damage, and the process must [start again](kvd_setup::repair::restart).
    Restart,
}

/// Runs a member until a signal stops it.
///
/// Fails if the member cannot start, or cannot continue.
pub fn run(settings: &Settings) -> anyhow::Result<Exit> {
    if settings.restore_dry_run {
        return kvd_setup::recovery::dry_run(settings.recovery.as_ref()).map(|()| Exit::Stop);
    }
    settings.check_volume()?;
    if settings.memory_mlock {
        memory::lock()?;
    }
    let plan = start::plan_resources(settings)?;
    let connections = limits::client_connection_permits(&plan);
    let connections_max = connections.available_permits();
    let listeners = Listeners::bind(settings)?;
    let _directory_lock = lock::acquire(&settings.member.data_dir)?;
    let monitoring = &settings.monitoring;
    let level = if monitoring.is_extensive { DetailLevel::Extensive } else { DetailLevel::Basic };
    let metrics = Arc::new(Metrics::new(level, kvd_api::ETCD_VERSION));
    metrics.slow_request.set_threshold(monitoring.slow_request);
    metrics.slow_apply.set_threshold(monitoring.slow_apply);
    settings.export(&metrics);
    Overload::register_metrics();
    let security = Security::open(settings, &metrics)?;
    kvd_raft::ticks::begin();
    let runtime = resources::runtime_builder("consensus", plan.consensus_threads)
        .build()
        .context("starting threads")?;
    let workers = Workers::start(plan.client_threads, Some(runtime.handle().clone()));
    let workers = workers.context("starting threads")?;
    let peer_workers = Workers::from_runtime(runtime.handle().clone());
    let outcome = runtime.block_on(
        Run {
            settings,
            workers,
            peer_workers,
            connections,
            connections_max,
            metrics,
            security,
            startup_gate: Arc::new(StartupGate::new(settings.root_password.clone())),
            tracer: OnceLock::new(),
            notifier: Notifier::start().context("starting threads")?,
        }
        .member(listeners),
    );
    if outcome.is_ok() {
        vitals::record_stop(&settings.member.data_dir);
    }
    match outcome {
        // A signal that arrives during a wait would be lost.
        Ok(Exit::Restart) => runtime.shutdown_background(),
        _ => runtime.shutdown_timeout(RUNTIME_STOP),
    }
    outcome
}

struct Run<'a> {
    settings: &'a Settings,
    workers: Workers,
    peer_workers: Workers,
    connections: limits::ConnectionPermits,
    connections_max: usize,
    metrics: Arc<Metrics>,
    security: Security,
    startup_gate: Arc<StartupGate>,
    tracer: OnceLock<Option<Tracer>>,
    notifier: Notifier,
}

impl Run<'_> {
    async fn member(&self, listeners: Listeners) -> anyhow::Result<Exit> {
        let mut signals = Signals::catch().context("catching signals")?;
        let exit = self.until_exit(listeners, &mut signals).await?;
        Ok(signals.next().now_or_never().map_or(exit, |_| Exit::Stop))
    }

    async fn until_exit(
        &self,
        listeners: Listeners,
        signals: &mut Signals,
    ) -> anyhow::Result<Exit> {
        let mut config = start::config(self.settings, &self.security);
        let mut features = self.settings.features.clone();
        let ports = self.ports(&listeners);
        self.notifier.report(self.preparation(&config));
        features.autopilot = tokio::select! {
            prepared = start::prepare(self.settings, &mut config, &self.metrics, ports) => prepared?,
            signal = signals.next() => return stopped_early(signal),
        };
        let loading = Activity::Working("loading the data".into());
        self.notifier.report(loading);
        let metrics = Arc::clone(&self.metrics);
        let server = tokio::select! {
            server = Server::start(config, features, metrics) => match server {
                Err(kvd_server::Error::Start(StartError::Damaged(_))) => return Ok(Exit::Restart),
                server => server?,
            },
            signal = signals.next() => return stopped_early(signal),
        };
        forced::record(&server.member().config)?;
        self.start_reporting(&server);
        server.member().requests.window.is_cpu_busy.get_or_init(|| self.workers.busy_flag());
        let client_listeners = self.client_listeners(&listeners);
        let peers = self.serve_peers(&server, listeners.peer)?;
        let mut clients =
            vec![self.serve_clients(&server, listeners.client, self.client_protocols())?];
        if !listeners.client_http.is_empty() {
            clients.push(self.serve_clients(
                &server,
                listeners.client_http,
                ServedProtocols::HttpOnly,
            )?);
        }
        clients.push(self.serve_metrics(&server, listeners.metrics)?);
        resources::reserve_threads();
        let early = tokio::select! {
            () = self.startup_gate.wait_for_startup(server.member(), server.ready()) => None,
            ending = server.ended() => Some(ending),
            ending = start::wait_for_early_exclusion(&server, &self.security) => Some(ending),
            never = self.startup_gate.open_if_leaderless(server.member()) => match never {},
            never = self.notifier.track(server.member(), &self.startup_gate) => match never {},
            signal = signals.next() => {
                info!(signal, "received signal; stopping before the member was ready");
                return outcome(None, stop(server, clients, peers, Shutdown::Minimal, signals).await);
            }
        };
        if early.is_some() {
            return outcome(early, stop(server, clients, peers, Shutdown::Minimal, signals).await);
        }
        self.announce_ready(&client_listeners);

        let ending = tokio::select! {
            signal = signals.next() => {
                info!(signal, "received signal; shutting down...");
                None
            }
            ending = server.ended() => Some(ending),
            never = self.notifier.track(server.member(), &self.startup_gate) => match never {},
        };
        self.notifier.report(Activity::Working("stopping".into()));
        let shutdown = match ending {
            None => Shutdown::Graceful,
            Some(_) => Shutdown::Minimal,
        };
        outcome(ending, stop(server, clients, peers, shutdown, signals).await)
    }

    /// Adds what only the process knows to the member's health conditions.
    fn start_reporting(&self, server: &Server) {
        self.security.report_to(server.member());
        let crashes = vitals::record_start(&self.settings.member.data_dir);
        self.metrics.recent.lock().crashes = crashes;
        let metrics = Arc::clone(&self.metrics);
        tasks::spawn(vitals::sample(metrics, Arc::clone(&self.connections), self.connections_max));
    }

    fn announce_ready(&self, client_listeners: &[ListenerAnnouncement]) {
        self.startup_gate.set_ready();
        client_listeners.iter().for_each(ListenerAnnouncement::log);
        // Testcontainers for Node waits for this field, which etcd logs too.
        info!(status = "SERVING", "ready to serve client requests");
        self.print_addresses();
    }

    /// Describes what [`start::prepare`] is doing if it takes long.
    fn preparation(&self, config: &Config) -> Activity {
        let text = if repair::is_needed(config) {
            "waiting for a healthy member's data to repair the damaged store"
        } else if self.settings.recovery.is_some() {
            "waiting for the backup to be restored, or for the other members"
        } else {
            "waiting to find the other members"
        };
        Activity::Waiting(text.into())
    }

    fn ports<'a>(&'a self, listeners: &'a Listeners) -> Ports<'a> {
        Ports {
            listeners,
            security: &self.security,
            workers: &self.workers,
            connections: &self.connections,
        }
    }

    /// Tells a person at a terminal where to go on.
    fn print_addresses(&self) {
        let settings = self.settings;
        if settings.log.line_format() != LogFormat::Plain {
            return;
        }
        let clients = texts(&settings.advertise_client_urls);
        info!("clients connect to {}", clients.join(","));
        // With a port for HTTP alone, the other one has no page.
        let http = texts(&settings.listen_client_http_urls);
        let url = http.first().or(clients.first());
        if let Some(url) = url.filter(|url| settings.monitoring.ui && url.starts_with("http")) {
            info!("the web UI is at {url}/ui/");
        }
    }

    fn options(&self, server: &Server, protocols: ServedProtocols, tls: ListenerTls) -> Options {
        Options {
            protocols,
            tls: Some(tls),
            budget: Some(Arc::clone(&server.member().budget)),
            max_concurrent_streams: self.settings.max_concurrent_streams,
            keepalive_interval: self.settings.keepalive_interval,
            keepalive_timeout: self.settings.keepalive_timeout,
            ..Options::default()
        }
    }

    fn serve_peers(
        &self,
        server: &Server,
        listeners: Vec<Listener>,
    ) -> anyhow::Result<ServerHandle> {
        let member = self.served_member(server);
        let autopilot = Arc::new(MemberPeer::new(Arc::clone(&server.features().autopilot)));
        let services = Services {
            // As a router, it shares its compiled code with the other ports.
            grpc: peer_routes(server.member()).into_axum_router(),
            http: kvd_gateway::peer_router(member)
                .merge(kvd_gateway::autopilot_peer_router(autopilot)),
            short: None,
        };
        let options = Options {
            // A peer that vanished during a snapshot must free its resources soon.
            keepalive_interval: Some(PEER_KEEPALIVE.0),
            keepalive_timeout: PEER_KEEPALIVE.1,
            ..self.options(server, ServedProtocols::Both, self.security.for_peers())
        };
        serve::start_axum_server(
            listeners,
            &services,
            options.with_peer_limits(),
            &self.peer_workers,
            &limits::peer_connection_permits(),
        )
        .context("serving peers")
    }

    fn serve_clients(
        &self,
        server: &Server,
        listeners: Vec<Listener>,
        protocols: ServedProtocols,
    ) -> anyhow::Result<ServerHandle> {
        let traces = self.settings.monitoring.traces.as_ref();
        let tracer = self.tracer.get_or_init(|| traces.map(Tracer::start));
        let grpc = ClientPort::new(server.features(), tracer.clone())?;
        let member = self.served_member(server);
        let advertised = self.settings.advertise_client_urls.iter().filter_map(Url::host_and_port);
        let gateway = kvd_gateway::Options {
            gateway_enabled: self.settings.grpc_gateway,
            max_request_bytes: self.settings.member.request_bytes_max,
            cors: self.settings.cors.clone(),
            host_whitelist: self.settings.host_whitelist.clone(),
            advertised_hosts: advertised.map(|(host, _)| host.to_ascii_lowercase()).collect(),
            ports: listeners
                .iter()
                .filter_map(|listener| Some(listener.local_address()?.port()))
                .collect(),
            client_cert_auth: self.settings.client_tls.client_cert_auth,
            ui_enabled: self.settings.monitoring.ui,
            pprof: self.settings.monitoring.pprof,
        };
        let v2 = self.settings.v2.then(|| member.clone() as Arc<dyn V2>);
        let http = kvd_gateway::client_router(self.through_gateway(&grpc), member, v2, gateway);
        let services = Services {
            short: Some(calls::short(&grpc)),
            grpc: serve::GrpcService::new(grpc),
            http,
        };
        let takes_grpc = protocols != ServedProtocols::HttpOnly;
        let options = Options {
            pending_max: limits::pending_client_connections_max(
                &self.connections,
                server.member().config.memory_limit,
            ),
            queues_handshakes: true,
            startup_gate: takes_grpc.then(|| Arc::clone(&self.startup_gate)),
            ..self.options(server, protocols, self.security.for_clients())
        };
        serve::start_client_server(listeners, &services, options, &self.workers, &self.connections)
            .context("serving clients")
    }

    /// Returns the protocols of the listeners in `--listen-client-urls`.
    fn client_protocols(&self) -> ServedProtocols {
        if self.settings.listen_client_http_urls.is_empty() {
            ServedProtocols::Both
        } else {
            ServedProtocols::GrpcOnly
        }
    }

    fn client_listeners(&self, listeners: &Listeners) -> Vec<ListenerAnnouncement> {
        let http = listeners
            .client_http
            .iter()
            .map(|listener| ListenerAnnouncement::new(listener, ServedProtocols::HttpOnly));
        listeners
            .client
            .iter()
            .map(|listener| ListenerAnnouncement::new(listener, self.client_protocols()))
            .chain(http)
            .collect()
    }

    fn served_member(&self, server: &Server) -> Arc<ServedMember> {
        Arc::new(ServedMember::new(server.features(), Arc::clone(&self.startup_gate)))
    }

    fn through_gateway(&self, port: &ClientPort) -> Arc<ThroughGateway> {
        Arc::new(ThroughGateway {
            port: port.clone(),
            startup_gate: Arc::clone(&self.startup_gate),
        })
    }

    fn serve_metrics(
        &self,
        server: &Server,
        listeners: Vec<Listener>,
    ) -> anyhow::Result<ServerHandle> {
        let member = self.served_member(server);
        let grpc = ClientPort::new(server.features(), None)?;
        let rpcs = self.through_gateway(&grpc);
        let http = kvd_gateway::metrics_router(rpcs, member, self.settings.monitoring.ui);
        let services = Services::single(http);
        let options = self.options(server, ServedProtocols::HttpOnly, self.security.for_metrics());
        serve::start_axum_server(
            listeners,
            &services,
            options.with_metrics_limits(),
            &self.workers,
            &self.connections,
        )
        .context("serving metrics")
    }
}

/// The steps that a member takes when it stops.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Shutdown {
    /// A signal stopped a ready member, so it flushes the backup and may leave the cluster.
    Graceful,
    /// The member has failed, was removed or never became ready, so it skips those steps.
    Minimal,
}

/// Stops without losing a request. In this order it refuses new clients, hands over leadership,
/// drains the connections, stops consensus and the store, and closes the peer port.
async fn stop(
    server: Server,
    mut clients: Vec<ServerHandle>,
    peers: ServerHandle,
    shutdown: Shutdown,
    signals: &mut Signals,
) -> anyhow::Result<()> {
    for serving in &mut clients {
        serving.stop_accepting().await;
    }
    let is_gentle = shutdown == Shutdown::Graceful && drain::can_move_clients(server.member());
    if !is_gentle {
        drain_all(&server, &clients);
    }
    let mut has_led = server.member().raft.is_leader();
    server.hand_over().await;
    if is_gentle && drain::move_clients(&server, &clients, signals).await {
        // Meanwhile, clients have used their tokens, and this member may have become the leader.
        has_led |= server.member().raft.is_leader();
        server.hand_over().await;
    }
    drain_all(&server, &clients);
    for serving in clients {
        let cut = serving.stop(member_limits::DRAIN_DEADLINE).await;
        if cut > 0 {
            warn!(
                connections = cut,
                "closed connections before their requests were finished, because the member is stopping"
            );
        }
    }
    if has_led && !server.member().raft.is_leader() {
        tokio::time::sleep(AFTER_HANDOVER).await;
    }
    if shutdown == Shutdown::Graceful {
        server.features().backup.flush().await;
        // Autopilot decides about leaving after the last request, when the wanted number of members
        // is final.
        autopilot::leave(&server.features().autopilot).await;
    }
    logging::stopping();
    let stopped = server.stop().await;
    peers.stop(Duration::ZERO).await;
    stopped?;
    info!("the member has stopped");
    Ok(())
}

fn drain_all(server: &Server, ports: &[ServerHandle]) {
    ports.iter().for_each(ServerHandle::drain);
    server.end_streams();
}

/// Converts the reason why the member stopped to the process's result. As in etcd, a removed member exits
/// with success.
fn outcome(ending: Option<Ending>, stopped: anyhow::Result<()>) -> anyhow::Result<Exit> {
    if let (Some(Ending::Damaged(_) | Ending::Failed(_)), Err(error)) = (&ending, &stopped) {
        warn!(%error, "the member did not stop cleanly");
    }
    match ending {
        Some(Ending::Damaged(_)) => return Ok(Exit::Restart),
        Some(Ending::Failed(failure)) => anyhow::bail!("{failure}"),
        Some(Ending::Removed) => info!(
            remedy = "if this member may hold writes that the cluster lacks, save a snapshot of its \
                      data first. To join again, move its data directory away, and use the flags that \
                      `kvctl member replace` or `kvctl member add` has printed",
            "the member was removed from the cluster and is exiting"
        ),
        None => {}
    }
    stopped.map(|()| Exit::Stop)
}

fn stopped_early(signal: &str) -> anyhow::Result<Exit> {
    info!(signal, "received signal; stopping before the member was started");
    Ok(Exit::Stop)
}
