//! The steps that every row goes through.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use kvd_api::health::VERIFICATION_OOM_MESSAGE;
use kvd_client::DeleteOptions;
use kvd_tests::cgroup::Cgroup;
use kvd_tests::cluster::{Cluster, LONG_ELECTION_TIMEOUT};
use kvd_tests::member::Member;
use kvd_tests::{http, shim, wait};
use serde_json::Value;
use tokio::task::JoinSet;

use super::calls::{DEADLINE, connect, kvctl, retry_if_busy};
use super::rows::{Growth, Row};
use super::stored::Data;

pub const HEADINGS: &str =
    "| Row | Items | Measured bytes each | Counted bytes each | Peak MiB | Limit MiB |";
const FLAGS: [&str; 9] = [
    LONG_ELECTION_TIMEOUT,
    "--unsafe-no-fsync",
    "--max-txn-ops=5000",
    "--quota-backend-bytes=-1",
    "--enable-v2",
    "--warning-unary-request-duration=1m",
    "--bcrypt-cost=4",
    // A member that was down soon needs a snapshot.
    "--snapshot-count=10",
    "--snapshot-catchup-entries=10",
];

/// Prints the steps of a row as they begin, so that the last line shows where it has failed.
struct Progress {
    started: Instant,
    peak_bytes: Arc<AtomicU64>,
}

impl Progress {
    fn peak_mib(&self) -> u64 {
        self.peak_bytes.load(Ordering::Relaxed) >> 20
    }

    fn begin(&self, step: &str) {
        eprintln!("  {} s, peak {} MiB: {step}", self.started.elapsed().as_secs(), self.peak_mib());
    }
}

/// Runs a row, with another amount of memory if `mib` is set. Returns its line for [`HEADINGS`].
pub async fn run(row: &Row, mib: Option<u64>) -> Result<String> {
    let mib = mib.unwrap_or(row.mib);
    let cgroups = (0..4).map(|_| Cgroup::create(mib)).collect::<Result<Arc<[_]>>>()?;
    let mut cluster = Cluster::prepare(3, &FLAGS)?;
    let progress = Progress { started: Instant::now(), peak_bytes: Arc::default() };
    // A separate task, because some steps block.
    let mut sampler = JoinSet::new();
    sampler.spawn(watch_memory(cgroups.clone(), progress.peak_bytes.clone()));
    let result = tokio::select! {
        result = run_steps(row, &mut cluster, &cgroups, &progress) => result,
        Some(result) = sampler.join_next() => result?,
    };
    sampler.shutdown().await;
    let figures = ensure_no_kills(&cgroups).and(result)?;
    Ok(format!("| {} | {figures} | {} | {mib} |", row.name, progress.peak_mib()))
}

fn ensure_no_kills(cgroups: &[Cgroup]) -> Result<()> {
    for (number, cgroup) in cgroups.iter().enumerate() {
        ensure!(cgroup.kills()? == 0, "m{number} was killed for memory");
    }
    Ok(())
}

/// Samples the members' memory, and fails as soon as one is killed.
async fn watch_memory<T>(cgroups: Arc<[Cgroup]>, peak_bytes: Arc<AtomicU64>) -> Result<T> {
    loop {
        ensure_no_kills(&cgroups)?;
        for cgroup in cgroups.iter() {
            peak_bytes.fetch_max(cgroup.private_bytes()?, Ordering::Relaxed);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn run_steps(
    row: &Row,
    cluster: &mut Cluster,
    cgroups: &[Cgroup],
    progress: &Progress,
) -> Result<String> {
    start(row, cluster, cgroups).await?;
    let leader = find_leader(cluster).await?;
    let member = &cluster.members[leader];
    // After the first compaction, verifying the backup takes memory for each key.
    retry_if_busy(|| member.put("first", "value")).await?;
    kvctl(member, &["compaction", "now"])?;
    // Leases alone create no revision that the runbook could compact.
    retry_if_busy(|| member.put("second", "value")).await?;
    let empty_bytes = cgroups[leader].private_bytes()?;

    progress.begin("growing");
    let (count, _held) = match row.growth {
        Growth::Stored(data) => (data.fill(member).await?, None),
        Growth::Unlimited { held, count } => (count, Some(held.create(member, count).await?)),
    };
    let measured = cgroups[leader].private_bytes()?.saturating_sub(empty_bytes);
    let counted = match row.growth {
        Growth::Stored(data) => check_warnings(cluster, data)?,
        Growth::Unlimited { held, .. } => held.allow_everybody(member).map(|()| 0)?,
    };

    progress.begin("killing the leader");
    fail_over(cluster, matches!(row.growth, Growth::Stored(_))).await?;
    progress.begin("adding a member");
    add_member(cluster, &cgroups[3]).await?;
    progress.begin("restarting all members");
    cluster.members.iter_mut().try_for_each(Member::kill)?;
    start_stopped(cluster).await?;

    progress.begin("saving a snapshot");
    let member = &cluster.members[find_leader(cluster).await?];
    let mut snapshot = connect(member)?.snapshot().await?;
    while snapshot.next().await?.is_some() {}
    progress.begin("verifying the backup");
    verify_backup(member, row.growth).await?;
    progress.begin("following the runbook");
    if let Growth::Stored(data) = row.growth {
        data.remove(member, count).await?;
        for member in &cluster.members {
            member.wait_log("finished compaction", DEADLINE).await?;
        }
    }
    for member in &cluster.members {
        wait::until("a write", DEADLINE, || member.put("writable", "yes")).await?;
    }
    progress.begin("comparing the members");
    cluster.equal_hashes(DEADLINE).await?;
    Ok(format!("{count} | {} | {}", measured / count, counted / count))
}

/// At NOSPACE, a member has more data than the manual allows for its memory. It may then abandon the
/// verification, but must survive it.
async fn verify_backup(member: &Member, growth: Growth) -> Result<()> {
    let is_full = matches!(growth, Growth::Stored(_));
    match retry_if_busy(|| async { kvctl(member, &["backup", "verify"]) }).await {
        Err(error) if is_full && error.to_string().contains(VERIFICATION_OOM_MESSAGE) => {
            eprintln!("  {VERIFICATION_OOM_MESSAGE}");
            Ok(())
        }
        result => result,
    }
}

async fn find_leader(cluster: &Cluster) -> Result<usize> {
    wait::until("an election", DEADLINE, || cluster.leader()).await
}

fn backup_flag(cluster: &Cluster) -> String {
    format!("--backup-to=file://{}/backup", cluster.folder().display())
}

async fn start(row: &Row, cluster: &mut Cluster, cgroups: &[Cgroup]) -> Result<()> {
    let has_fast_clock = matches!(row.growth, Growth::Stored(Data::DatedRevisions));
    let clock = has_fast_clock
        .then(|| shim::compile(cluster.folder(), "clock", include_str!("fast_clock.c")))
        .transpose()?;
    std::fs::create_dir(cluster.folder().join("backup"))?;
    let backup = backup_flag(cluster);
    for (member, cgroup) in cluster.members.iter_mut().zip(cgroups) {
        member.run_under(cgroup.launcher());
        if let Some(clock) = &clock {
            member.set_variable("LD_PRELOAD", clock.display());
        } else {
            member.add_arguments(&[&backup]);
        }
    }
    start_stopped(cluster).await?;
    if has_fast_clock {
        // The backup begins after the next start, because that clock would make it upload all the time.
        for member in &mut cluster.members {
            member.set_variable("LD_PRELOAD", "");
            member.add_arguments(&[&backup]);
        }
    }
    Ok(())
}

async fn start_stopped(cluster: &mut Cluster) -> Result<()> {
    let peers =
        Vec::from_iter(cluster.members.iter().map(|it| format!("{}={}", it.name(), it.peer_url())));
    for member in cluster.members.iter_mut().filter(|it| it.pid().is_none()) {
        member.start(&peers.join(","))?;
    }
    for member in &mut cluster.members {
        member.wait_ready(DEADLINE).await?;
    }
    Ok(())
}

/// Checks that the member that has raised NOSPACE says what fills its memory. Returns the counted bytes.
fn check_warnings(cluster: &Cluster, data: Data) -> Result<u64> {
    for member in &cluster.members {
        let log = member.log();
        let Some(line) = log.lines().find(|line| line.contains("memory limit: raising NOSPACE"))
        else {
            continue;
        };
        let conditions = http::get(&member.client_address(), "/v1/conditions")?.body;
        let (_, part) = conditions.split_once("The largest part").context("no warning")?;
        ensure!(
            part.split('"').next().is_some_and(|it| it.contains(data.largest_part())),
            "{part}"
        );
        let fields: Value = serde_json::from_str(line)?;
        let names = ["key_bytes", "lease_bytes", "revision_detail_bytes"];
        return names.iter().map(|name| fields[name].as_u64().context(line.to_owned())).sum();
    }
    bail!("no member has raised NOSPACE for its memory")
}

/// Kills the leader and starts it again. With `needs_snapshot`, it then replaces its data with a snapshot.
async fn fail_over(cluster: &mut Cluster, needs_snapshot: bool) -> Result<()> {
    let former = find_leader(cluster).await?;
    cluster.members[former].kill()?;
    let leader = &cluster.members[find_leader(cluster).await?];
    let client = connect(leader)?;
    // The answer needs the deadlines of all leases.
    retry_if_busy(|| client.lease_time_to_live(1, false)).await?;
    if needs_snapshot {
        // Deletions are accepted under NOSPACE. The log is cut two flushes behind them.
        let flushes = || leader.metric("etcd_disk_backend_commit_duration_seconds_count");
        for _ in 0..4 {
            let before = flushes()?;
            for _ in 0..30 {
                retry_if_busy(|| client.delete("nothing", DeleteOptions::new())).await?;
            }
            wait::until("a flush", DEADLINE, || async {
                ensure!(flushes()? > before);
                Ok(())
            })
            .await?;
        }
    }
    start_stopped(cluster).await?;
    let log = cluster.members[former].log();
    ensure!(
        !needs_snapshot || log.contains("installed a snapshot"),
        "no snapshot was needed: {log}"
    );
    Ok(())
}

async fn add_member(cluster: &mut Cluster, cgroup: &Cgroup) -> Result<()> {
    let mut member = Member::new("m3", &cluster.folder().join("m3"))?;
    member.add_arguments(&FLAGS);
    member.add_arguments(&["--initial-cluster-state=existing", &backup_flag(cluster)]);
    member.run_under(cgroup.launcher());
    let client = connect(&cluster.members[find_leader(cluster).await?])?;
    wait::until("the addition", DEADLINE, || async {
        Ok(client.member_add(vec![member.peer_url()], false).await?)
    })
    .await?;
    cluster.members.push(member);
    start_stopped(cluster).await
}
