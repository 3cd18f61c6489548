//! No false elections: this build has no more of them than an earlier release.
//!
//! Two clusters run side by side, 120 ms apart and behind proxies. Both get the same faults at the same
//! time. No fault takes the leader from a majority for an election timeout, so each election is a false
//! one. Run it beside other work, such as a build, to saturate the CPUs as well.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use kvd_base::seed::env_number;
use kvd_tests::cluster::Cluster;
use kvd_tests::relay::Network;
use kvd_tests::workload::{self, Histories, Options, Workload};
use kvd_tests::{programs, wait};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::sleep;

use crate::start_program;

const ROUND_TRIP: Duration = Duration::from_millis(120);
/// Time after a fault. An election in it is put down to that fault.
const CALM: Duration = Duration::from_secs(3);
/// Longest time until a cluster serves again, on a machine that is saturated.
const DEADLINE: Duration = Duration::from_secs(300);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// The connections between the leader and one follower are reset.
    ResetOne,
    /// All connections are reset.
    ResetAll,
    /// The proxy in front of the leader closes its connections, and refuses new ones for a moment.
    LeadersProxyRestarts,
    /// The same in front of a follower.
    FollowersProxyRestarts,
    /// The link between the leader and one follower goes down several times, for up to three seconds.
    OneLinkFlaps,
    /// Both links of the leader go down several times, for a moment.
    LeaderFlaps,
}

impl Fault {
    /// Returns a fault, with its length in milliseconds and the number of times that it happens.
    fn draw(random: &mut StdRng) -> (Fault, u64, usize) {
        match random.random_range(0..6) {
            0 => (Fault::ResetOne, 0, 1),
            1 => (Fault::ResetAll, 0, 1),
            2 => (Fault::LeadersProxyRestarts, random.random_range(10..500), 1),
            3 => (Fault::FollowersProxyRestarts, random.random_range(10..500), 1),
            4 => (Fault::OneLinkFlaps, random.random_range(100..3_000), 3),
            _ => (Fault::LeaderFlaps, random.random_range(50..400), 3),
        }
    }

    fn begin(self, network: &Network, leader: usize, follower: usize) {
        let all = [(0, 1), (0, 2), (1, 2)];
        match self {
            Fault::ResetOne => network.reset([(leader, follower)]),
            Fault::ResetAll => network.reset(all),
            Fault::LeadersProxyRestarts => network.stop_relay(Some(leader)),
            Fault::FollowersProxyRestarts => network.stop_relay(Some(follower)),
            Fault::OneLinkFlaps => network.cut([(leader, follower)]),
            Fault::LeaderFlaps => network.cut([1, 2].map(|it| (leader, (leader + it) % 3))),
        }
    }
}

/// One of the two clusters, with its clients and its elections.
struct Contender {
    cluster: Cluster,
    network: Network,
    clients: Workload,
    leader: usize,
    term: u64,
    elections: BTreeMap<Fault, u64>,
}

impl Contender {
    async fn start(program: Option<&Path>, seed: u64) -> Result<Contender> {
        let (cluster, network) = start_program(program, 3, ROUND_TRIP).await?;
        let options = Options {
            clients: 3,
            keys: 3,
            seed,
            operations: 200,
            pause: Duration::from_millis(300),
            patience: Duration::from_secs(10),
        };
        let (leader, term) = leader_and_term(&cluster).await?;
        Ok(Contender {
            clients: Workload::without_comparisons(&cluster.client_urls(), &options)?,
            cluster,
            network,
            leader,
            term,
            elections: BTreeMap::new(),
        })
    }

    /// Causes a fault and counts its elections. `distance` leads from the leader to the follower.
    async fn suffer(&mut self, draw: (Fault, u64, usize), distance: usize) -> Result<()> {
        let (fault, milliseconds, times) = draw;
        for _ in 0..times {
            fault.begin(&self.network, self.leader, (self.leader + distance) % 3);
            sleep(Duration::from_millis(milliseconds)).await;
            self.network.cut([]);
            self.network.stop_relay(None);
            sleep(4 * ROUND_TRIP).await;
        }
        sleep(CALM).await;
        wait::until("progress", DEADLINE, || self.clients.progress(1)).await?;
        let (leader, term) = leader_and_term(&self.cluster).await?;
        *self.elections.entry(fault).or_default() += term - self.term;
        (self.leader, self.term) = (leader, term);
        Ok(())
    }

    /// Checks the clients' history, prints a summary, and returns the number of elections.
    async fn finish(self, name: &str) -> Result<u64> {
        let acknowledged = self.clients.acknowledged();
        let failed = self.clients.failures().len();
        workload::verify(&self.clients.finish(&Histories::new()).await?)?;
        let count = self.elections.values().sum();
        println!("{name}: {count} elections: {:?}", self.elections);
        println!("{name}: {acknowledged} requests succeeded, {failed} failed");
        Ok(count)
    }
}

async fn leader_and_term(cluster: &Cluster) -> Result<(usize, u64)> {
    wait::until("a leader", DEADLINE, || async {
        let leader = cluster.leader().await?;
        Ok((leader, cluster.members[leader].status().await?.raft_term))
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes an hour: make elections"]
async fn a_bad_network_causes_no_more_elections_than_in_the_release() -> Result<()> {
    let seed = kvd_base::seed::seed();
    println!("seed {seed}: repeat the faults with make elections SEED={seed}");
    let mut random = StdRng::seed_from_u64(seed);
    let released = programs::released()?.join("kvd");
    let mut current = Contender::start(None, seed).await?;
    let mut release = Contender::start(Some(&released), seed).await?;
    let length = Duration::from_secs(env_number("KVD_ELECTIONS_SECONDS").unwrap_or(3_600));
    let begun = Instant::now();
    let mut faults = 0;
    while begun.elapsed() < length {
        let draw = Fault::draw(&mut random);
        let distance = random.random_range(1..3);
        let terms = (current.term, release.term);
        tokio::try_join!(current.suffer(draw, distance), release.suffer(draw, distance))?;
        faults += 1;
        if terms != (current.term, release.term) {
            let time = begun.elapsed();
            let ours = current.term;
            let theirs = release.term;
            println!("{time:.0?}, {draw:?}: this build is in term {ours}, the release in {theirs}");
        }
    }
    println!("{faults} faults");
    let ours = current.finish("this build").await?;
    let theirs = release.finish("the release").await?;
    ensure!(ours <= theirs, "{ours} elections against {theirs}");
    Ok(())
}
