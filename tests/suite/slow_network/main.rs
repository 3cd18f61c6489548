//! Members that are far apart, and networks that are partly broken.
//!
//! A program of its own: other tests beside these could keep members waiting until they hold an election.
#![allow(missing_docs)]

mod elections;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use kvd_tests::cluster::Cluster;
use kvd_tests::pauses::{Timing, repeat_if_paused};
use kvd_tests::relay::Network;
use kvd_tests::requests;
use kvd_tests::require;
use kvd_tests::wait::{self, DEADLINE};

/// Starts members with default flags in a network where an answer takes `round_trip`.
async fn start(size: usize, round_trip: Duration) -> Result<(Cluster, Network)> {
    start_program(None, size, round_trip).await
}

/// As [`start`], with another program than that of this build.
async fn start_program(
    program: Option<&Path>,
    size: usize,
    round_trip: Duration,
) -> Result<(Cluster, Network)> {
    let mut cluster = Cluster::prepare(size, &[])?;
    let network = Network::between(&mut cluster, round_trip / 2).await?;
    for member in &mut cluster.members {
        member.set_program(program);
    }
    network.start_members(&mut cluster)?;
    for member in &mut cluster.members {
        member.wait_ready(DEADLINE).await?;
    }
    Ok((cluster, network))
}

/// Does a linearizable read of `key`, which an acknowledged write has put.
async fn get(cluster: &Cluster, member: usize, key: &str) -> Result<()> {
    let request = requests::get(key.to_owned());
    let mut kv = cluster.members[member].kv().await?;
    let reply = kv.range(request).await.context(Timing)?.into_inner();
    require!(reply.count == 1, "{key} is missing at member {member}");
    Ok(())
}

async fn term(cluster: &Cluster) -> Result<u64> {
    Ok(cluster.members[0].status().await?.raft_term)
}

async fn works_at(round_trip: Duration, rounds: usize) -> Result<Cluster> {
    repeat_if_paused(async || serve_through_each(round_trip, rounds).await).await
}

/// Writes and reads through every member, again and again. Fails if a request fails or the leader
/// changes.
async fn serve_through_each(round_trip: Duration, rounds: usize) -> Result<Cluster> {
    let (cluster, _network) = start(3, round_trip).await?;
    let leader = cluster.leader().await?;
    let before = term(&cluster).await?;
    let begun = Instant::now();
    let mut slowest = Duration::ZERO;
    for round in 0..rounds {
        for member in 0..3 {
            let key = format!("{round}/{member}");
            let started = Instant::now();
            let context = || format!("member {member} at {round_trip:?}");
            cluster.members[member]
                .put(&key, "value")
                .await
                .context(Timing)
                .with_context(context)?;
            get(&cluster, (member + 1) % 3, &key).await.with_context(context)?;
            slowest = slowest.max(started.elapsed());
        }
    }
    println!(
        "round trip {round_trip:?}: {} pairs of put and get in {:?}, the slowest {slowest:?}",
        3 * rounds,
        begun.elapsed()
    );
    ensure!(cluster.leader().await? == leader, anyhow!("the leader changed").context(Timing));
    ensure!(term(&cluster).await? == before, anyhow!("there was an election").context(Timing));
    Ok(cluster)
}

/// Part of the message that members log when their flags do not fit the network.
const ADVICE: &str = "start every member with --heartbeat-interval=";

#[tokio::test]
async fn members_20_ms_apart_serve_through_each() -> Result<()> {
    works_at(Duration::from_millis(20), 8).await?;
    Ok(())
}

#[tokio::test]
async fn members_100_ms_apart_serve_through_each() -> Result<()> {
    works_at(Duration::from_millis(100), 4).await?;
    Ok(())
}

#[tokio::test]
async fn members_300_ms_apart_serve_through_each_and_advise_other_flags() -> Result<()> {
    let cluster = works_at(Duration::from_millis(300), 2).await?;
    cluster.members[0].wait_log(ADVICE, DEADLINE).await
}

/// Cuts pairs of members, given as distances from the leader. Then writes through `through`.
async fn survives(size: usize, cut: &[(usize, usize)], through: usize) -> Result<()> {
    let (cluster, network) = start(size, Duration::ZERO).await?;
    cluster.members[0].put("before", "value").await.context("before")?;
    let leader = cluster.leader().await?;
    let place = |number: usize| (leader + number) % size;
    network.cut(cut.iter().map(|(a, b)| (place(*a), place(*b))));
    let started = Instant::now();
    wait::closely_until("a write", DEADLINE, || async {
        let write = cluster.members[place(through)].put("during", "value");
        tokio::time::timeout(Duration::from_secs(10), write).await?
    })
    .await?;
    println!("cut {cut:?}: a write after {:?}", started.elapsed());
    wait::until("a read", DEADLINE, || get(&cluster, place(through), "before")).await?;
    network.cut([]);
    cluster.equal_hashes(DEADLINE).await?;
    Ok(())
}

/// The leader reaches only one follower, and every other majority needs that follower.
#[tokio::test]
async fn a_leader_that_reaches_a_minority_is_replaced() -> Result<()> {
    survives(5, &[(0, 2), (0, 3), (0, 4), (1, 4), (2, 4), (3, 4)], 2).await
}

/// The leader reaches a majority. A follower that does not hear the leader must not depose it.
#[tokio::test]
async fn a_leader_that_reaches_a_majority_stays() -> Result<()> {
    survives(3, &[(0, 2)], 1).await
}
