//! Prepares the first member of a new cluster: checks that no running cluster knows it, and runs
//! `--restore-from`.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, ensure};
use axum::extract::State;
use http::{HeaderMap, Response};
use kvd_archiver::Recovery;
use kvd_base::escape::shell_word;
use kvd_net::serve::{self, Options, ServedProtocols, Services, limits};
use kvd_server::Config;
use kvd_state::datadir::identity;
use tokio::sync::mpsc;

use crate::auto::early::Ports;

/// Extra time that a restoring member listens for a running cluster, to allow for connection setup. It is
/// added to the two election timeouts within which a running cluster contacts its members.
const CONNECT_MARGIN: Duration = Duration::from_secs(1);

/// How long a founder without other initial members listens for a running cluster. Members probe an
/// unreachable peer every 100 ms.
const FOUNDER_LISTENING_TIME: Duration = Duration::from_secs(1);

/// Fails if a running cluster contacts this member, which is about to found a cluster of its own. The first
/// member of a cluster that has grown lists only itself, so it has no peer to ask about its lost data.
pub(crate) async fn check_alone(ports: &Ports<'_>, config: &Config) -> anyhow::Result<()> {
    ensure!(
        !is_contacted_by_peer(ports, FOUNDER_LISTENING_TIME).await?,
        "a running cluster is contacting this member, but {} is empty and --initial-cluster lists no other \
         member, so it would start a second, empty cluster. Use the data directory that it was started \
         with. If that is lost, run {}, and start this member with the flags that the command prints. If it \
         was just added, use the flags that `member add` printed. To found a new cluster instead, stop the \
         old members first",
        config.data_dir.display(),
        kvd_api::health::member_replace_command(&config.name, 0)
    );
    Ok(())
}

/// Restores a backup as a single-member cluster. Used when autopilot is off.
///
/// Fails if another member must restore, a running cluster contacts this member, or the restore fails.
pub async fn restore_alone(
    recovery: &Recovery,
    ports: &Ports<'_>,
    config: &mut Config,
) -> anyhow::Result<()> {
    check_restorer(&config.initial_cluster, &config.name)?;
    config.initial_cluster.retain(|name, _| *name == config.name);
    ensure!(
        !is_contacted_by_peer(ports, 2 * config.election_timeout + CONNECT_MARGIN).await?,
        "--restore-from: a running cluster is contacting this member, so only this member's data is lost, \
         and no restore is needed. Run {}, and start this member without --restore-from and with the flags \
         that the command prints. To restore anyway and lose the writes since the backup, stop the other \
         members first",
        kvd_api::health::member_replace_command(&config.name, 0)
    );
    // Randomise the token to get new IDs. Otherwise members left from an earlier restore could mistake this
    // cluster for their own.
    let nonce = u128::from_be_bytes(identity::random()?);
    config.initial_cluster_token = format!("{}#{nonce:032x}", config.initial_cluster_token);
    restore(recovery, config).await
}

/// Fails unless `name` sorts first among the initial `members`. The order of the list is ignored, because it
/// may differ between the members, and two of them would then restore separate clusters.
pub(crate) fn check_restorer(
    members: &BTreeMap<String, Vec<String>>,
    name: &str,
) -> anyhow::Result<()> {
    let Some(first) = members.keys().next().filter(|first| *first != name) else {
        return Ok(());
    };
    anyhow::bail!(
        "--restore-from: only one member may restore, and that is {first:?}, whose name sorts first in \
         --initial-cluster. Once it is running, run `kvctl member add {} --peer-urls={}`, and start this \
         member with the printed --initial-cluster and with --initial-cluster-state=existing. If \
         {first:?} is gone for good, remove it from --initial-cluster on all members",
        shell_word(name),
        shell_word(members.get(name).map(|urls| urls.join(",")).unwrap_or_default())
    )
}

/// Checks that the backup to restore can be opened, if it is in a local directory. A bucket is not checked,
/// because that needs the network.
pub(crate) async fn check_local_backup(recovery: &Recovery) -> anyhow::Result<()> {
    if !recovery.from.is_folder() {
        return Ok(());
    }
    let flag = if recovery.owner.is_some() { "--restore-own-backup" } else { "--restore-from" };
    // Do not check `--backup-to`, which may be a bucket and need the network.
    let recovery = Recovery { backup_to: None, ..recovery.clone() };
    if recovery.is_needed().await.context(flag)? {
        recovery.open().await.context(flag)?;
    }
    Ok(())
}

/// Runs `--restore-dry-run`. Blocks.
///
/// Fails if the restore would fail.
pub fn dry_run(recovery: Option<&Recovery>) -> anyhow::Result<()> {
    recovery.context("--restore-dry-run needs --restore-from")?.dry_run().context("--restore-from")
}

/// Serves the peer port for up to `duration`. Returns true as soon as a cluster member sends a request.
async fn is_contacted_by_peer(ports: &Ports<'_>, duration: Duration) -> anyhow::Result<bool> {
    let (sender, mut calls) = mpsc::channel(1);
    let options = Options {
        protocols: ServedProtocols::Both,
        tls: Some(ports.security.for_peers()),
        ..Options::default()
    };
    let peer_server = serve::start_axum_server(
        ports.listeners.try_clone()?.peer,
        &Services::single(axum::Router::new().fallback(refuse).with_state(sender)),
        options.with_peer_limits(),
        ports.workers,
        &limits::peer_connection_permits(),
    )
    .context("cannot listen for peers")?;
    let first_call = tokio::time::timeout(duration, calls.recv()).await;
    peer_server.stop(Duration::ZERO).await;
    Ok(matches!(first_call, Ok(Some(()))))
}

/// Answers every request with 503, and signals `calls` if the request came from a cluster member.
async fn refuse(calls: State<mpsc::Sender<()>>, headers: HeaderMap) -> Response<tonic::body::Body> {
    if headers.contains_key(kvd_raft::SENDER_HEADER) {
        // If the channel is full, a peer's call has already been reported.
        let _ = calls.try_send(());
    }
    let mut response = kvd_api::error::peer_unavailable("this member has no data").into_http();
    *response.status_mut() = http::StatusCode::SERVICE_UNAVAILABLE;
    response
}

/// Restores the backup into the data directory of the only member in `config.initial_cluster`.
///
/// Fails if the restore has failed.
pub async fn restore(recovery: &Recovery, config: &Config) -> anyhow::Result<()> {
    let recovery = recovery.clone();
    let config = config.clone();
    let (sender, result_receiver) = tokio::sync::oneshot::channel();
    // Use a detached thread, so that a shutdown signal does not have to wait for the restore.
    let thread = std::thread::Builder::new().name("restore".to_owned());
    thread.spawn(move || sender.send(recovery.run(&config)).is_ok())?;
    result_receiver
        .await
        .context("--restore-from: the restore panicked")?
        .map_err(|error| anyhow::anyhow!("--restore-from: {error}"))
}
