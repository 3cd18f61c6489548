//! Starts the process again after it has found damage, and answers probes during the repair.
//!
//! The process replaces itself and keeps its ID, so it needs no supervisor. It does not only open the member
//! again, because an engine that has met damage may hold locks, threads and memory for ever.

use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

use kvd_api::error::passed_on;
use kvd_api::health::REPAIRING;
use kvd_gateway::Waiting;
use kvd_server::Config;
use kvd_server::cluster::damage::repair;

use crate::auto::early::{BootstrapServer, Ports};

struct Repairing;

impl Waiting for Repairing {
    fn status(&self) -> String {
        serde_json::json!({"healthy": false, "reason": REPAIRING}).to_string()
    }

    fn reason(&self) -> String {
        REPAIRING.to_owned()
    }

    fn refusal(&self) -> tonic::Status {
        passed_on(tonic::Code::Unavailable, REPAIRING)
    }
}

/// Replaces the store if it is marked as damaged. The process is alive and not ready until then.
///
/// Errors: the member cannot be repaired.
pub(crate) async fn run(config: &Config, ports: &Ports<'_>) -> anyhow::Result<()> {
    if !repair::is_needed(config) {
        return Ok(());
    }
    let router = || kvd_gateway::waiting_router(Arc::new(Repairing));
    let early = BootstrapServer::start(router(), router(), ports)?;
    let repaired = repair::repair(config).await;
    early.stop().await;
    Ok(repaired?)
}

/// Runs the program again with the same arguments, in place of this process. Returns only if that fails.
pub fn restart() -> io::Error {
    // The second path also leads to a program whose file an update has replaced.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    let mut arguments = std::env::args_os();
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    command.args(arguments).exec()
}
