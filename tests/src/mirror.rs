//! An etcd that is restored from a snapshot of kvd, and the commands of `kvctl mirror` between the two.

use std::process::Command;

use anyhow::{Result, ensure};

use crate::cluster::Cluster;
use crate::kvctl::Kvctl;
use crate::panics::CheckedOutput;
use crate::process::Process;
use crate::programs::etcd;

/// Restores `size` members of etcd from a new snapshot of `kvd`, and does not start them.
pub fn restore_etcd(kvd: &Cluster, size: usize, arguments: &[&str]) -> Result<Cluster> {
    let program = etcd()?;
    let mut cluster = Cluster::prepare(size, arguments)?;
    let file = cluster.folder().join("snapshot.db").display().to_string();
    Kvctl::of(&kvd.members[0]).succeed(&["snapshot", "save", &file])?;
    // etcd 3.4 has no etcdutl.
    let tool = Some(program.with_file_name("etcdutl")).filter(|tool| tool.exists());
    let tool = tool.unwrap_or_else(|| program.with_file_name("etcdctl"));
    let initial_cluster = cluster.initial_cluster().to_owned();
    for member in &mut cluster.members {
        member.set_program(Some(&program));
        let output = Command::new(&tool)
            .args(["snapshot", "restore", &file, "--name", member.name()])
            .args(["--initial-cluster", &initial_cluster])
            .args(["--initial-advertise-peer-urls", &member.peer_url()])
            .arg("--data-dir")
            .arg(member.data_dir())
            .checked_output()?;
        ensure!(output.status.success(), "{output:?}");
    }
    Ok(cluster)
}

/// Returns `kvctl mirror` with `words`, from `kvd` to `etcd`.
pub fn command(kvd: &Cluster, etcd: &Cluster, words: &[&str]) -> Result<Command> {
    let mut command = Kvctl::at(&kvd.client_urls().join(",")).command("mirror")?;
    command.args(words).arg(etcd.client_urls().join(","));
    Ok(command)
}

/// Starts [`command`] in the background.
pub fn start(kvd: &Cluster, etcd: &Cluster, words: &[&str]) -> Result<Process> {
    let log = format!("{}.log", words[0]);
    Process::start(command(kvd, etcd, words)?, etcd.folder(), &log)
}
