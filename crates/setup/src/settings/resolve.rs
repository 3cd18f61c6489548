//! Turns validated flag values into settings, following etcd's rules on how flags depend on one another.
//!
//! Source: etcd `server/etcdmain/config.go`, `server/embed/config.go` (`Validate`,
//! `UpdateDefaultClusterFromName`).

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use kvd_base::urls::{self, Members, Url};
use kvd_telemetry::audit;
use kvd_telemetry::traces;
use tracing::{info, warn};

use super::addresses::Addresses;
use super::default_host::default_host;
use super::discovery::Discovery;
use super::reader::{FlagReader, initial_cluster_error};
use super::security::Security;
use super::types::{ClusterState, Monitoring, Settings};
use super::{autopilot, logs, member};
use crate::error::{Result, invalid_settings};
use crate::flags::parse::Assignments;
use crate::flags::table;
use crate::gates::FeatureGates;

/// Converts the flag values in `assignments` to settings. `from_file` is true if they come from a config
/// file, in which case etcd does not require `--advertise-client-urls`.
///
/// Fails at the first flag that cannot be used.
pub fn resolve(assignments: &mut Assignments, from_file: bool) -> Result<Settings> {
    assignments.check_supported()?;
    let log = logs::read(assignments)?;
    let flags = FlagReader { assignments };
    let addresses = Addresses::read(&flags, from_file)?;
    let feature_gates = feature_gates(&flags)?;
    let member = member::config(&flags, &feature_gates)?;
    let (security, tls_warnings) = Security::read(&flags, &addresses, from_file)?;
    let (keepalive_interval, keepalive_timeout) = read_keepalive(&flags)?;
    let mut settings = Settings {
        recovery: super::backup::recovery(&flags, &member)?,
        restore_dry_run: flags.bool("restore-dry-run"),
        is_throwaway: false,
        member,
        quota_is_auto: flags.text("quota-backend-bytes") == crate::flags::value::AUTO,
        data_dir_is_default: flags.text("data-dir").is_empty(),
        is_in_image: false,
        root_password: None,
        features: member::features(&flags)?,
        memory_mlock: flags.bool("memory-mlock"),
        listen_peer_urls: addresses.listen_peer,
        listen_client_urls: addresses.listen_client,
        listen_client_http_urls: addresses.listen_http,
        listen_metrics_urls: addresses.listen_metrics,
        advertise_peer_urls: addresses.advertise_peer,
        advertise_client_urls: addresses.advertise_client,
        initial_cluster: Members::new(),
        discovery: Discovery::read(&flags)?,
        initial_cluster_state: cluster_state(&flags),
        autopilot: None,
        max_concurrent_streams: stream_limit(flags.uint("max-concurrent-streams")),
        keepalive_interval,
        keepalive_timeout,
        socket_reuse_port: flags.bool("socket-reuse-port"),
        grpc_gateway: flags.bool("enable-grpc-gateway"),
        monitoring: read_monitoring(&flags)?,
        v2: flags.bool("enable-v2"),
        cors: flags.string_set("cors"),
        host_whitelist: flags.string_set("host-whitelist"),
        client_tls: security.client,
        peer_tls: security.peer,
        self_signed_years: security.self_signed_years,
        tls_recheck_interval: security.recheck_interval,
        worker_threads: flags.positive_size("worker-threads"),
        feature_gates,
        log,
        misspelled: assignments.misspelled().to_vec(),
    };
    assignments.add_deferred_logs(tls_warnings);
    apply_cross_flag_rules(&mut settings, assignments).map(|()| settings)
}

/// Reads the interval and the timeout of gRPC keepalive pings. If either is 0, no pings are sent.
fn read_keepalive(flags: &FlagReader<'_>) -> Result<(Option<Duration>, Duration)> {
    let interval = flags.positive_duration("grpc-keepalive-interval")?;
    let timeout = flags.duration("grpc-keepalive-timeout")?;
    Ok((if timeout.is_zero() { None } else { interval }, timeout))
}

fn read_monitoring(flags: &FlagReader<'_>) -> Result<Monitoring> {
    Ok(Monitoring {
        ui: flags.bool("enable-ui"),
        pprof: flags.bool("enable-pprof"),
        is_extensive: flags.assignments.get("metrics") == "extensive",
        slow_request: flags.duration("warning-unary-request-duration")?,
        slow_apply: flags.duration("warning-apply-duration")?,
        traces: read_tracing(flags)?,
    })
}

/// Reads the tracing flags. Returns `None` if tracing is off. Source: etcd `embed/config_tracing.go`.
fn read_tracing(flags: &FlagReader<'_>) -> Result<Option<traces::Settings>> {
    if !flags.bool("enable-distributed-tracing") {
        return Ok(None);
    }
    let rate = flags.int("distributed-tracing-sampling-rate");
    let per_million = u64::try_from(rate).ok().filter(|rate| *rate <= 1_000_000).ok_or_else(|| {
        invalid_settings(format!(
            "--distributed-tracing-sampling-rate is {rate}: use 0 to 1000000 samples per million spans"
        ))
    })?;
    Ok(Some(traces::Settings {
        address: flags.text("distributed-tracing-address"),
        service_name: flags.text("distributed-tracing-service-name"),
        instance_id: flags.text("distributed-tracing-instance-id"),
        per_million,
        headers: http::HeaderMap::new(),
        attributes: Vec::new(),
    }))
}

fn cluster_state(flags: &FlagReader<'_>) -> ClusterState {
    match flags.assignments.get("initial-cluster-state") {
        "existing" => ClusterState::Existing,
        "auto" => ClusterState::Auto,
        _ => ClusterState::New,
    }
}

fn feature_gates(flags: &FlagReader<'_>) -> Result<FeatureGates> {
    let mut gates = FeatureGates::default();
    gates.set(&flags.assignments.old_gates()).map_err(invalid_settings)?;
    gates.set(flags.assignments.get("feature-gates")).map_err(invalid_settings)?;
    if gates.is_enabled("LeaseCheckpointPersist") && !gates.is_enabled("LeaseCheckpoint") {
        return Err(invalid_settings(
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate LeaseCheckpoint",
        ));
    }
    Ok(gates)
}

/// Converts `--max-concurrent-streams` to a limit. As in grpc-go, 0 means no limit.
fn stream_limit(value: u64) -> u32 {
    u32::try_from(value).ok().filter(|count| *count > 0).unwrap_or(u32::MAX)
}

/// Applies the rules that depend on several flags at once.
fn apply_cross_flag_rules(settings: &mut Settings, assignments: &mut Assignments) -> Result<()> {
    let name = settings.member.name.clone();
    if name.is_empty() || name.contains([',', '=']) {
        return Err(invalid_settings(format!(
            "--name {name:?} cannot be used: it is empty or contains '/', ',' or '='"
        )));
    }
    if name == "default" && assignments.get("initial-cluster").contains(',') {
        assignments.defer_log(|| {
            warn!(
                name = "default",
                "it isn't recommended to use default name, please set a value for --name. Note that kvd \
                 might run into issue when multiple members have the same default name"
            );
        });
    }
    if settings.data_dir_is_default {
        let path = PathBuf::from(format!("{name}.etcd"));
        settings.member.data_dir.clone_from(&path);
        assignments.defer_log(move || {
            info!("data-dir" = %path.display(), "'data-dir' was empty; using default");
        });
    }
    if settings.monitoring.pprof {
        assignments.defer_log(|| {
            warn!(
                "pprof is enabled: /debug/pprof shows memory usage to anyone who can reach the client \
                 port, and also the command line if authentication is off; Go profiles are not \
                 available"
            );
        });
    }
    if (FlagReader { assignments }).bool("unsafe-no-fsync") {
        assignments.defer_log(|| {
            warn!("--unsafe-no-fsync: a power cut may lose acknowledged writes or leave this member unusable");
        });
    }
    let limit = settings.member.request_bytes_max;
    if (FlagReader { assignments }).size("max-request-bytes") > limit {
        assignments.defer_log(move || {
            warn!(limit, "--max-request-bytes is too large and was reduced to the maximum")
        });
    }
    let gates = settings.feature_gates.changed();
    if !gates.is_empty() {
        assignments.defer_log(move || warn!(?gates, "these feature gates have no effect in kvd"));
    }
    let flags = FlagReader { assignments };
    if assignments.get("audit-log-level") == "metadata" {
        let path = flags
            .path("audit-log-path")
            .unwrap_or_else(|| settings.member.data_dir.join("audit.log"));
        settings.member.audit = audit::Settings::Metadata(path);
    }
    advertise_default_host(settings, assignments);
    settings.autopilot =
        autopilot::read(&FlagReader { assignments }, &settings.advertise_peer_urls)?;
    set_initial_cluster(settings, assignments)?;
    let has_default_address = !assignments.is_set("initial-cluster")
        && urls::join(&settings.advertise_peer_urls)
            == table::default_of("initial-advertise-peer-urls");
    settings.is_throwaway =
        has_default_address || (FlagReader { assignments }).bool("unsafe-no-fsync");
    let token = &settings.member.initial_cluster_token;
    settings.member.token_is_explicit = *token != table::default_of("initial-cluster-token");
    Ok(())
}

/// Sets `settings.initial_cluster_error`. With discovery, the value is a placeholder until the members have
/// been discovered.
///
/// Fails if `--initial-cluster` is invalid, or `--discovery-endpoints` is combined with
/// `--initial-cluster-state existing`.
fn set_initial_cluster(settings: &mut Settings, assignments: &Assignments) -> Result<()> {
    let urls = settings.advertise_peer_urls.clone();
    let only_this_member = Members::from([(settings.member.name.clone(), urls)]);
    settings.initial_cluster = match (&settings.discovery, assignments.given("initial-cluster")) {
        (Discovery::Srv(_), _) => Members::new(),
        (Discovery::Registry(registry), _) => {
            if settings.initial_cluster_state == ClusterState::Existing {
                return Err(invalid_settings(
                    "discovery URL should not be set when joining existing initial cluster",
                ));
            }
            settings.member.initial_cluster_token = registry.token.expose().to_owned();
            only_this_member
        }
        (Discovery::Off, Some(text)) => {
            urls::parse_members(text).map_err(|error| initial_cluster_error(&error))?
        }
        // As in etcd, `--discovery-srv-name` without `--discovery-srv` does not fall back to a single-member
        // cluster.
        (Discovery::Off, None) if !assignments.get("discovery-srv-name").is_empty() => {
            Members::new()
        }
        // Differs from etcd: a member named `default` also gets its own advertised URLs here. etcd keeps
        // `default=http://localhost:2380` for it and then fails to start.
        (Discovery::Off, None) => only_this_member,
    };
    Ok(())
}

/// Replaces `localhost` in default advertised URLs if the member listens on all addresses.
fn advertise_default_host(settings: &mut Settings, assignments: &mut Assignments) {
    let peer_port = if assignments.is_set("initial-advertise-peer-urls")
        || assignments.is_set("initial-cluster")
    {
        None
    } else {
        find_wildcard_port(&settings.listen_peer_urls)
    };
    let client_port = if assignments.is_set("advertise-client-urls") {
        None
    } else {
        find_wildcard_port(&settings.listen_client_urls)
    };
    if peer_port.is_none() && client_port.is_none() {
        return;
    }
    let Some(host) = default_host() else {
        return;
    };
    if let Some(url) = peer_port.and_then(|port| make_url(host, &port)) {
        settings.advertise_peer_urls = vec![url];
    }
    if let Some(url) = client_port.and_then(|port| make_url(host, &port)) {
        settings.advertise_client_urls = vec![url];
    }
    let host = host.to_string();
    assignments.defer_log(move || info!(host, "detected default host for advertise"));
}

fn make_url(host: IpAddr, port: &str) -> Option<Url> {
    let address = SocketAddr::new(host, port.parse().ok()?);
    Url::parse(&format!("http://{address}")).ok()
}

fn find_wildcard_port(urls: &[Url]) -> Option<String> {
    let (host, port) = urls.first()?.host_and_port()?;
    (host == "0.0.0.0").then(|| port.to_owned())
}
