//! A run in which one disk hangs for long: first under a follower's log, then under the leader's store.
//!
//! The other members must keep serving, the leader's log must return to its usual size, and the member with
//! the hung disk must not report that it is ready.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::PutRequest;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_base::disk_calls::HUNG_AFTER;
use kvd_raft::Bug;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::time::{Instant, sleep, timeout};

use crate::checks::{self, PROGRESS};
use crate::control::{StoreFault, UNTIL_WOKEN};
use crate::damage::Run;
use crate::faults::{Effect, Lasting};

/// Time between two writes, and the size of each.
const TICK: Duration = Duration::from_millis(250);
const VALUE_BYTES: usize = 50 << 10;
/// Bound for a log of the usual size: half of what is written while the follower hangs.
const LOG_BYTES_MAX: usize = 4 << 20;
const UNBOUNDED: &str = "the leader's log keeps growing";
const READY: &str = "is ready although its disk hangs";

/// Plays a run to its end, and returns its summary.
pub async fn play(random: StdRng) -> Result<String> {
    let mut run = Run::start(random).await?;
    let leader = run.cluster.leader().context("a write has succeeded")?;
    let count = run.ways.len();
    let follower = (leader + run.random.random_range(1..count)) % count;

    Lasting::begin(&mut run.cluster, follower, Effect::HungLog, UNTIL_WOKEN)?;
    serve_beside(&run, leader, follower, HUNG_AFTER / 2).await?;
    let reason = run.cluster.machines[follower].unready_reason()?;
    ensure!(reason.is_none(), "a slow member is not ready: {reason:?}");
    serve_beside(&run, leader, follower, HUNG_AFTER * 3 / 2).await?;
    let files = run.cluster.machines[leader].disk.files();
    let log_bytes: usize = files.values().map(Vec::len).sum();
    ensure!(log_bytes < LOG_BYTES_MAX, "{UNBOUNDED}: {log_bytes} bytes");
    check_unready_and_heal(&mut run, follower).await?;

    let leader = run.cluster.leader().context("a write has succeeded")?;
    let hung_store = Effect::Store(StoreFault::Hung, 0);
    Lasting::begin(&mut run.cluster, leader, hung_store, UNTIL_WOKEN)?;
    write_for(&run, (leader + 1) % count, HUNG_AFTER * 3 / 2).await?;
    ensure!(run.cluster.leader() != Some(leader), "a member leads although its store hangs");
    check_unready_and_heal(&mut run, leader).await?;
    let summary = run.cluster.check_logs()?;
    Ok(format!("a log of {log_bytes} bytes, {summary}"))
}

/// Plays a run in which a follower takes a minute to install a snapshot, although no single call hangs. The
/// leader must keep the entries that follow the snapshot.
pub async fn play_slow_installation(random: StdRng) -> Result<String> {
    let mut run = Run::start(random).await?;
    let leader = run.cluster.leader().context("a write has succeeded")?;
    let follower = (leader + 1) % run.ways.len();
    Lasting::begin(&mut run.cluster, follower, Effect::Paused, 2 * HUNG_AFTER)?;
    write_for(&run, leader, 2 * HUNG_AFTER - TICK).await?;
    let mut snapshot_bound = None;
    for round in 0..30 {
        // One call gets through in each round.
        run.cluster.end_effects(|_| true)?;
        Lasting::begin(
            &mut run.cluster,
            follower,
            Effect::Store(StoreFault::Hung, 1),
            UNTIL_WOKEN,
        )?;
        write_for(&run, leader, HUNG_AFTER / 10).await?;
        let receiver = &run.cluster.machines[follower];
        if round < 3 {
            continue;
        }
        ensure!(receiver.is_receiving_snapshot(), "the follower receives no snapshot");
        ensure!(
            receiver.unready_reason()?.is_none(),
            "its disk hangs: {:?}",
            receiver.unready_reason()
        );
        let status = run.cluster.machines[leader].status().context("the leader runs")?;
        let bound = *snapshot_bound.get_or_insert(status.applied_index);
        ensure!(status.purged_index <= bound, "the leader has purged entries after the snapshot");
    }
    run.cluster.heal(&mut run.random)?;
    run.all_agree().await?;
    run.cluster.check_logs()
}

/// Plants `bug`, and plays a run.
///
/// Errors: the checks do not notice it.
pub async fn play_with(bug: Bug, random: StdRng) -> Result<String> {
    bug.plant();
    let expected = if bug == Bug::EndlessStream { UNBOUNDED } else { READY };
    match play(random).await {
        Err(error) if error.to_string().contains(expected) => Ok(error.to_string()),
        Err(error) => Err(error),
        Ok(_) => bail!("{bug:?} was not caught"),
    }
}

/// Fills the leader's log. Meanwhile, every member but `victim` must serve promptly.
async fn serve_beside(run: &Run, leader: usize, victim: usize, time: Duration) -> Result<()> {
    tokio::try_join!(
        write_for(run, leader, time),
        checks::others_serve(&run.ways, victim, time, 4 * TICK)
    )?;
    Ok(())
}

/// Writes through the member `through`. Every write must succeed.
async fn write_for(run: &Run, through: usize, time: Duration) -> Result<()> {
    let end = Instant::now() + time;
    let mut kv = KvClient::new(checks::connect(&run.ways[through]).await?);
    while Instant::now() < end {
        let request = PutRequest {
            key: Bytes::from_static(b"filler"),
            value: vec![0; VALUE_BYTES].into(),
            ..PutRequest::default()
        };
        timeout(PROGRESS, kv.put(request)).await??;
        sleep(TICK).await;
    }
    Ok(())
}

async fn check_unready_and_heal(run: &mut Run, victim: usize) -> Result<()> {
    for (one, machine) in run.cluster.machines.iter().enumerate() {
        match machine.unready_reason()? {
            None if one == victim => bail!("m{} {READY}", machine.number),
            Some(reason) if one != victim => bail!("a healthy member is not ready: {reason}"),
            _ => {}
        }
    }
    run.cluster.heal(&mut run.random)?;
    run.all_agree().await?;
    checks::same_hashes(&run.ways).await?;
    let reason = run.cluster.machines[victim].unready_reason()?;
    ensure!(reason.is_none(), "not ready after the hang: {reason:?}");
    Ok(())
}
