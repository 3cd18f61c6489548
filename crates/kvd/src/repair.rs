//! Starts the process again after it has found damage, and answers probes during the repair.
//!
//! The process replaces itself and keeps its ID, so it needs no supervisor. It does not only open the member
//! again, because an engine that has met damage may hold locks, threads and memory for ever.
//!
//! The new process gets the [files of the settings](settings_file) as its standard input. That is a file in
//! memory, so keys reach neither a disk nor the environment.

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

use kvd_api::error::passed_on;
use kvd_api::health::REPAIRING;
use kvd_api::settings_file;
use kvd_gateway::Waiting;
use kvd_server::Config;
use kvd_server::cluster::damage::repair;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::auto::early::{BootstrapServer, Ports};

/// The variable that tells a process that it has replaced another one.
const RESTARTED: &str = "_KVD_RESTARTED";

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

/// Runs the program again with the same settings, in place of this process. Returns only if that fails.
pub fn restart() -> io::Error {
    // The second path also leads to a program whose file an update has replaced.
    let program = std::env::current_exe().ok().filter(|path| path.exists());
    let mut command = Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
    let mut arguments = std::env::args_os();
    if let Some(name) = arguments.next() {
        command.arg0(name);
    }
    match export_settings() {
        Ok(settings) => command
            .args(arguments)
            .env(RESTARTED, "1")
            .stdin(settings)
            .exec(),
        Err(error) => error,
    }
}

fn export_settings() -> io::Result<File> {
    let mut file = File::from(memfd_create("kvd-settings", MemfdFlags::CLOEXEC)?);
    file.write_all(&settings_file::export())?;
    file.rewind()?;
    Ok(file)
}

/// Takes over the settings of the process before a [`restart`], if there was one.
///
/// Errors: they cannot be read.
pub fn import_settings() -> io::Result<()> {
    if std::env::var_os(RESTARTED).is_none() {
        return Ok(());
    }
    let mut exported = Vec::new();
    io::stdin().read_to_end(&mut exported)?;
    rustix::fs::ftruncate(io::stdin(), 0)?;
    settings_file::import(&exported)
}
