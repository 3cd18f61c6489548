//! Installs and starts the holders, and checks what they print. A holder that fails is stopped and the others
//! continue, so that one run reports every library.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use kvd_api::error::WireError;
use kvd_tests::cluster::Cluster;
use kvd_tests::printed;
use kvd_tests::process::Process;

use super::balancer;

/// Longest time until all holders have printed a line. A JVM on a busy machine starts slowly.
pub const PATIENCE: Duration = Duration::from_secs(120);
const REFUSALS: [WireError; 3] =
    [WireError::InvalidAuthToken, WireError::RevisionOfAuthStoreIsOld, WireError::UserNameIsEmpty];

/// A row of the table. Its shell commands run in an empty folder, and `$SOURCES` is the suite's folder.
pub struct Library {
    /// Also a part of the holder's keys.
    pub name: &'static str,
    pub install: &'static str,
    /// Gets all members in `KVD_ENDPOINTS`, and the port of a load balancer on loopback in `KVD_PORT`.
    pub run: &'static str,
    /// The key whose existence makes the holder wait for its lock.
    pub lock: &'static str,
}

pub struct Holders {
    running: Vec<(&'static Library, Process)>,
    failures: Vec<String>,
}

impl Holders {
    pub async fn start(libraries: &'static [Library], cluster: &Cluster) -> Result<Holders> {
        for library in libraries {
            let folder = cluster.folder().join(library.name);
            fs::create_dir(&folder)?;
            printed::succeed(shell(library.install).current_dir(folder))?;
        }
        let port = balancer::start(cluster).await?;
        let mut running = Vec::new();
        for library in libraries {
            // The holders retry forever, so they need a limit in case the test is killed.
            let mut command = shell(&format!("exec timeout 30m {}", library.run));
            command.env("KVD_ENDPOINTS", cluster.client_urls().join(","));
            command.env("KVD_PORT", port.to_string());
            let folder = cluster.folder().join(library.name);
            running.push((library, Process::start(command, &folder, "holder.log")?));
        }
        Ok(Holders { running, failures: Vec::new() })
    }

    /// Waits until every holder has printed all `lines`. A holder fails if it exits first, takes too long, or
    /// has printed a refusal. `step` says in the report when that happened.
    pub async fn expect(&mut self, step: &str, lines: &[impl AsRef<str>]) {
        let end = Instant::now() + PATIENCE;
        for (library, mut process) in std::mem::take(&mut self.running) {
            match wait_for_lines(&mut process, lines, end).await {
                Ok(()) => self.running.push((library, process)),
                Err(error) => self.failures.push(format!("{} at {step:?}: {error}", library.name)),
            }
        }
    }

    pub fn has_any_printed(&self, line: &str) -> bool {
        self.running.iter().any(|(_, process)| process.log().lines().any(|it| it == line))
    }

    /// Returns the libraries whose holders have not failed.
    pub fn remaining(&self) -> impl Iterator<Item = &Library> {
        self.running.iter().map(|(library, _)| *library)
    }

    pub fn failures(&self) -> &[String] {
        &self.failures
    }
}

pub fn shell(line: &str) -> Command {
    let mut command = Command::new("sh");
    command.args(["-ec", line]).env("SOURCES", concat!(env!("CARGO_MANIFEST_DIR"), "/foreign"));
    command
}

async fn wait_for_lines(
    process: &mut Process,
    lines: &[impl AsRef<str>],
    end: Instant,
) -> Result<()> {
    loop {
        let exit = process.wait_exit(Duration::ZERO).await;
        let log = process.log();
        if REFUSALS.iter().any(|refusal| log.contains(refusal.message())) {
            bail!("its token was refused:\n{log}");
        }
        let mut expected = lines.iter().map(AsRef::as_ref);
        let Some(missing) = expected.find(|line| !log.lines().any(|it| it == *line)) else {
            return Ok(());
        };
        if let Ok(status) = exit {
            bail!("it ended with {status} before it printed {missing:?}:\n{log}");
        }
        if Instant::now() >= end {
            bail!("it did not print {missing:?} in {PATIENCE:?}:\n{log}");
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
