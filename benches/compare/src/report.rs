//! Results as a table for people and as JSON for machines.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use serde::Serialize;

use crate::disk::Disk;
use crate::disk_speed::DiskSpeed;
use crate::distance::Distance;
use crate::failover::Failover;
use crate::follow::TakeOver;
use crate::growth::Growth;
use crate::leases::ManyLeases;
use crate::neighbours::{self, Neighbour};
use crate::nodes::{self, NodeLoad};
use crate::peak::{self, Peak};
use crate::scale::Step;
use crate::surge::{self, Surge};
use crate::usage::Measured;

/// One measurement.
#[derive(Clone, Debug, Serialize)]
pub struct Measurement {
    /// Name of the workload.
    pub workload: String,
    /// Members of the cluster.
    pub members: usize,
    /// Number of concurrent clients.
    pub clients: usize,
    /// Name of the server.
    pub server: String,
    /// Number of the repetition.
    pub round: usize,
    /// The result.
    pub measured: Measured,
}

/// Memory and restart of a filled store.
#[derive(Clone, Debug, Serialize)]
pub struct StoreMeasurement {
    server: String,
    keys: usize,
    filled_bytes: u64,
    restart_ms: u64,
    restarted_bytes: u64,
}

/// All results of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    machine: String,
    disk_speed: DiskSpeed,
    versions: Vec<String>,
    measurements: Vec<Measurement>,
    stores: Vec<StoreMeasurement>,
    growth: Vec<Growth>,
    /// The sizes of stores.
    pub disks: Vec<Disk>,
    /// The take-overs from large clusters.
    pub take_overs: Vec<TakeOver>,
    /// The pauses after the end of a leader.
    pub failovers: Vec<Failover>,
    /// Results of the workload `distance`.
    pub distances: Vec<Distance>,
    /// The runs with a lease for each key.
    pub leases: Vec<ManyLeases>,
    /// The effects of neighbours on a quiet client.
    pub neighbours: Vec<Neighbour>,
    /// The loads of large Kubernetes clusters.
    pub nodes: Vec<NodeLoad>,
    /// The throughputs under full load.
    pub peaks: Vec<Peak>,
    /// The costs of maintaining large stores.
    pub scale: Vec<Step>,
    /// The timely answers under overload.
    pub surges: Vec<Surge>,
}

/// Returns the median, or 0 if there are no values.
pub fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or_default()
}

fn version(program: &Path) -> Result<String> {
    let output = Command::new(program)
        .arg("--version")
        .output()
        .with_context(|| format!("running {} --version", program.display()))?;
    let text = String::from_utf8_lossy(&output.stdout);
    Ok(text.lines().collect::<Vec<_>>().join("; "))
}

impl Report {
    /// Returns an empty report that names the machine and the versions.
    pub fn new(kvd: PathBuf, etcd: Option<PathBuf>, disk_speed: DiskSpeed) -> Result<Report> {
        let cpu = std::fs::read_to_string("/proc/cpuinfo")?;
        let model = cpu
            .lines()
            .find_map(|line| line.strip_prefix("model name"))
            .unwrap_or(": unknown CPU")
            .trim()
            .trim_start_matches(':')
            .trim();
        let cores = std::thread::available_parallelism()?;
        let mut versions = vec![format!("kvd: {}", version(&kvd)?)];
        if let Some(etcd) = etcd {
            versions.push(format!("etcd: {}", version(&etcd)?));
        }
        let machine = format!("{cores} cores, {model}");
        Ok(Report {
            machine,
            disk_speed,
            versions,
            measurements: Vec::new(),
            stores: Vec::new(),
            growth: Vec::new(),
            disks: Vec::new(),
            take_overs: Vec::new(),
            failovers: Vec::new(),
            distances: Vec::new(),
            leases: Vec::new(),
            neighbours: Vec::new(),
            nodes: Vec::new(),
            peaks: Vec::new(),
            scale: Vec::new(),
            surges: Vec::new(),
        })
    }

    /// Adds a measurement.
    pub fn add(&mut self, measurement: Measurement) {
        self.measurements.push(measurement);
    }

    /// Adds the figures of a filled store.
    pub fn add_store(
        &mut self,
        server: &str,
        keys: usize,
        filled_bytes: u64,
        restart: Duration,
        restarted_bytes: u64,
    ) {
        let restart_ms = u64::try_from(restart.as_millis()).unwrap_or(u64::MAX);
        let server = server.to_owned();
        self.stores.push(StoreMeasurement {
            server,
            keys,
            filled_bytes,
            restart_ms,
            restarted_bytes,
        });
    }

    /// Adds the costs of many items.
    pub fn add_growth(&mut self, growth: Vec<Growth>) {
        self.growth.extend(growth);
    }

    /// Returns the tables, with medians over the rounds.
    pub fn markdown(&self) -> String {
        let mut text =
            format!("{}\n{}\n{}\n\n", self.machine, self.disk_speed, self.versions.join("\n"));
        if !self.measurements.is_empty() {
            text.push_str(
            "| workload | members | clients | server | CPU us/op | switches/op | system calls/op | op/s | \
             p50 us | p99 us | MiB |\n|---|---|---|---|---|---|---|---|---|---|---|\n",
        );
        }
        let mut seen = Vec::new();
        for one in &self.measurements {
            let case = (&one.workload[..], one.members, one.clients, &one.server[..]);
            if seen.contains(&case) {
                continue;
            }
            seen.push(case);
            let middle = |value| self.middle(case, value);
            let row = writeln!(
                text,
                "| {} | {} | {} | {} | {:.1} | {:.1} | {:.1} | {:.0} | {:.0} | {:.0} | {:.0} |",
                one.workload,
                one.members,
                one.clients,
                one.server,
                middle(|m| m.cpu_us),
                middle(|m| m.switches),
                middle(|m| m.system_calls.unwrap_or(f64::NAN)),
                middle(|m| m.per_second),
                middle(|m| m.p50_us as f64),
                middle(|m| m.p99_us as f64),
                middle(|m| m.memory as f64 / 1024.0 / 1024.0),
            );
            row.unwrap_or_default();
        }
        if !self.stores.is_empty() {
            text.push_str(
                "\n| store | keys | MiB filled | restart ms | MiB after restart |\n\
                 |---|---|---|---|---|\n",
            );
        }
        for store in &self.stores {
            let row = writeln!(
                text,
                "| {} | {} | {} | {} | {} |",
                store.server,
                store.keys,
                store.filled_bytes / 1024 / 1024,
                store.restart_ms,
                store.restarted_bytes / 1024 / 1024,
            );
            row.unwrap_or_default();
        }
        self.growth_markdown(&mut text);
        text.push_str(&neighbours::markdown(&self.neighbours));
        text.push_str(&nodes::markdown(&self.nodes));
        text.push_str(&peak::markdown(&self.peaks));
        text.push_str(&surge::markdown(&self.surges));
        text.extend(self.disks.iter().map(|disk| format!("\n{disk}\n")));
        text.extend(self.take_overs.iter().map(|take_over| format!("\n{take_over}\n")));
        text.extend(self.scale.iter().map(|step| format!("\n{step}\n")));
        text.extend(self.leases.iter().map(|it| format!("\n{it}\n")));
        text.extend(self.distances.iter().map(|it| format!("\n{it}")));
        text.extend(self.failovers.iter().map(|it| format!("\n{it}\n")));
        text
    }

    /// Returns the median of a figure over the rounds of a case: workload, members, clients, server.
    fn middle(&self, case: (&str, usize, usize, &str), value: fn(&Measured) -> f64) -> f64 {
        let rounds = self
            .measurements
            .iter()
            .filter(|m| (&m.workload[..], m.members, m.clients, &m.server[..]) == case);
        median(rounds.map(|m| value(&m.measured)))
    }

    fn growth_markdown(&self, text: &mut String) {
        if !self.growth.is_empty() {
            text.push_str("\n| growth | server | items | CPU us each | us each | bytes each |\n");
            text.push_str("|---|---|---|---|---|---|\n");
        }
        for one in &self.growth {
            let row = writeln!(
                text,
                "| {} | {} | {} | {:.1} | {:.1} | {} |",
                one.item, one.server, one.count, one.cpu_us, one.wall_us, one.bytes
            );
            row.unwrap_or_default();
        }
    }
}
