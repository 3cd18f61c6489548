//! Starts a cluster and a fleet, restarts members, and reports what the fleet lost.

use std::fmt;
use std::num::NonZeroUsize;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};
use futures_util::future::try_join_all;
use rustix::process::Signal;
use serde::Serialize;
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use super::application::{TTL, Tally};
use super::generator::Plan;
use crate::servers::{Cluster, Kind, Start, process_cpu_seconds};

const APPLICATIONS_PER_PROCESS: usize = 5_000;
/// The time for which the undisturbed fleet is measured.
const STEADY: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Serialize, ValueEnum)]
enum Fault {
    /// Each member is stopped gracefully and started again, beginning with the leader.
    RollingRestart,
    /// The leader is killed and started again.
    KillLeader,
}

#[derive(Args, Clone, Copy, Debug, Serialize)]
#[group(id = "fleet")]
pub struct Scenario {
    /// The fault to inject.
    #[arg(long, value_enum, default_value_t = Fault::RollingRestart)]
    fault: Fault,
    /// Number of users that the clients share, with `--auth simple` or `jwt`.
    #[arg(long, default_value_t = NonZeroUsize::MIN)]
    users: NonZeroUsize,
}

/// The result of one run. The servers' CPU times are sums over all members.
#[derive(Clone, Debug, Serialize)]
pub struct Outcome {
    server: String,
    clients: usize,
    scenario: Scenario,
    registration_cpu_seconds: f64,
    steady_cores: f64,
    fault_seconds: f64,
    fault_cpu_seconds: f64,
    generator_cpu_seconds: f64,
    peak_member_bytes: u64,
    tally: Tally,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally {
            lost_leases,
            lost_watches,
            reads,
            failed_reads,
            slowest_read,
            logins,
            registered_keys,
        } = self.tally;
        write!(
            f,
            "fleet, {}, clients={} users={}: {:.1} CPU s to register, then {:.2} cores; {:?} in {:.0} s \
             with {:.1} CPU s (generator {:.1}); peak {} MiB per member; {logins} logins; lost \
             {lost_leases} leases and {lost_watches} watches; {failed_reads} of {reads} reads failed, \
             slowest {} ms; {registered_keys} keys remain",
            self.server,
            self.clients,
            self.scenario.users,
            self.registration_cpu_seconds,
            self.steady_cores,
            self.scenario.fault,
            self.fault_seconds,
            self.fault_cpu_seconds,
            self.generator_cpu_seconds,
            self.peak_member_bytes >> 20,
            slowest_read.as_millis(),
        )
    }
}

/// Runs `clients` applications on a new cluster. Fails if they cannot register, or a member exits.
pub async fn measure(
    kind: &Kind,
    start: Start<'_>,
    clients: usize,
    scenario: Scenario,
) -> Result<Outcome> {
    let mut cluster = Cluster::start(kind, start).await?;
    let users = start.security.has_passwords().then_some(scenario.users.get());
    if let Some(users) = users {
        cluster.add_users(users).await?;
    }
    let cpu_at_start = cluster.cpu_seconds()?;
    let mut generators = Vec::new();
    for first in (0..clients).step_by(APPLICATIONS_PER_PROCESS) {
        let plan = Plan {
            addresses: (0..start.members).map(|number| cluster.address(number)).collect(),
            certificates: start.security.tls().then(|| cluster.folder().to_owned()),
            users,
            applications: first..clients.min(first + APPLICATIONS_PER_PROCESS),
        };
        generators.push(register(&plan).await?);
    }
    let cpu_when_registered = cluster.cpu_seconds()?;
    sleep(STEADY).await;

    let cpu_before_fault = cluster.cpu_seconds()?;
    let generator_cpu_before_fault = cpu_seconds(&generators)?;
    let fault_start = Instant::now();
    let (signal, restarts) = match scenario.fault {
        Fault::RollingRestart => (Signal::TERM, start.members),
        Fault::KillLeader => (Signal::KILL, 1),
    };
    let mut peak_member_bytes = 0;
    // The cluster lists its leader last.
    for number in (0..start.members).rev().take(restarts) {
        peak_member_bytes = cluster.peak_memory()?.max(peak_member_bytes);
        cluster.restart_member(number, signal).await?;
        // A client notices the loss of its lease only after a whole TTL.
        sleep(TTL).await;
    }
    cluster.check_running()?;
    Ok(Outcome {
        server: format!("{}{}", kind.name(), start.security.suffix()),
        clients,
        scenario,
        registration_cpu_seconds: cpu_when_registered - cpu_at_start,
        steady_cores: (cpu_before_fault - cpu_when_registered) / STEADY.as_secs_f64(),
        fault_seconds: fault_start.elapsed().as_secs_f64(),
        fault_cpu_seconds: cluster.cpu_seconds()? - cpu_before_fault,
        generator_cpu_seconds: cpu_seconds(&generators)? - generator_cpu_before_fault,
        peak_member_bytes: cluster.peak_memory()?.max(peak_member_bytes),
        tally: finish(generators).await?,
    })
}

/// Starts a generator, and waits until its applications are registered.
async fn register(plan: &Plan) -> Result<Child> {
    let mut generator = Command::new(std::env::current_exe()?)
        .args(["fleet", &serde_json::to_string(plan)?])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let output = generator.stdout.as_mut().context("the generator's output")?;
    output.read_u8().await.context("a generator exited before its applications were registered")?;
    Ok(generator)
}

fn cpu_seconds(generators: &[Child]) -> Result<f64> {
    generators.iter().filter_map(Child::id).map(process_cpu_seconds).sum()
}

/// Closes the generators' input, and adds up their tallies.
async fn finish(generators: Vec<Child>) -> Result<Tally> {
    let mut tally = Tally::default();
    for output in try_join_all(generators.into_iter().map(Child::wait_with_output)).await? {
        ensure!(output.status.success(), "a generator failed: {}", output.status);
        tally.add(serde_json::from_slice(&output.stdout)?);
    }
    Ok(tally)
}
