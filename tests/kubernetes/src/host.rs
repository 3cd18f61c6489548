//! Starts a test inside of the cluster.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use kvd_tests::member::binary;

use crate::kube::run;

/// Marks the inner process.
const INSIDE: &str = "KVD_KUBERNETES_INSIDE";

/// The folder of this repository.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// Runs `test` inside of a cluster. `name` is the name of the `#[test]` function that calls, and `settings`
/// are environment variables of `cluster/run`.
pub fn in_cluster(
    name: &str,
    settings: &[(&str, &str)],
    test: impl FnOnce() -> Result<()>,
) -> Result<()> {
    if std::env::var_os(INSIDE).is_some() {
        return test();
    }
    let kvd = binary("kvd")?;
    let programs = kvd.parent().context("the folder of kvd")?;
    let status = Command::new(repository().join("tests/kubernetes/cluster/run"))
        .args(["nsenter", "--net=/run/netns/node-1"])
        .arg(std::env::current_exe()?)
        .args(["--exact", name, "--nocapture", "--ignored"])
        .envs(settings.iter().copied())
        .env("KVD_PROGRAMS", programs)
        .env(INSIDE, "yes")
        .status()?;
    ensure!(status.success(), "{name} failed in its cluster: {status}");
    Ok(())
}

/// A program of the cluster that stands still until this value is dropped.
#[derive(Debug)]
pub struct Paused(String);

impl Paused {
    /// Stops `program`, such as `api` or `dns`, by the name that `cluster/run` gives it.
    pub fn new(program: &str) -> Result<Paused> {
        let work = std::env::var("WORK").context("the cluster's folder")?;
        let file = Path::new(&work).join(format!("{program}.pid"));
        let paused = Paused(std::fs::read_to_string(file)?.trim().to_owned());
        run(&format!("kill -STOP {}", paused.0))?;
        Ok(paused)
    }
}

impl Drop for Paused {
    fn drop(&mut self) {
        if let Err(error) = run(&format!("kill -CONT {}", self.0)) {
            eprintln!("{error:#}");
        }
    }
}
