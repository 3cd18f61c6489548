//! Starts a member in auto mode: reads its data, asks the others, and completes the configuration.

use std::sync::Arc;
use std::time::Duration;

use kvd_archiver::Recovery;
use kvd_autopilot::bootstrap::Promise;
use kvd_autopilot::plan::Policy;
use kvd_server::Config;
use kvd_server::features::autopilot::{self, Desired};
use kvd_state::config::Join;
use kvd_state::datadir::{forced, identity};

use super::bootstrapper::{self, BootstrapOutcome, Bootstrapper};
use super::desired;
use super::disk::Disk;
use super::early::Ports;
use crate::settings::{Autopilot, Settings};

/// A surplus member is removed only after it has been unreachable for at least this long, which allows for a
/// reconnect.
const LEAVE_AFTER_MIN: Duration = Duration::from_secs(2);

/// Determines which cluster this member belongs to, and under which identity, while a temporary server
/// answers on its ports. Returns the member's autopilot settings.
///
/// Fails if the data directory cannot be read, or the agreed list of founders cannot be saved.
pub async fn resolve_identity(
    settings: &Settings,
    auto: &Autopilot,
    ports: &Ports<'_>,
    config: &mut Config,
) -> anyhow::Result<autopilot::Settings> {
    let wal_dir = settings.member.wal_dir.as_deref();
    let disk = Disk::open(&settings.member.data_dir, wal_dir)?;
    if identity::is_removed(&settings.member.data_dir) && !config.force_new_cluster {
        disk.set_aside()?;
    }
    let disk = Arc::new(disk);
    let token = &settings.member.initial_cluster_token;
    let identity_on_disk = identity::load(&settings.member.data_dir)?;
    let desired_count_source = auto.desired.as_ref().map(desired::source);
    let desired_count = Desired::new(desired_count_source.clone());
    let dialer = ports.security.peer_dialer();
    let bootstrapper = Bootstrapper::new(
        settings,
        auto,
        dialer,
        disk.clone(),
        &desired_count,
        identity_on_disk.as_ref(),
    );
    let bootstrap_server = bootstrapper.board().serve(ports)?;
    let mut promise = None;
    match &identity_on_disk {
        Some(identity) => {
            if config.token_is_explicit && !identity.has_token(token) {
                bootstrapper.refuse_token(identity).await;
            }
            bootstrapper.wait_while_in_wrong_cluster(identity).await;
            promise = bootstrapper::founding_promise(&disk, identity, token);
        }
        None => match bootstrapper.found_or_join().await? {
            BootstrapOutcome::Founders(founders) => promise = Some(founders),
            BootstrapOutcome::Restorer(founders) => {
                restore(settings, &bootstrapper, &founders, config).await?
            }
            BootstrapOutcome::Joined { cluster_id, member_id, peers } => {
                forced::waive(config)?;
                config.join = Some(Join { cluster_id, member_id, peers });
            }
        },
    }
    bootstrap_server.stop().await;
    config.token_is_explicit = false;
    if let Some(promise) = &promise {
        config.initial_cluster_token = identity::founders_token(token, &promise.founders);
        let founders = promise.founders.iter();
        config.initial_cluster =
            founders.map(|founder| (founder.name.clone(), founder.peer_urls.clone())).collect();
    }
    config.rejoins_by_itself = true;
    config.expects_peers = auto.expect > 1;
    Ok(autopilot::Settings {
        desired: desired_count_source,
        nonce: disk.nonce(),
        promise,
        ..active_settings(settings, auto)
    })
}

/// Restores the backup as a new cluster whose only member is this one.
async fn restore(
    settings: &Settings,
    bootstrapper: &Bootstrapper<'_>,
    promise: &Promise,
    config: &mut Config,
) -> anyhow::Result<()> {
    // Give the restored cluster a token other than the one that the founders agreed on. With the agreed
    // token, the other founders would bootstrap themselves with empty data instead of joining.
    let token = identity::founders_token(&settings.member.initial_cluster_token, &promise.founders);
    config.initial_cluster_token = format!("{token}-restored");
    config.initial_cluster = [(config.name.clone(), config.peer_urls.clone())].into();
    if let Some(recovery) = &settings.recovery {
        let recovery = Recovery { all_are_empty: true, ..recovery.clone() };
        crate::recovery::restore(&recovery, config).await?;
    }
    // Founders that lack the restore flag may have started a separate cluster meanwhile.
    if let Some(identity) = identity::load(&config.data_dir)? {
        bootstrapper.wait_while_in_wrong_cluster(&identity).await;
    }
    Ok(())
}

/// Returns the settings for a disabled autopilot, which only reports the cluster's status.
pub fn passive_settings(settings: &Settings) -> autopilot::Settings {
    autopilot::Settings {
        token: settings.member.initial_cluster_token.clone(),
        ..autopilot::Settings::default()
    }
}

/// Returns the settings of a member in auto mode.
fn active_settings(settings: &Settings, auto: &Autopilot) -> autopilot::Settings {
    let defaults = passive_settings(settings);
    autopilot::Settings {
        enabled: true,
        policy: Policy {
            stabilization: auto.stabilization,
            leave_after: auto.stabilization.max(LEAVE_AFTER_MIN),
            cleanup: auto.cleanup,
            first_ordinal: auto.first_ordinal,
            ..defaults.policy
        },
        ..defaults
    }
}
