//! Completes the configuration of a member from its data directory and its peers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use kvd_base::urls::{Members, texts};
use kvd_member::resources::{FIXED_DESCRIPTORS, Machine, Plan};
use kvd_server::features::autopilot;
use kvd_server::{Config, Ending, Server};
use kvd_state::config::Join;
use kvd_state::datadir::{damage, forced, identity, log_location, spare};
use kvd_telemetry::metrics::Metrics;
use tracing::warn;

use crate::auto::early::Ports;
use crate::discovery::{registry, srv, srv::SystemRecords};
use crate::ports::Security;
use crate::settings::{ClusterState, Discovery, Settings, SystemResolver};
use crate::{auto, join, memory, misspelled, quota, recovery, repair};

/// Makes the data directory and `config` ready for a start. Returns the settings of autopilot.
///
/// Fails if the settings or data do not match the cluster, or the data cannot be restored or repaired.
pub fn prepare<'a>(
    settings: &'a Settings,
    config: &'a mut Config,
    metrics: &'a Arc<Metrics>,
    ports: Ports<'a>,
) -> LocalBoxFuture<'a, anyhow::Result<autopilot::Settings>> {
    Box::pin(async move {
        let autopilot = complete_config(settings, config, &ports).await?;
        repair::run(config, metrics, &ports).await?;
        Ok(autopilot)
    })
}

/// Determines how the member enters its cluster, and records that in `config`. It first repairs damaged
/// metadata files from their spare copies. A member without data then runs discovery, checks with its peers,
/// and restores a backup if one is configured. Returns the autopilot settings.
async fn complete_config(
    settings: &Settings,
    config: &mut Config,
    ports: &Ports<'_>,
) -> anyhow::Result<autopilot::Settings> {
    damage::restore_files(config)?;
    forced::resolve(config)?;
    // An unreadable directory is reported when the member opens it.
    let has_data = identity::path(config).try_exists().unwrap_or(true);
    check_membership(settings, config, has_data)?;
    if let Some(auto) = &settings.autopilot {
        return auto::start::resolve_identity(settings, auto, ports, config).await;
    }
    let is_first_start = !config.member_dir().join("identity").exists();
    if is_first_start || was_first_start_interrupted(settings, config) {
        let FirstStart { join, cluster } = first_start(settings, ports.security).await?;
        config.join = join;
        config.initial_cluster = peer_urls_by_name(&cluster);
    }
    if is_first_start && config.join.is_none() {
        if let Some(recovery) = &settings.recovery {
            recovery::restore_alone(recovery, ports, config).await?;
        } else if config.initial_cluster.len() == 1 && !settings.is_throwaway {
            recovery::check_alone(ports, config).await?;
        }
    }
    Ok(auto::start::passive_settings(settings))
}

/// Rejects a start if the member was removed, or if `--force-new-cluster` is set but there is no data. It
/// must not modify anything, because `--check-config` calls it too.
pub(crate) fn check_membership(
    settings: &Settings,
    config: &Config,
    has_data: bool,
) -> anyhow::Result<()> {
    // These checks do not apply with autopilot, which moves a removed member's data aside, and ignores
    // `--force-new-cluster` when it joins a cluster.
    if settings.autopilot.is_none() {
        if identity::is_removed(&config.data_dir) {
            identity::refuse_removed(config)?;
        }
        let will_restore =
            settings.recovery.is_some() && settings.initial_cluster_state == ClusterState::New;
        anyhow::ensure!(
            !config.force_new_cluster || has_data || will_restore,
            "--force-new-cluster: this member has no data in {}: check --data-dir, or remove the flag",
            config.data_dir.display()
        );
    }
    if config.force_new_cluster {
        let peers = spare::saved_peers(config).unwrap_or_default();
        let peer_urls = Vec::from_iter(peers.into_iter().flat_map(|peer| peer.urls)).join(",");
        if !peer_urls.is_empty() {
            warn!(
                peer_urls,
                "--force-new-cluster expels all other members, even healthy ones, and loses the writes \
                 that this member lacks: use it only if a majority is permanently lost"
            );
        }
    }
    Ok(())
}

/// What a member without data has learned from discovery and from its peers.
struct FirstStart {
    join: Option<Join>,
    cluster: Members,
}

/// Runs discovery for a member without data, and checks that its settings allow it to bootstrap a new cluster
/// or join the existing one.
async fn first_start(
    original_settings: &Settings,
    security: &Security,
) -> anyhow::Result<FirstStart> {
    let mut settings = original_settings.clone();
    let shared_dialer = security.dialer();
    let dialer = shared_dialer.as_ref();
    if let Discovery::Srv(domain) = &original_settings.discovery {
        settings.initial_cluster =
            srv::members(&settings, domain, &SystemRecords, &SystemResolver).await?;
    }
    let join = match settings.initial_cluster_state {
        // `auto::start` handles this mode.
        ClusterState::Auto => None,
        ClusterState::New => {
            settings.verify_bootstrap(&SystemResolver).await?;
            let state = join::has_been_bootstrapped(&settings, dialer).await?;
            if state == ClusterState::New && settings.recovery.is_none() {
                misspelled::check_bootstrap(&settings.misspelled)?;
            }
            if let Discovery::Registry(registry) = &original_settings.discovery {
                settings.initial_cluster = registry::join(&settings, registry).await?;
            }
            None
        }
        ClusterState::Existing => {
            settings.verify_join()?;
            Some(join::verify(&settings, dialer, &SystemResolver).await?)
        }
    };
    let cluster = settings.initial_cluster;
    Ok(FirstStart { join, cluster })
}

/// Returns true if a founder's first start was interrupted between writing its identity and creating its log,
/// so that discovery must run again. A member that joined gets its log from the others.
fn was_first_start_interrupted(settings: &Settings, config: &Config) -> bool {
    let identity = identity::load(&config.data_dir);
    // Ignore an unreadable identity file here, because the member reports that error when it starts.
    let has_joined = matches!(identity, Ok(Some(identity)) if !identity.peers.is_empty());
    // Look for log files rather than for an empty directory, because a mount point may contain other files.
    let wal_entries = config.wal_path().read_dir();
    settings.discovery != Discovery::Off
        && !has_joined
        && !log_location::has_begun(config)
        && wal_entries.map_or(true, |files| !files.flatten().any(is_wal_file))
}

fn is_wal_file(file: std::fs::DirEntry) -> bool {
    file.path().extension() == Some("wal".as_ref())
}

/// Polls the peers to find out whether this member was removed or has lost its data directory. If so, returns
/// once the member has stopped. Polling ends when a leader contacts this member, and the future then never
/// completes.
pub fn wait_for_early_exclusion<'a>(
    server: &'a Server,
    security: &'a Security,
) -> LocalBoxFuture<'a, Ending> {
    Box::pin(async move {
        let config = &server.member().config;
        let other_members = config.initial_cluster.iter().filter(|(name, _)| **name != config.name);
        let mut urls: BTreeSet<String> = other_members.flat_map(|(_, urls)| urls.clone()).collect();
        // Add the peers that were saved when this member joined, rather than repeating a discovery that may
        // no longer work.
        match identity::load(&config.data_dir) {
            Ok(identity) => urls.extend(identity.into_iter().flat_map(|identity| identity.peers)),
            Err(error) => {
                warn!(%error, "cannot read the peer URLs that were saved when this member \
                joined; using only those in --initial-cluster")
            }
        }
        urls.retain(|url| !config.peer_urls.contains(url));
        let cluster_id = server.member().cluster_id;
        let member_id = server.member().member_id;
        // Only a member that joined can lack the membership. A founding member has it in its own log.
        let lacks_membership = || {
            let status = server.member().status();
            status.voters.is_empty() && status.learners.is_empty()
        };
        let dialer = security.dialer();
        let is_receiving_snapshot = || server.node().received_percent().is_some();
        let dialer = dialer.as_ref();
        let removal = join::removal::wait_for_removal_report(
            dialer,
            &urls,
            cluster_id,
            member_id,
            lacks_membership,
            is_receiving_snapshot,
        );
        let has_empty_log = || !lacks_membership() && server.node().has_empty_log();
        let loss = join::emptied::wait_for_data_loss_report(
            dialer,
            &urls,
            cluster_id,
            member_id,
            has_empty_log,
        );
        tokio::select! {
            () = removal => server.node().learn_removal(),
            loss = loss => server.node().learn_loss(loss),
        }
        server.ended().await
    })
}

/// Returns `--memory-limit` in bytes, or its default.
pub fn memory_limit(settings: &Settings) -> u64 {
    match settings.member.memory_limit {
        0 => memory::default_limit(),
        limit => limit,
    }
}

/// Raises the file descriptor limit as far as possible, and adopts the resource plan for this machine.
///
/// Fails if that limit leaves nothing for clients.
pub fn plan_resources(settings: &Settings) -> anyhow::Result<Plan> {
    let machine = Machine {
        cpus: std::thread::available_parallelism().map_or(1, usize::from),
        memory_limit: memory_limit(settings).min(memory::available()),
        descriptor_limit: kvd_os::raise_open_files_limit(),
    };
    let Some(plan) = Plan::new(machine, settings.worker_threads) else {
        anyhow::bail!(
            "file descriptor limit of {} is too low: more than {FIXED_DESCRIPTORS} are needed; \
             raise it (ulimit -n, LimitNOFILE)",
            machine.descriptor_limit
        );
    };
    plan.adopt(machine);
    Ok(plan)
}

/// Returns the member's configuration, completed with its URLs, dialer, memory limits and quota.
pub fn config(settings: &Settings, security: &Security) -> Config {
    let memory_limit = memory_limit(settings);
    let mut config = Config {
        peer_urls: texts(&settings.advertise_peer_urls),
        client_urls: texts(&settings.advertise_client_urls),
        initial_cluster: peer_urls_by_name(&settings.initial_cluster),
        dialer: security.dialer(),
        memory_limit,
        memory_available: memory::available(),
        store: kvd_mvcc::Options {
            unflushed_bytes_max: memory::write_back_bytes(memory_limit),
            watch_bytes: memory::watch_bytes(memory_limit),
            reader_threads: Plan::current().client_threads,
            ..settings.member.store.clone()
        },
        ..settings.member.clone()
    };
    if settings.quota_is_auto {
        quota::choose(&mut config);
    }
    config
}

pub(crate) fn peer_urls_by_name(cluster: &Members) -> BTreeMap<String, Vec<String>> {
    cluster.iter().map(|(name, urls)| (name.clone(), texts(urls))).collect()
}
