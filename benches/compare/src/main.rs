//! Compares kvd and etcd on the same machine in the same run. Their measurements take turns. Both
//! sides write to disk with fsync and get their load from the same generator.
//!
//! The main figure is server CPU time per operation, summed over the members. Unlike throughput, it
//! hardly changes when the generator and the servers share cores. `make compare ETCD=path` runs
//! everything but `surge`; `--help` lists the options to run less.

mod cloud;
mod control_plane;
mod disk;
mod disk_speed;
mod distance;
mod failover;
mod follow;
mod growth;
mod kubernetes;
mod leases;
mod limits;
mod load;
mod neighbours;
mod nodes;
mod noop;
mod peak;
mod relist;
mod report;
mod scale;
mod secure;
mod servers;
mod surge;
mod usage;
mod watch;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Parser, Subcommand};
use rustix::process::Signal;

use crate::limits::Limits;
use crate::load::Workload;
use crate::peak::Case;
use crate::report::{Measurement, Report};
use crate::secure::{Auth, Security};
use crate::servers::{Cluster, Kind, Start};
use crate::usage::Measured;
use crate::watch::Audience;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The last one needs root, so it runs only on request.
const WORKLOADS: [&str; 25] = [
    "put",
    "range",
    "range1000",
    "txn",
    "mixed",
    "k8s",
    "peak",
    "http",
    "store",
    "watch",
    "steady",
    "control-plane",
    "keepalive",
    "idle",
    "growth",
    "leases",
    "disk",
    "passed-on",
    "take-over",
    "failover",
    "distance",
    "neighbours",
    "nodes",
    "scale",
    "surge",
];

/// Compares kvd with etcd on this machine.
#[derive(Debug, Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// The kvd binary.
    #[arg(long, default_value = "target/release/kvd")]
    kvd: PathBuf,
    /// The etcd binary; without it only kvd is measured.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Also measures this binary of an earlier kvd.
    #[arg(long)]
    before: Option<PathBuf>,
    /// Seconds of each measurement.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Repetitions of each measurement; the two sides take turns.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    #[command(flatten)]
    size: scale::Size,
    /// Members of the clusters, comma-separated.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 3])]
    members: Vec<usize>,
    /// Clients of the loads, comma-separated.
    #[arg(long, value_delimiter = ',', default_values_t = [1, 100, 1000])]
    clients: Vec<usize>,
    /// Sizes of the Kubernetes cluster in the workload `nodes`, ascending and comma-separated.
    #[arg(long, value_delimiter = ',', default_values_t = [1000, 2500, 5000, 7500, 10_000, 15_000, 20_000])]
    nodes: Vec<usize>,
    /// Delays syncs and the traffic between members. Needs strace.
    #[arg(long, value_enum, num_args = 0..=1, default_missing_value = "nearby")]
    cloud: Option<cloud::Cloud>,
    /// Workloads to run, comma-separated.
    #[arg(long, value_delimiter = ',', value_parser = WORKLOADS)]
    #[arg(default_values = &WORKLOADS[..WORKLOADS.len() - 1])]
    workloads: Vec<String>,
    /// Authentication of the clients, comma-separated: each workload is run with each. `cn` also
    /// turns on TLS.
    #[arg(long, value_enum, value_delimiter = ',', default_values_t = [Auth::None])]
    auth: Vec<Auth>,
    /// mTLS on all ports of both sides, with certificates on ECDSA P-256. A client with a password is not
    /// asked for a certificate.
    #[arg(long)]
    tls: bool,
    /// Also measures kvd with its audit log (`--audit-log-level=metadata`).
    #[arg(long)]
    audit: bool,
    /// Also measures kvd with a continuous backup to a folder (`--backup-to`).
    #[arg(long)]
    backup: bool,
    /// Pins the servers to core 0 and the generator to core 1.
    #[arg(long)]
    pin: bool,
    /// Folder for the data directories; on a RAM disk, syncs cost nothing.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Extra arguments for kvd, separated by spaces.
    #[arg(long, default_value = "", allow_hyphen_values = true)]
    kvd_arguments: String,
    /// File for the raw results, as JSON.
    #[arg(long)]
    json: Option<PathBuf>,
    #[command(flatten, next_help_heading = "Options of the workload `nodes`")]
    scenario: nodes::Scenario,
    #[command(flatten, next_help_heading = "Options of the workload `surge`")]
    surge: surge::SurgeOptions,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Serves KV without doing anything: the least that any server on this stack costs.
    Noop {
        /// Address to listen on.
        address: std::net::SocketAddr,
    },
}

fn main() -> Result<()> {
    let arguments = Arguments::parse();
    if let Some(Command::Noop { address }) = &arguments.command {
        return noop::serve(*address);
    }
    ensure!(
        arguments.seconds > 0
            && arguments.rounds > 0
            && [&arguments.members, &arguments.clients, &arguments.nodes]
                .iter()
                .all(|it| !it.contains(&0)),
        "--seconds, --rounds, --members, --clients and --nodes must be at least 1"
    );
    if arguments.pin {
        servers::pin_this_process(1)?;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    let json = arguments.json.as_ref().map(|path| {
        std::fs::File::create(path)
            .with_context(|| format!("--json: cannot write {}", path.display()))
    });
    let json = json.transpose()?;
    let dir = arguments.dir.clone().unwrap_or_else(std::env::temp_dir);
    let disk_speed = disk_speed::measure(&dir)
        .with_context(|| format!("cannot measure the disk in {}", dir.display()))?;
    let mut report = Report::new(arguments.kvd.clone(), arguments.etcd.clone(), disk_speed)?;
    // The results before a failure are kept. Dropping the run removes its members, data and cgroups.
    let outcome = runtime.block_on(async {
        tokio::select! {
            outcome = run(&arguments, &mut report) => outcome,
            Ok(()) = tokio::signal::ctrl_c() => Err(anyhow!("interrupted")),
        }
    });
    print!("{}", report.markdown());
    if let Some(file) = json {
        serde_json::to_writer_pretty(file, &report)?;
    }
    outcome
}

async fn run(arguments: &Arguments, report: &mut Report) -> Result<()> {
    for &auth in &arguments.auth {
        let tls = arguments.tls;
        for &members in &arguments.members {
            let start = Start {
                members,
                dir: arguments.dir.as_deref(),
                pin: arguments.pin,
                cloud: arguments.cloud,
                limits: Limits::default(),
                security: Security { auth, tls },
            };
            for workload in &arguments.workloads {
                one_workload(arguments, workload, start, report).await?;
            }
        }
    }
    Ok(())
}

/// Returns the condition of a workload that `start` does not meet.
fn unmet_need(workload: &str, start: Start<'_>) -> Option<&'static str> {
    let has_users = start.security.auth != Auth::None;
    match workload {
        "store" | "growth" | "disk" | "scale" if start.members != 1 => Some("with one member"),
        "distance" | "failover" | "leases" | "nodes" if start.members < 3 => {
            Some("with three members or more")
        }
        // Only root may compact, and Kubernetes has no users.
        "nodes" if has_users => Some("without users; --tls is mTLS"),
        // The tables of these workloads have no column for security, and a restart logs users out.
        "store" | "growth" | "disk" | "passed-on" | "take-over" | "failover" | "neighbours"
        | "scale" | "leases" | "surge" | "distance"
            if has_users || start.security.tls() =>
        {
            Some("without TLS and users")
        }
        _ => None,
    }
}

async fn one_workload(
    arguments: &Arguments,
    workload: &str,
    start: Start<'_>,
    report: &mut Report,
) -> Result<()> {
    if let Some(need) = unmet_need(workload, start) {
        eprintln!("{workload} is measured only {need}");
        return Ok(());
    }
    match workload {
        "store" => {
            for kind in kinds(arguments, false) {
                store(arguments, start, kind, report).await?;
            }
        }
        "growth" => {
            for kind in kinds(arguments, false) {
                report.add_growth(growth::measure(&kind, start).await?);
            }
        }
        "disk" => {
            for kind in kinds(arguments, false) {
                report.disks.push(disk::measure(&kind, start).await?);
            }
        }
        "neighbours" => {
            for kind in kinds(arguments, false) {
                let length = Duration::from_secs(arguments.seconds);
                let measured = neighbours::measure(&kind, start, length).await?;
                report.neighbours.extend(measured);
            }
        }
        "scale" => {
            let limits = arguments.scenario.limits;
            let start = Start { limits, ..start };
            for kind in kinds(arguments, false) {
                report.scale.extend(scale::measure(&kind, start, arguments.size).await?);
            }
        }
        "leases" => {
            let length = Duration::from_secs(arguments.seconds);
            let start = Start { limits: arguments.scenario.limits, ..start };
            for kind in kinds(arguments, false) {
                report
                    .leases
                    .push(leases::measure(&kind, start, arguments.size.keys, length).await?);
            }
        }
        "passed-on" => passed_on(arguments, start, report).await?,
        "take-over" => take_over(arguments, start, report).await?,
        "nodes" => node_loads(arguments, start, report).await?,
        "peak" => peaks(arguments, start, &Case::PEAK, report).await?,
        "http" => peaks(arguments, start, &Case::HTTP, report).await?,
        "failover" => failovers(arguments, start, report).await?,
        "distance" => distances(arguments, start, report).await?,
        "surge" => surges(arguments, start, report).await?,
        "watch" => fan_outs(arguments, start, &CROWDS, report).await?,
        "steady" => fan_outs(arguments, start, &[STEADY], report).await?,
        "keepalive" => keep_alives(arguments, start, report).await?,
        "idle" => idle(arguments, start, report).await?,
        "control-plane" => control_plane(arguments, start, report).await?,
        name => loads(arguments, name, start, report).await?,
    }
    Ok(())
}

async fn take_over(arguments: &Arguments, start: Start<'_>, report: &mut Report) -> Result<()> {
    let old = Cluster::start(&followed(arguments), start).await?;
    let kvd = follow::following(&arguments.kvd, &old);
    let length = Duration::from_secs(arguments.seconds);
    report.take_overs.push(follow::measure(&old, &kvd, start, arguments.size.keys, length).await?);
    Ok(())
}

async fn peaks(
    arguments: &Arguments,
    start: Start<'_>,
    cases: &[Case],
    report: &mut Report,
) -> Result<()> {
    let length = Duration::from_secs(arguments.seconds);
    let kinds = kinds(arguments, false);
    for _ in 0..arguments.rounds {
        for &case in cases {
            for kind in kinds.iter().filter(|kind| case.applies_to(kind, start.members)) {
                let peak = peak::measure(kind, start, case, length).await?;
                eprintln!("{peak:?}");
                report.peaks.push(peak);
            }
        }
    }
    Ok(())
}

async fn surges(arguments: &Arguments, start: Start<'_>, report: &mut Report) -> Result<()> {
    let length = Duration::from_secs(arguments.seconds);
    for _ in 0..arguments.rounds {
        arguments.surge.run(&kinds(arguments, false), start, length, &mut report.surges).await?;
    }
    Ok(())
}

async fn failovers(arguments: &Arguments, start: Start<'_>, report: &mut Report) -> Result<()> {
    for fault in failover::FAULTS {
        for kind in kinds(arguments, false) {
            let failover = failover::measure(&kind, start, fault, arguments.rounds).await?;
            report.failovers.push(failover);
        }
    }
    Ok(())
}

async fn distances(arguments: &Arguments, start: Start<'_>, report: &mut Report) -> Result<()> {
    let length = Duration::from_secs(arguments.seconds);
    for _ in 0..arguments.rounds {
        for kind in kinds(arguments, false) {
            report.distances.push(distance::measure(&kind, start, length).await?);
        }
    }
    Ok(())
}

/// Raises the number of nodes for each server, until it does not carry them.
async fn node_loads(arguments: &Arguments, start: Start<'_>, report: &mut Report) -> Result<()> {
    let length = Duration::from_secs(arguments.seconds);
    let limits = arguments.scenario.limits;
    let start = Start { limits, ..start };
    let mut kinds = kinds(arguments, false);
    for &count in &arguments.nodes {
        for _ in 0..arguments.rounds {
            for kind in &kinds {
                let load = nodes::measure(kind, start, count, length, &arguments.scenario).await?;
                eprintln!("{load:?}");
                report.nodes.push(load);
            }
        }
        kinds.retain(|kind| nodes::carries(&report.nodes, &nodes::label(kind, start), count));
    }
    Ok(())
}

fn kinds(arguments: &Arguments, with_noop: bool) -> Vec<Kind> {
    let mut kinds = vec![Kind::Kvd(arguments.kvd.clone(), arguments.kvd_arguments.clone())];
    if arguments.audit {
        let kvd = arguments.kvd.clone();
        let extra = arguments.kvd_arguments.clone();
        kinds.push(Kind::Audited(kvd, extra));
    }
    if arguments.backup {
        kinds.push(Kind::BackedUp(arguments.kvd.clone(), arguments.kvd_arguments.clone()));
    }
    kinds.extend(
        arguments.before.clone().map(|path| Kind::Before(path, arguments.kvd_arguments.clone())),
    );
    kinds.extend(arguments.etcd.clone().map(Kind::Etcd));
    if with_noop {
        kinds.push(Kind::Noop);
    }
    kinds
}

async fn loads(
    arguments: &Arguments,
    name: &str,
    start: Start<'_>,
    report: &mut Report,
) -> Result<()> {
    let workload = Workload::named(name)?;
    let suffix = start.security.suffix();
    let is_simple = !matches!(workload, Workload::Txn | Workload::Mixed | Workload::Kubernetes);
    let with_noop = start.members == 1 && is_simple && suffix.is_empty();
    let kinds = kinds(arguments, with_noop);
    let name = format!("{name}{suffix}");
    for &clients in &arguments.clients {
        for round in 0..arguments.rounds {
            for kind in &kinds {
                let cluster = Cluster::start(kind, start).await?;
                let length = Duration::from_secs(arguments.seconds);
                let measured = load::run(&cluster, workload, clients, length).await?;
                add(report, (&name, start.members, clients, round), kind, measured);
            }
        }
    }
    Ok(())
}

/// Returns the server of a cluster that kvd follows: etcd if there is one.
fn followed(arguments: &Arguments) -> Kind {
    match &arguments.etcd {
        Some(etcd) => Kind::Etcd(etcd.clone()),
        None => Kind::Kvd(arguments.kvd.clone(), String::new()),
    }
}

/// Measures puts to a cluster, and then through one that follows it. A row has the CPU time of one cluster.
async fn passed_on(arguments: &Arguments, start: Start<'_>, report: &mut Report) -> Result<()> {
    let kind = followed(arguments);
    let length = Duration::from_secs(arguments.seconds);
    for &clients in &arguments.clients {
        for round in 0..arguments.rounds {
            let old = Cluster::start(&kind, start).await?;
            let direct = load::run(&old, Workload::Put, clients, length).await?;
            add(report, ("put, direct", start.members, clients, round), &kind, direct);
            let kvd = follow::following(&arguments.kvd, &old);
            let new = Cluster::start(&kvd, start).await?;
            let passed = load::run(&new, Workload::Put, clients, length).await?;
            add(report, ("put, passed on", start.members, clients, round), &kvd, passed);
        }
    }
    Ok(())
}

/// A name, watchers, and puts in a second: `None` is full speed.
type FanOut = (&'static str, Audience, Option<u32>);

const CROWDS: [FanOut; 4] = [
    ("watch one key", Audience::ONE_KEY, Some(100)),
    ("watch one key, full speed", Audience::ONE_KEY, None),
    ("watch own keys", Audience::OWN_KEYS, Some(100)),
    ("watch own keys, full speed", Audience::OWN_KEYS, None),
];
/// The load of a small cluster.
const STEADY: FanOut = ("125 puts a second", Audience::ONE_CLIENT, Some(125));

/// Measures the events of puts.
async fn fan_outs(
    arguments: &Arguments,
    start: Start<'_>,
    cases: &[FanOut],
    report: &mut Report,
) -> Result<()> {
    for &(name, audience, rate) in cases {
        let name = format!("{name}{}", start.security.suffix());
        for round in 0..arguments.rounds {
            for kind in kinds(arguments, false) {
                let cluster = Cluster::start(&kind, start).await?;
                let length = Duration::from_secs(arguments.seconds);
                let measured = watch::fan_out(&cluster, audience, rate, length).await?;
                let clients = audience.streams * audience.watchers;
                add(report, (&name, start.members, clients, round), &kind, measured);
            }
        }
    }
    Ok(())
}

/// Measures renewals of leases.
async fn keep_alives(arguments: &Arguments, start: Start<'_>, report: &mut Report) -> Result<()> {
    let name = format!("lease keep-alive{}", start.security.suffix());
    for &clients in &arguments.clients {
        for round in 0..arguments.rounds {
            for kind in kinds(arguments, false) {
                let cluster = Cluster::start(&kind, start).await?;
                let length = Duration::from_secs(arguments.seconds);
                let measured = watch::keep_alive(&cluster, clients, length).await?;
                add(report, (&name, start.members, clients, round), &kind, measured);
            }
        }
    }
    Ok(())
}

/// Measures members without clients. An operation is a second of a member.
async fn idle(arguments: &Arguments, start: Start<'_>, report: &mut Report) -> Result<()> {
    let name = format!("idle{}", start.security.suffix());
    for round in 0..arguments.rounds {
        for kind in kinds(arguments, false) {
            let cluster = Cluster::start(&kind, start).await?;
            let length = Duration::from_secs(arguments.seconds);
            let measured = load::idle(&cluster, start.members, length).await?;
            add(report, (&name, start.members, 0, round), &kind, measured);
        }
    }
    Ok(())
}

/// Measures the record of a Kubernetes control plane. Its API server is one client.
async fn control_plane(arguments: &Arguments, start: Start<'_>, report: &mut Report) -> Result<()> {
    let name = format!("control plane{}", start.security.suffix());
    for round in 0..arguments.rounds {
        for kind in kinds(arguments, false) {
            let cluster = Cluster::start(&kind, start).await?;
            let measured = control_plane::run(&cluster).await?;
            add(report, (&name, start.members, 1, round), &kind, measured);
        }
    }
    Ok(())
}

fn add(
    report: &mut Report,
    (workload, members, clients, round): (&str, usize, usize, usize),
    kind: &Kind,
    measured: Measured,
) {
    let server = kind.name();
    eprintln!("{workload} members={members} clients={clients} round={round} {server}: {measured}");
    report.add(Measurement {
        workload: workload.to_owned(),
        members,
        clients,
        server: server.to_owned(),
        round,
        measured,
    });
}

/// Measures memory with a filled store, then the time of a restart with it.
async fn store(
    arguments: &Arguments,
    start: Start<'_>,
    kind: Kind,
    report: &mut Report,
) -> Result<()> {
    let mut cluster = Cluster::start(&kind, start).await?;
    load::fill(&cluster, arguments.size.keys, 256).await?;
    let filled = cluster.memory()?;
    let restart = cluster.restart(Signal::TERM).await?;
    load::touch(&cluster, 1000).await?;
    let restarted = cluster.memory()?;
    eprintln!(
        "store keys={} {}: {} MiB filled, restart {:?}, then {} MiB",
        arguments.size.keys,
        kind.name(),
        filled / 1024 / 1024,
        restart,
        restarted / 1024 / 1024
    );
    report.add_store(kind.name(), arguments.size.keys, filled, restart, restarted);
    Ok(())
}
