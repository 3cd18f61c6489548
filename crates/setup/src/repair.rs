//! Restarts the process when the store is damaged, and answers health probes during the repair.
//!
//! The process re-executes itself and keeps its PID and its settings, so it needs no supervisor. Reopening
//! the member would not be enough, because a storage engine that has hit damage may never release its locks,
//! threads and memory. `/livez`, `/health?serializable=true` and `/metrics` work during the repair.
//!
//! The new process receives the contents of the [config, key and password files](settings_file) on its
//! standard input. On Linux that input is an in-memory file, so secrets are written neither to disk nor to
//! the environment.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::process::CommandExt;
use std::sync::Arc;

use kvd_api::error::with_code;
use kvd_base::settings_file;
use kvd_gateway::Waiting;
use kvd_member::cluster::damage::repair;
use kvd_server::Config;
use kvd_telemetry::metrics::Metrics;

use crate::auto::early::{BootstrapServer, Ports};
use crate::reexec;

/// The environment variable that tells a process that it was started by re-executing kvd.
const RESTARTED_VARIABLE: &str = "_KVD_RESTARTED";

struct RepairStatus {
    progress: repair::Progress,
    metrics: Arc<Metrics>,
}

impl Waiting for RepairStatus {
    fn status(&self) -> String {
        serde_json::json!({"healthy": false, "reason": self.reason()}).to_string()
    }

    fn reason(&self) -> String {
        self.progress.to_string()
    }

    fn metrics(&self) -> Option<String> {
        Some(self.metrics.render())
    }

    fn refusal(&self) -> tonic::Status {
        with_code(tonic::Code::Unavailable, self.reason())
    }
}

/// Repairs the store if it is marked as damaged. During the repair, liveness probes succeed and readiness
/// probes fail.
///
/// Fails if the member cannot be repaired.
pub(crate) async fn run(
    config: &mut Config,
    metrics: &Arc<Metrics>,
    ports: &Ports<'_>,
) -> anyhow::Result<()> {
    if !repair::is_needed(config) {
        return Ok(());
    }
    let repair_status = Arc::new(RepairStatus {
        progress: repair::Progress::default(),
        metrics: Arc::clone(metrics),
    });
    let client_router = kvd_gateway::waiting_router(repair_status.clone());
    let peer_router =
        repair::peer_routes(config)?.into_axum_router().fallback_service(client_router.clone());
    let bootstrap_server = BootstrapServer::start(peer_router, client_router, ports)?;
    let repair_result = repair::repair(config, metrics, &repair_status.progress).await;
    bootstrap_server.stop().await;
    Ok(repair_result?)
}

/// Runs the program again with the same settings, in place of this process. Returns only if that fails.
pub fn restart() -> io::Error {
    match export_settings() {
        Ok(settings) => reexec::command().env(RESTARTED_VARIABLE, "1").stdin(settings).exec(),
        Err(error) => error,
    }
}

fn export_settings() -> io::Result<File> {
    let mut file = kvd_os::anonymous_file("kvd-settings")?;
    file.write_all(&settings_file::export())?;
    file.rewind()?;
    Ok(file)
}

/// If this process was started by [`restart`], reads the previous process's settings from standard input.
///
/// Fails if they cannot be read.
pub fn import_settings() -> io::Result<()> {
    if std::env::var_os(RESTARTED_VARIABLE).is_none() {
        return Ok(());
    }
    let mut settings_bytes = Vec::new();
    io::stdin().read_to_end(&mut settings_bytes)?;
    rustix::fs::ftruncate(io::stdin(), 0)?;
    settings_file::import(&settings_bytes)
}
