//! Runs `--restore-from` before the first member of a new cluster starts.

use anyhow::{Context, ensure};
use kvd_server::Config;
use kvd_server::features::backup::Recovery;

/// Restores the data of the only member in `config.initial_cluster`.
///
/// Errors: the cluster has several members, or the restore has failed.
pub async fn restore(recovery: &Recovery, config: &Config) -> anyhow::Result<()> {
    ensure!(
        config.initial_cluster.len() == 1,
        "--restore-from needs a single member or autopilot, because only one member may restore: start one \
         member, add the others and remove the flag, or run kvutl restore for each"
    );
    let (recovery, config) = (recovery.clone(), config.clone());
    let (sender, restored) = tokio::sync::oneshot::channel();
    // A thread of its own, so that a signal does not wait for it.
    let thread = std::thread::Builder::new().name("restore".to_owned());
    thread.spawn(move || sender.send(recovery.run(&config)).is_ok())?;
    let restored = restored.await.context("--restore-from has panicked")?;
    restored.map_err(|error| anyhow::anyhow!("--restore-from: {error}"))
}
