//! A run of one cluster with clients and faults.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use kvd_tests::workload::Way;
use rand::Rng;
use rand::rngs::StdRng;

use crate::checks::{self, PROGRESS, serves};
use crate::clients::{self, Clients};
use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::leases::Calm;
use crate::net::{Card, Link, Net};
use crate::paused;

/// Time that members need to adapt to a slower network.
const SETTLING: Duration = Duration::from_secs(3);
/// Number of faults in a run.
const FAULTS: usize = 6;
/// One run in this many has five members; the others have three.
const FIVE_MEMBERS: u32 = 2;

struct Run {
    random: StdRng,
    cluster: Cluster,
    begun: Instant,
    calm: Arc<Calm>,
    /// Longest time that a write took to succeed.
    slowest: Duration,
}

/// Plays a run to its end, and returns its summary.
///
/// Errors: the first violation.
pub async fn play(mut random: StdRng) -> Result<String> {
    let net = Net::new(random.random());
    let card = Card::start()?;
    let members = if random.random_ratio(1, FIVE_MEMBERS) {
        5
    } else {
        3
    };
    let mut run = Run {
        cluster: Cluster::start(&net, 1..=members, Vec::new())?,
        random,
        begun: Instant::now(),
        calm: Arc::default(),
        slowest: Duration::ZERO,
    };
    let ways = clients::ways(&net, &card, &run.cluster.places());
    run.calm.set(true);
    run.writes_succeed(&ways, "at the start").await?;
    for _ in 0..paused::TIMES {
        run.pause_busy_leader(&ways).await?;
    }
    let clients = Clients::start(&ways, &mut run.random, &run.calm);
    for _ in 0..FAULTS {
        run.fault(&ways).await?;
    }
    let calm = Duration::from_millis(run.random.random_range(0..10_000));
    tokio::time::sleep(calm).await;
    let of_clients = clients.check(&ways).await?;
    Ok(format!(
        "{} s, {}, {of_clients}, slowest write {:.1} s",
        run.begun.elapsed().as_secs(),
        run.cluster.check_logs()?,
        run.slowest.as_secs_f64()
    ))
}

impl Run {
    async fn writes_succeed(&mut self, ways: &[Way], when: &str) -> Result<()> {
        self.slowest = self.slowest.max(checks::writes_succeed(ways, when).await?);
        Ok(())
    }

    /// Pauses the leader while its followers' answers are on their way; see [`paused`].
    async fn pause_busy_leader(&mut self, ways: &[Way]) -> Result<()> {
        let leader = self.cluster.leader().context("a write has succeeded")?;
        let places = self.cluster.places();
        let link = |latency| Link {
            latency,
            ..Link::default()
        };
        let others = places.iter().filter(|place| **place != places[leader]);
        for other in others.clone() {
            self.cluster
                .world
                .net
                .set((places[leader], *other), link(paused::NEAR));
        }
        let writers = paused::write(&ways[leader]);
        let busy = Duration::from_millis(self.random.random_range(200..400));
        tokio::time::sleep(busy).await;
        for other in others {
            self.cluster
                .world
                .net
                .set((*other, places[leader]), link(paused::LATE));
        }
        let end = Instant::now() + paused::PAUSE;
        self.cluster.machines[leader].pause(paused::PAUSE)?;
        let mut elsewhere = ways.to_vec();
        elsewhere.remove(leader);
        let revision = paused::write_elsewhere(&elsewhere).await?;
        tokio::time::sleep_until((end - paused::NEAR).into()).await;
        paused::read_at_once(&ways[leader], revision).await?;
        drop(writers);
        self.cluster.world.net.heal(&places);
        self.writes_succeed(ways, "after the leader was paused")
            .await
    }

    /// Causes a fault for a while, then lets the cluster recover.
    async fn fault(&mut self, ways: &[Way]) -> Result<()> {
        let time = Duration::from_millis(self.random.random_range(500..12_000));
        let leader = self.cluster.leader();
        let fault = Fault::draw(&mut self.random, self.cluster.machines.len(), leader);
        eprintln!("{:?}: {fault:?} for {time:?}", self.begun.elapsed());
        self.calm.set(false);
        let end = Instant::now() + time;
        fault.begin(&mut self.cluster, &mut self.random, time)?;
        let able: Vec<Way> = fault
            .able(self.cluster.machines.len())
            .into_iter()
            .map(|one| Arc::clone(&ways[one]))
            .collect();
        let is_far = matches!(fault, Fault::Far(_));
        if 2 * able.len() > self.cluster.machines.len() && (is_far || time > PROGRESS / 3) {
            self.writes_succeed(&able, "while a majority can talk")
                .await?;
        }
        if is_far {
            tokio::time::sleep(SETTLING).await;
            for way in able.iter().chain(&able) {
                serves(way)
                    .await
                    .context("at a distance that the flags allow")?;
            }
        }
        tokio::time::sleep_until(end.into()).await;
        self.cluster.heal(&mut self.random)?;
        self.calm.set(true);
        self.writes_succeed(ways, "after the fault").await?;
        let calm = Duration::from_millis(self.random.random_range(0..6_000));
        tokio::time::sleep(calm).await;
        Ok(())
    }
}
