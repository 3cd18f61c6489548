//! Each put is applied exactly once, through leader changes, snapshots and restarts.
//!
//! Each round aims at the worst moment. A follower forwards puts, and hears nothing more from the leader.
//! Some puts commit and others never arrive, but the follower cannot tell which. Then the leader dies.
//!
//! Each put has a key of its own and is sent once. So the key's version counts how often it was applied.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use kvd_api::pb::etcdserverpb::PutRequest;
use kvd_api::pb::etcdserverpb::kv_client::KvClient;
use kvd_raft::Bug;
use kvd_tests::requests;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;

use crate::checks::{self, PROGRESS};
use crate::damage::Run;
use crate::net::Link;

/// Number of puts that reach the leader in a round, and of those that do not.
const PUTS: usize = 4;
/// Number of rounds in which a planted bug must be found.
const ROUNDS_MAX: usize = 5;
/// Time in which the members flush their stores and purge their logs.
const PURGE: Duration = Duration::from_secs(3);
/// Time between two other writes. A store is flushed, and a batch judged, only while entries come.
const TICK: Duration = Duration::from_millis(250);
const TWICE: &str = "is applied twice";

/// The way in which the follower learns the fate of its puts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Recovery {
    /// It gets the entries from the next leader. All puts must succeed.
    Entries,
    /// It gets a snapshot from the next leader.
    Snapshot,
    /// All members lose their power, and replay their logs.
    Restart,
}

/// Plays a round of each kind, and returns the summary.
pub async fn play(random: StdRng) -> Result<String> {
    let mut run = Run::start(random).await?;
    let mut summary = String::new();
    for (number, recovery) in
        [Recovery::Entries, Recovery::Snapshot, Recovery::Restart].into_iter().enumerate()
    {
        let acknowledged = round(&mut run, number, recovery).await?;
        summary += &format!("{recovery:?}: {acknowledged} puts acknowledged, ");
    }
    Ok(summary + &run.cluster.check_logs()?)
}

/// Plants `bug`, and plays the rounds that it matters in.
///
/// Errors: the checks do not notice it.
pub async fn play_with(bug: Bug, random: StdRng) -> Result<String> {
    bug.plant();
    let recovery =
        if bug == Bug::OverlookedSnapshot { Recovery::Snapshot } else { Recovery::Entries };
    let mut run = Run::start(random).await?;
    for number in 0..ROUNDS_MAX {
        match round(&mut run, number, recovery).await {
            Err(error) if format!("{error:#}").contains(TWICE) => return Ok(format!("{error:#}")),
            other => drop(other?),
        }
    }
    bail!("{bug:?} was not caught")
}

/// Plays one round, and returns the number of acknowledged puts.
async fn round(run: &mut Run, number: usize, recovery: Recovery) -> Result<usize> {
    let leader = run.cluster.leader().context("a write has succeeded")?;
    let places = run.cluster.places();
    let net = run.cluster.world.net.clone();
    let follower = (leader + run.random.random_range(1..places.len())) % places.len();
    let channel = checks::connect(&run.ways[follower]).await?;
    // Opens the follower's connection for proposals.
    checks::serves(&run.ways[follower]).await?;
    let cut = Link { cut: Some(Instant::now().into_std()), ..Link::default() };
    let mut puts = Vec::new();
    for (from, to) in [(leader, follower), (follower, leader)] {
        net.set((places[from], places[to]), cut);
        for _ in 0..PUTS {
            let key = Bytes::from(format!("once/{number}/{}", puts.len()));
            puts.push((key.clone(), put(channel.clone(), key, 0)));
            sleep(Duration::from_millis(run.random.random_range(1..30))).await;
        }
    }
    if recovery == Recovery::Snapshot {
        // A follower that runs gives up on its puts before the others have purged them.
        run.cluster.machines[follower].pause(PURGE)?;
        let entries = run.cluster.world.settings.snapshot_count;
        purge_logs(checks::connect(&run.ways[leader]).await?, entries).await?;
    }
    for (one, machine) in run.cluster.machines.iter_mut().enumerate() {
        if recovery == Recovery::Restart {
            machine.cut_power(&run.cluster.world, run.random.random())?;
        } else if one == leader {
            machine.kill(&run.cluster.world)?;
        }
    }
    if recovery == Recovery::Restart {
        run.cluster.heal(&mut run.random)?;
    }
    // The links stay cut, or they would deliver the dead leader's replies.
    while !puts.iter().all(|(_, put)| put.is_finished()) {
        checks::writes_succeed(&run.ways, "after the leader's end").await?;
        sleep(TICK).await;
    }
    let mut outcomes = BTreeMap::new();
    for (key, put) in puts {
        outcomes.insert(key, put.await?);
    }
    run.cluster.heal(&mut run.random)?;
    run.all_agree().await?;
    checks::same_hashes(&run.ways).await?;
    check_versions(checks::connect(&run.ways[follower]).await?, &outcomes).await?;
    let acknowledged = outcomes.values().filter(|outcome| outcome.is_ok()).count();
    ensure!(
        recovery != Recovery::Entries || acknowledged == outcomes.len(),
        "a put through a follower has failed: {outcomes:#?}"
    );
    Ok(acknowledged)
}

/// Writes enough `entries` for a snapshot, and goes on writing until the logs are purged.
async fn purge_logs(channel: Channel, entries: u64) -> Result<()> {
    let end = Instant::now() + PURGE;
    let key = Bytes::from_static(b"filler");
    for _ in 0..entries {
        put(channel.clone(), key.clone(), 0).await??;
    }
    while Instant::now() < end {
        // A trickle of small values would be flushed only every ten seconds.
        put(channel.clone(), key.clone(), 100 << 10).await??;
        sleep(TICK).await;
    }
    Ok(())
}

fn put(channel: Channel, key: Bytes, value_bytes: usize) -> JoinHandle<Result<()>> {
    let request = PutRequest { key, value: vec![0; value_bytes].into(), ..PutRequest::default() };
    tokio::spawn(async move {
        timeout(PROGRESS, KvClient::new(channel).put(request)).await??;
        Ok(())
    })
}

/// Checks that each acknowledged put was applied once, and each other one at most once.
async fn check_versions(channel: Channel, outcomes: &BTreeMap<Bytes, Result<()>>) -> Result<()> {
    let mut kv = KvClient::new(channel);
    for (key, outcome) in outcomes {
        let request = requests::get(key.clone());
        let pairs = kv.range(request).await?.into_inner().decode_kvs()?;
        let version = pairs.first().map_or(0, |pair| pair.version);
        ensure!(version <= 1, "the put of {key:?} {TWICE}");
        ensure!(version == 1 || outcome.is_err(), "the put of {key:?} is lost");
    }
    Ok(())
}
